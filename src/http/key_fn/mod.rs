//! Runs the key function of a layer, and reads the body, before the request is locked.
//!
//! These steps come first so that unauthenticated requests, oversized key lists and slow uploads do
//! not tie up a lock. There is one exception: a body that does not fit into memory is uploaded
//! while the lock is held, provided that the key function does not need it.

pub(super) mod keys;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::request::Parts;

use self::keys::{DistinctKeys, Keys, MAX_LISTED};
use crate::http::body::limited_body::{Failure, SizeLimit};
use crate::http::body::memory::Memory;
use crate::http::body::request_body::RequestBody;
use crate::http::body::upload::{Upload, UploadLimits};
use crate::http::options::{Coverage, LayerState};
use crate::http::rejection::Rejection;
use crate::http::rejection::custom::Refusal;
use crate::key::{MAX_HASHED, with_allowance};
use crate::telemetry::{BypassReason, Event, LockMetrics};

/// The default for `max_buffered`. Holds 32 bodies at the default size limit, yet is low enough for
/// a container with little memory.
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
    pub(crate) into_body: fn(RequestBody) -> B,
    limit_of: LimitOf,
    pub(crate) limits: Limits,
}

/// Finds the size limit for the body of a request, from its head and the layer's `body_limit`.
/// Returns `None` if the body has no limit.
type LimitOf = fn(&mut Parts, Option<usize>) -> Option<SizeLimit>;

#[derive(Clone)]
pub(crate) struct Limits {
    pub(crate) max_keys: usize,
    pub(crate) body_limit: Option<usize>,
    pub(crate) body_timeout: Duration,
    pub(crate) read_body_if: Option<Arc<Condition>>,
    pub(crate) max_buffered: Option<usize>,
    pub(crate) memory: Memory,
}

/// The keys to lock for a request, or the reason why the request runs unlocked.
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
            memory: Memory::default(),
        };
        Self { function: Arc::new(function), into_body, limit_of, limits }
    }

    /// Runs the key function and reads the body, without contacting the store.
    ///
    /// Returns the keys, the body for the handler and, if the body is streamed, a shared slot that
    /// records any later read error.
    pub(crate) async fn derive(
        &self,
        layer_state: &LayerState,
        head: &mut Parts,
        body: RequestBody,
        coverage: Coverage,
    ) -> Result<(Derived, RequestBody, Option<Failure>), Refusal> {
        layer_state.locker.register_metrics();
        if coverage == Coverage::Excluded {
            return Ok((Derived::Unlocked(BypassReason::Disabled), body, None));
        }
        let started = layer_state.locker.now();
        let mut upload = self.upload(head, body, layer_state);
        let keys = self.call(head, &mut upload).await;
        if let Err(refusal) = &keys {
            self.log(refusal, layer_state.locker.metrics());
            upload.discard();
        }
        let derived = match keys? {
            Some(mut keys) => {
                if let Some(listed) = &mut keys.listed {
                    listed.spent = layer_state.locker.now().since(started);
                }
                Derived::Keys(keys)
            }
            None => Derived::Unlocked(BypassReason::NoKey),
        };
        let (body, streamed) = upload.into_body();
        Ok((derived, body, streamed))
    }

    async fn call(&self, head: &mut Parts, upload: &mut Upload) -> Result<Option<DistinctKeys>, Refusal> {
        let max_keys = self.limits.max_keys;
        let keys = with_allowance(max_keys, (self.function)(head, upload)).await;
        let keys = keys.ok_or(Rejection::TooManyKeys)??;
        let Some(keys) = keys.apply(&mut head.extensions, max_keys)? else { return Ok(None) };
        upload.read_ahead().await?;
        // Count a long `listed.order` towards `max_buffered`. This list has one index per returned
        // key, including duplicates, so it can be larger than the body. The request keeps it in
        // memory while waiting for the locks.
        if let Some(listed) = keys.listed.as_ref().filter(|listed| listed.order.len() > max_keys) {
            upload.reserve(size_of_val(&*listed.order))?;
        }
        Ok(Some(keys))
    }

    fn log(&self, refusal: &Refusal, metrics: &LockMetrics) {
        let (log, max_keys) = (metrics.log(), self.limits.max_keys);
        match refusal {
            // These rejections were already logged, with their cause, when the body was read.
            Refusal::Layer(
                Rejection::BodyTooLarge
                | Rejection::BodyTimeout
                | Rejection::BodyUnreadable
                | Rejection::Overloaded,
            ) => {}
            Refusal::Layer(Rejection::NoKey(error)) => metrics.without_key(error),
            Refusal::Layer(Rejection::TooManyKeys) => {
                let reason = format_args!(
                    "the key function returned more keys than max_keys ({max_keys}), or its list, \
                     including duplicates, exceeds {MAX_LISTED} keys or {MAX_HASHED} bytes"
                );
                log.refused(Event::TooManyKeys, &reason);
            }
            Refusal::Layer(rejection) => log.refused(Event::KeyFunction, rejection),
            // Log only the HTTP or gRPC status: the body and the headers can contain client data.
            Refusal::Application(response) => match response.headers().get("grpc-status") {
                Some(status) => log.refused(Event::KeyFunction, &format_args!("grpc-status {status:?}")),
                None => log.refused(Event::KeyFunction, &response.status()),
            },
        }
    }

    fn upload(&self, head: &mut Parts, body: RequestBody, layer_state: &LayerState) -> Upload {
        let Limits { body_limit, body_timeout, read_body_if, max_buffered, memory, .. } = &self.limits;
        let size = (self.limit_of)(head, *body_limit);
        let twice = size.map_or(0, |size| size.bytes.saturating_mul(2));
        let limits = UploadLimits {
            size: size.unwrap_or(SizeLimit { bytes: usize::MAX, setting: "this machine" }),
            timeout: *body_timeout,
            max_buffered: max_buffered.unwrap_or(MAX_BUFFERED.max(twice)),
        };
        let is_wanted = read_body_if.as_ref().is_none_or(|condition| condition(head));
        let discarder = layer_state.discarder.for_request(head);
        Upload::new(body, is_wanted, limits, memory, discarder, layer_state.locker.metrics().clone())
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
