//! Runs the key function of a layer, and reads the body, before the request is locked.
//!
//! Nothing here contacts the store. So a request that is not authenticated, has too many keys or
//! uploads slowly holds no lock.

pub(super) mod keys;
pub(super) mod request_body;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::request::Parts;

use self::keys::{DistinctKeys, Keys, MAX_LISTED};
use self::request_body::{RequestBody, Reservation, Upload};
use crate::http::options::Config;
use crate::http::rejection::Rejection;
use crate::http::rejection::custom::Refusal;
use crate::key::KeyError;
use crate::telemetry::BypassReason;

/// Default of `max_buffered`.
const MAX_BUFFERED: usize = 64 * 1024 * 1024;

pub(crate) type KeysFuture<'a> = BoxFuture<'a, Result<Keys, Refusal>>;
type Function = dyn for<'a> Fn(&'a mut Parts, &'a mut Upload) -> KeysFuture<'a> + Send + Sync;
type Condition = dyn Fn(&Parts) -> bool + Send + Sync;

/// Marks a [`LockLayer`](crate::LockLayer) that takes its keys from an async function.
///
/// `B` is the body that the inner service gets: `axum::body::Body` with
/// [`from_fn`](crate::LockLayer::from_fn), and [`RequestBody`] with
/// [`from_body_fn`](crate::LockLayer::from_body_fn).
pub struct FromFn<B> {
    function: Arc<Function>,
    into_body: fn(RequestBody) -> B,
    limit_of: LimitOf,
    pub(crate) limits: Limits,
}

/// The limit for the body of a request, given that of the layer. `None`: it has no limit.
type LimitOf = fn(&mut Parts, Option<usize>) -> Option<usize>;

#[derive(Clone)]
pub(crate) struct Limits {
    pub(crate) max_keys: usize,
    pub(crate) body_limit: Option<usize>,
    pub(crate) body_timeout: Duration,
    pub(crate) read_body_if: Option<Arc<Condition>>,
    pub(crate) max_buffered: Option<usize>,
    /// The bytes that count against `max_buffered` now.
    pub(crate) buffered: Arc<AtomicUsize>,
}

/// What a layer locks for a request.
pub(crate) enum Derived {
    Keys(DistinctKeys),
    Unlocked(BypassReason),
}

impl<B> FromFn<B> {
    pub(crate) fn new(
        into_body: fn(RequestBody) -> B,
        limit_of: LimitOf,
        function: impl for<'a> Fn(&'a mut Parts, &'a mut Upload) -> KeysFuture<'a> + Send + Sync + 'static,
    ) -> Self {
        let limits = Limits {
            max_keys: 100,
            body_limit: None,
            body_timeout: Duration::from_secs(30),
            read_body_if: None,
            max_buffered: None,
            buffered: Arc::default(),
        };
        Self { function: Arc::new(function), into_body, limit_of, limits }
    }

    /// The keys of the request, and the body for its handler. This sends nothing to the store.
    pub(crate) async fn derive(
        &self,
        config: &Config,
        head: &mut Parts,
        body: RequestBody,
    ) -> Result<(Derived, B), Refusal> {
        config.locker.register_metrics();
        if !config.applies_to(&head.method) {
            return Ok((Derived::Unlocked(BypassReason::Disabled), (self.into_body)(body)));
        }
        let clock = &config.locker.context.engine.clock;
        let started = clock.now();
        let mut upload = self.upload(head, body);
        let derived = match self.call(head, &mut upload).await {
            Ok(Some(mut keys)) => {
                keys.listed.iter_mut().for_each(|listed| listed.spent = clock.now().since(started));
                Derived::Keys(keys)
            }
            Ok(None) => Derived::Unlocked(BypassReason::NoKey),
            Err(refusal) => {
                if let Some(cause) = self.cause(&refusal, &upload) {
                    config.locker.metrics().without_key(&cause);
                }
                return Err(refusal);
            }
        };
        Ok((derived, (self.into_body)(upload.into_body())))
    }

    async fn call(&self, head: &mut Parts, upload: &mut Upload) -> Result<Option<DistinctKeys>, Refusal> {
        let keys = (self.function)(head, upload).await?;
        let Some(keys) = keys.apply(&mut head.extensions, self.limits.max_keys)? else { return Ok(None) };
        upload.read().await?;
        // A list of repeated keys can be longer than the body that it was made from.
        if let Some(listed) = keys.listed.as_ref().filter(|listed| listed.order.len() > self.limits.max_keys)
        {
            upload.reservation.grow(size_of_val(&*listed.order))?;
        }
        Ok(Some(keys))
    }

    /// Why the layer has refused a request, for the log.
    fn cause(&self, refusal: &Refusal, upload: &Upload) -> Option<KeyError> {
        let Refusal::Layer(rejection) = refusal else { return None };
        let (Upload { limit, timeout, .. }, max_keys) = (upload, self.limits.max_keys);
        let cause = match rejection {
            Rejection::NoKey(error) => return Some(error.clone()),
            Rejection::TooManyKeys => {
                format!("more keys than max_keys ({max_keys}), or over {MAX_LISTED} with repeats")
            }
            Rejection::BodyTooLarge => {
                format!("the body is over body_limit ({limit} bytes), or the limit of an outer layer")
            }
            Rejection::BodyTimeout => format!("the upload took longer than body_timeout ({timeout:?})"),
            Rejection::Overloaded => "the bodies of other requests fill max_buffered".to_owned(),
            _ => return None,
        };
        Some(KeyError::Invalid(cause.into()))
    }

    fn upload(&self, head: &mut Parts, body: RequestBody) -> Upload {
        let Self { limits, .. } = self;
        let limit = (self.limit_of)(head, limits.body_limit);
        let max_buffered =
            limits.max_buffered.unwrap_or(MAX_BUFFERED.max(limit.unwrap_or(0).saturating_mul(2)));
        Upload {
            body,
            is_wanted: limits.read_body_if.as_ref().is_none_or(|condition| condition(head)),
            limit: limit.unwrap_or(usize::MAX).min(max_buffered),
            timeout: limits.body_timeout,
            reservation: Reservation::new(&limits.buffered, max_buffered),
        }
    }
}

impl<B> Clone for FromFn<B> {
    fn clone(&self) -> Self {
        Self { function: Arc::clone(&self.function), limits: self.limits.clone(), ..*self }
    }
}

impl<B> fmt::Debug for FromFn<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FromFn").finish_non_exhaustive()
    }
}
