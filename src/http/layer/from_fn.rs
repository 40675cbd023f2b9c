//! Key functions that take axum's extractors: [`LockLayer::from_fn`].

use std::convert::Infallible;
use std::mem::take;

use ::axum::RequestExt;
use ::axum::body::Body;
use ::axum::extract::{DefaultBodyLimit, FromRequest, FromRequestParts, Request};
use bytes::Bytes;
use futures_util::stream;
use http::request::Parts;
use http_body::Body as _;

use super::LockLayer;
use super::from_body_fn::BODY_LIMIT;
use crate::http::body::limited_body::SizeLimit;
use crate::http::body::upload::Upload;
use crate::http::key_fn::keys::IntoKeys;
use crate::http::key_fn::{FromFn, KeysFuture};
use crate::http::rejection::custom::IntoErrorResponse;
use crate::lock::Locker;

impl LockLayer<FromFn<Body>> {
    /// Locks the keys that an async function returns. The function takes extractors, as a handler
    /// does, and returns one key, several, or an error: see [`IntoKeys`].
    ///
    /// ```
    /// use axum::{Form, Router, routing::post};
    /// use tower_redis_lock::{HeldLock, LockLayer, lock_key};
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Booking {
    ///     seat: u32,
    /// }
    ///
    /// async fn book(_lock: HeldLock, Form(booking): Form<Booking>) {}
    ///
    /// # let locker = tower_redis_lock::Locker::new(tower_redis_lock::MemoryStore::new(), "shop:")?;
    /// let per_seat = async |Form(booking): Form<Booking>| lock_key!("seat", booking.seat);
    /// let locks = LockLayer::from_fn(locker, per_seat);
    /// let app: Router = Router::new().route("/bookings", post(book).route_layer(locks));
    /// # Ok::<_, Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// 1. The extractors run from left to right. If one fails, the client gets its rejection
    ///    unchanged, and nothing is sent to the store.
    /// 2. The body is read after the head extractors have run, even if the key does not depend on
    ///    it, so that a slow upload holds no lock. See [`body_limit`](Self::body_limit),
    ///    [`max_buffered`](Self::max_buffered) and [`read_body_if`](Self::read_body_if).
    /// 3. All keys are locked as with [`Locker::with_locks`], sharing a single `max_wait`.
    /// 4. The handler receives the original body, the [`HeldLocks`](crate::HeldLocks), and any
    ///    values passed to [`Keys::with`](crate::Keys::with). If any lock is lost, the handler is
    ///    stopped.
    ///
    /// The function and its extractors
    /// [run before the wait](crate::guide::keys#a-key-function-runs-before-the-wait), so they must
    /// change nothing, and what they have read can be stale when the handler starts.
    ///
    /// The function does not run for [`methods`](Self::methods) that are not locked, so any
    /// authentication that it performs is skipped for those requests. The
    /// [guide](crate::guide::keys) has more examples.
    ///
    /// # Sessions and axum-login
    ///
    /// `axum-login` 0.19 authenticates and loads the session in one layer. Keep that layer outside the
    /// lock, and add a second `SessionManagerLayer` inside:
    ///
    /// ```rs
    /// let locks = LockLayer::from_fn(locker, async |auth: AuthSession<Backend>| {
    ///     auth.user().await.map(|user| lock_key!("cart", user.id)).ok_or(StatusCode::UNAUTHORIZED)
    /// });
    /// let add = post(add_to_cart)
    ///     .route_layer(sessions.clone()) // reloads and saves the session
    ///     .route_layer(locks);
    /// let auth = AuthManagerLayerBuilder::new(backend, sessions.with_always_save(false)).build();
    /// let app = Router::new().route("/cart", add).layer(auth);
    /// ```
    ///
    /// Extract `Session` in the handler. `AuthSession` holds a copy of the session from before the lock
    /// was acquired. Outer layers must not save that stale copy.
    ///
    /// A session is saved as a whole, so give every route that changes it these two layers. An
    /// unlocked route can overwrite the cart, even if that route changes another field.
    pub fn from_fn<F, T>(locker: Locker, keys: F) -> Self
    where
        F: KeyFn<T, ()>,
        F::Output: IntoKeys,
    {
        Self::from_fn_with_state(locker, (), keys)
    }

    /// Like [`from_fn`](Self::from_fn), but provides application state to extractors such as
    /// `State`.
    pub fn from_fn_with_state<F, T, S>(locker: Locker, state: S, keys: F) -> Self
    where
        F: KeyFn<T, S>,
        F::Output: IntoKeys,
        S: Clone + Send + Sync + 'static,
    {
        let keys = FromFn::new(Body::new, limit_of, move |head, upload| {
            keys.clone().derive_keys(head, upload, state.clone())
        });
        Self::with_keys(locker, keys)
    }
}

/// Returns the body size limit for this request. `of_layer` is the layer's `body_limit`: if set, it
/// also overrides the limit of axum's extractors. Otherwise axum's limit is used.
fn limit_of(head: &mut Parts, of_layer: Option<usize>) -> Option<SizeLimit> {
    // axum has no getter for its body limit, so apply the limit to an empty body of unknown length,
    // and read the limit from the size hint of the result.
    let mut request = Request::new(Body::from_stream(stream::empty::<Result<Bytes, Infallible>>()));
    *request.extensions_mut() = take(&mut head.extensions);
    if let Some(limit) = of_layer {
        DefaultBodyLimit::max(limit).apply(&mut request);
    }
    let (limited, body) = request.with_limited_body().into_parts();
    head.extensions = limited.extensions;
    let bytes = body.size_hint().upper()?.try_into().ok()?;
    let setting = match (of_layer, bytes) {
        (Some(_), _) => {
            "body_limit: raise it, or use read_body_if so that the lock layer does not read this \
             body"
        }
        (None, BODY_LIMIT) => {
            "axum by default. To raise it, put DefaultBodyLimit outside the lock layer. Or use \
             read_body_if so that the lock layer does not read this body"
        }
        (None, _) => {
            "the DefaultBodyLimit outside the lock layer: raise it, or use read_body_if so that the lock \
             layer does not read this body"
        }
    };
    Some(SizeLimit { bytes, setting })
}

/// An async function or closure with up to 16 of axum's extractors, for [`LockLayer::from_fn`].
///
/// As in a handler, only the last extractor may read the body, and the future must be `Send`. `S`
/// is the state, and the compiler infers `T`. The trait cannot be implemented directly.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a key function for the state `{S}`",
    label = "expected an async function whose arguments are axum extractors",
    note = "write `async |Path(id): Path<u64>| lock_key!(\"order\", id)`, with `async` and the type of each argument",
    note = "an extractor of the body, such as `Json` or `Form`, must be last, and its type must implement `Deserialize`",
    note = "if an extractor needs state, write `LockLayer::from_fn_with_state(locker, state, function)`",
    note = "captured values must be `Clone`, and the future must be `Send`"
)]
pub trait KeyFn<T, S>: Clone + Send + Sync + 'static {
    /// What the function returns.
    type Output;

    #[doc(hidden)]
    fn derive_keys<'a>(self, head: &'a mut Parts, upload: &'a mut Upload, state: S) -> KeysFuture<'a>
    where
        Self::Output: IntoKeys;
}

/// Implements [`KeyFn`] for functions with the given head extractors and an optional body
/// extractor.
macro_rules! key_fn {
    ([$($of_head:ident)*] $($of_body:ident)?) => {
        #[diagnostic::do_not_recommend]
        #[allow(non_snake_case, unused_variables, reason = "one text for all numbers of arguments")]
        impl<F, Fut, S, $($of_head,)* $($of_body)?> KeyFn<(($($of_head,)*), $($of_body)?), S> for F
        where
            F: FnOnce($($of_head,)* $($of_body)?) -> Fut + Clone + Send + Sync + 'static,
            Fut: Future + Send,
            S: Send + Sync + 'static,
            $($of_head: FromRequestParts<S> + Send + 'static,)*
            $($of_body: FromRequest<S> + Send + 'static,)?
        {
            type Output = Fut::Output;

            fn derive_keys<'a>(self, head: &'a mut Parts, upload: &'a mut Upload, state: S) -> KeysFuture<'a>
            where
                Fut::Output: IntoKeys,
            {
                Box::pin(async move {
                    $(
                        let extracting = $of_head::from_request_parts(head, &state);
                        let $of_head = extracting.await.map_err(IntoErrorResponse::into_refusal)?;
                    )*
                    $(
                        let body = Body::new(upload.copy().await?);
                        let extracting = $of_body::from_request(Request::from_parts(head.clone(), body), &state);
                        let $of_body = extracting.await.map_err(IntoErrorResponse::into_refusal)?;
                    )?
                    Ok(self($($of_head,)* $($of_body)?).await.into_keys())
                })
            }
        }
    };
}

macro_rules! key_fns {
    () => { key_fn!([]); };
    ($one:ident $($others:ident)*) => {
        key_fn!([$($others)* $one]);
        key_fn!([$($others)*] $one);
        key_fns!($($others)*);
    };
}

key_fns!(T16 T15 T14 T13 T12 T11 T10 T9 T8 T7 T6 T5 T4 T3 T2 T1);
