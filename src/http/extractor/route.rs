//! Keys from the parameters of the route that axum has matched.

use std::fmt::Display;
use std::str::FromStr;

use ::axum::extract::rejection::RawPathParamsRejection;
use ::axum::extract::{FromRequestParts, MatchedPath, OriginalUri, RawPathParams};
use futures_util::FutureExt;
use http::request::Parts;

use super::KeyExtractor;
use super::template::KeyTemplate;
use super::untyped::Untyped;
use crate::http::key_fn::keys::Keys;
use crate::key::KeyError;
use crate::store::ConfigError;

/// Derives the lock key from the path parameters that axum has captured.
///
/// The key contains the same values that the handler gets from [`Path`](::axum::extract::Path),
/// regardless of percent-encoding or a nested router's prefix.
///
/// ```
/// use axum::{Router, extract::Path, routing::post};
/// use tower_redis_lock::{HeldLock, LockLayer, Locker, MemoryStore, RouteKey};
///
/// async fn ship(_lock: HeldLock, Path(id): Path<u64>) -> String {
///     format!("order {id} shipped")
/// }
///
/// let locker = Locker::new(MemoryStore::new(), "shop:prod:")?;
/// let per_order = RouteKey::new("order:{id}")?.typed::<u64>("id")?;
/// let locks = LockLayer::new(locker, per_order);
/// let app: Router = Router::new().route("/orders/{id}/ship", post(ship).route_layer(locks));
/// # drop(app);
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
///
/// In this example, order 42 uses the Redis key `shop:prod:order:42`. A background job can take the
/// same lock with `lock_key!("order", "42")`.
///
/// # One resource, one key
///
/// Call [`typed`](Self::typed) for each parameter of the template, **with the type that the handler parses.**
/// `Path<u64>` reads `42`, `042` and `+42` as the same number, and `Path<Uuid>` accepts five spellings of one UUID.
/// With `typed::<String>`, each spelling has its own lock.
///
/// | request path | `typed::<String>("id")` | `typed::<u64>("id")` |
/// |---|---|---|
/// | `/orders/42`, `/orders/42?x=1`, `/orders/%34%32` | `order:42` | `order:42` |
/// | `/orders/042` | `order:042` | `order:42` |
/// | `/orders/x` | `order:x` | 400 |
/// | `/orders/%ff` | 400: not UTF-8 | 400 |
///
/// **The key is the parsed value's text,** from `Display`, so choose a type with one text for each
/// value. Equal values of jiff's `ZonedDateTime` or of a decimal, such as `1.5` and `1.50`, can print
/// differently, and then get two locks. Use `Timestamp`, or a type of your own whose `Display`
/// normalizes the value. The same applies if the application treats `ABC` and `abc` as one order.
///
/// # Where to put the layer
///
/// Add the layer with `route_layer`, because path parameters exist only after axum has matched a
/// route. If a route lacks a parameter that the key template uses, the client gets 500, and the log
/// names the route and the parameter. Prefer locking individual handlers as above, since a
/// router-wide layer would break routes such as `/health`. With `Router::layer`, unmatched requests
/// get 404 and never reach the router's fallback.
#[derive(Clone, Debug)]
pub struct RouteKey(KeyTemplate);

impl RouteKey {
    /// Parses a key template: parts separated by `:`, with `{name}` for the value of a path
    /// parameter. The result becomes an extractor when you call `typed`.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the template is empty, has no parameter, or contains an empty
    /// part, unbalanced braces, two parameters in one part, or a parameter such as `${id}`.
    pub fn new(template: &str) -> Result<Untyped<Self>, ConfigError> {
        KeyTemplate::new(template).map(Self).map(Untyped)
    }

    /// Parses the parameter as a `T`, and writes [that value's text](Self#one-resource-one-key) into
    /// the key. If parsing fails, the client gets 400. Use the same type as the handler. If any
    /// parameter lacks its type, [`LockLayer::new`](crate::LockLayer::new) panics.
    ///
    /// # Errors
    ///
    /// A [`ConfigError`] if the template has no such parameter.
    pub fn typed<T: FromStr + Display>(self, parameter: &str) -> Result<Self, ConfigError> {
        self.0.typed::<T>(parameter).map(Self)
    }
}

impl Untyped<RouteKey> {
    /// Sets the type of a parameter: see [`RouteKey::typed`].
    ///
    /// # Errors
    ///
    /// A [`ConfigError`] if the template has no such parameter.
    pub fn typed<T: FromStr + Display>(self, parameter: &str) -> Result<RouteKey, ConfigError> {
        self.0.typed::<T>(parameter)
    }
}

impl KeyExtractor for RouteKey {
    fn extract(&self, head: &mut Parts) -> Result<Keys, KeyError> {
        self.0.check_use()?;
        let parameters = match RawPathParams::from_request_parts(head, &()).now_or_never() {
            Some(Ok(parameters)) => parameters,
            Some(Err(RawPathParamsRejection::InvalidUtf8InPathParam(error))) => {
                return Err(KeyError::Invalid(error.body_text().into()));
            }
            _ => return Err(without_route(head)),
        };
        let value_of = |name: &str| {
            let mut values = parameters.iter().filter_map(|(key, value)| (key == name).then_some(value));
            let value = values.next().ok_or_else(|| without_parameter(head, name))?;
            if values.next().is_some() {
                let rule = "has this parameter twice: rename one of them";
                return Err(KeyError::Application(format!("{{{name}}}: the route {rule}").into()));
            }
            Ok(value)
        };
        self.0.fill(value_of).map(Keys::new)
    }

    fn check(&self) -> Result<(), ConfigError> {
        self.0.check()
    }
}

fn without_parameter(head: &Parts, name: &str) -> KeyError {
    match head.extensions.get::<MatchedPath>() {
        Some(route) => {
            let advice = "correct the name, or add the lock only to routes with this parameter, as in \
                 post(handler).route_layer(locks)";
            let route = route.as_str();
            KeyError::Application(format!("the route {route:?} has no parameter {{{name}}}: {advice}").into())
        }
        None => without_route(head),
    }
}

fn without_route(head: &Parts) -> KeyError {
    match head.extensions.get::<OriginalUri>() {
        // The request reached a fallback, or a service with its own router.
        Some(_) => KeyError::NoRoute,
        // axum 0.8 has not routed this request. Either the layer is outside the router, or the
        // application uses a different axum version, with incompatible extension types.
        None => KeyError::Application(
            "the lock layer is outside of an axum 0.8 router, so it cannot read path parameters: \
                 add it with route_layer"
                .into(),
        ),
    }
}
