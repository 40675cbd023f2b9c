//! Reads the body of a request into memory before its lock is acquired.

use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use http_body_util::BodyExt;

use super::discard::Discarder;
use super::limited_body::{Failure, LimitedBody, SizeLimit};
use super::memory::{Memory, Reservation};
use super::request_body::RequestBody;
use crate::http::rejection::Rejection;
use crate::telemetry::{Event, LockMetrics};

/// A body that the layer may read, and its limits.
#[allow(unreachable_pub, missing_debug_implementations, reason = "it seals `KeyFn`, whose method names it")]
pub struct Upload {
    body: RequestBody,
    /// Whether the layer still has to read the body. Becomes `false` when reading starts. Always
    /// `false` for a body that `read_body_if` excludes, which the key function sees as empty.
    is_pending: bool,
    limits: UploadLimits,
    reservation: Reservation,
    /// Set if the body did not fit into memory and the rest is streamed to the handler. Records any
    /// error that occurs while streaming.
    streamed: Option<Failure>,
    discarder: Option<Discarder>,
    metrics: LockMetrics,
}

pub(crate) struct UploadLimits {
    pub(crate) size: SizeLimit,
    pub(crate) timeout: Duration,
    pub(crate) max_buffered: usize,
}

impl Upload {
    pub(crate) fn new(
        body: RequestBody,
        is_wanted: bool,
        limits: UploadLimits,
        memory: &Memory,
        discarder: Option<Discarder>,
        metrics: LockMetrics,
    ) -> Self {
        let reservation = memory.reserve(limits.max_buffered);
        Self { body, is_pending: is_wanted, limits, reservation, streamed: None, discarder, metrics }
    }

    /// Returns the body's bytes for a key function, reading the body on the first call.
    pub(crate) async fn read(&mut self) -> Result<Bytes, Rejection> {
        let UploadLimits { mut size, max_buffered, .. } = self.limits;
        if size.bytes > max_buffered {
            size = SizeLimit { bytes: max_buffered, setting: "max_buffered" };
        }
        if let Some(mut body) = self.start(size)?
            && !self.buffer(&mut body, true).await?
        {
            body.discard();
            return Err(self.overloaded());
        }
        Ok(self.body.data.clone())
    }

    /// Reads the body, and returns a copy of its bytes and trailers for an axum extractor.
    #[cfg(feature = "axum")]
    pub(crate) async fn copy(&mut self) -> Result<RequestBody, Rejection> {
        let data = self.read().await?;
        Ok(RequestBody { data, trailers: self.body.trailers.clone(), ..RequestBody::default() })
    }

    /// Buffers the body if the key function has not read it, so that a slow upload holds no lock.
    /// What does not fit into memory is streamed to the handler.
    pub(crate) async fn read_ahead(&mut self) -> Result<(), Rejection> {
        let Some(mut body) = self.start(self.limits.size)? else { return Ok(()) };
        if !self.reservation.has_room(body.size_hint().lower()) || !self.buffer(&mut body, false).await? {
            self.streamed = Some(body.failure.clone());
            *self.body.unread.get_mut() = Some(body.map_err(Into::into).boxed_unsync());
        }
        Ok(())
    }

    /// Reserves `bytes` of the `max_buffered` budget for data other than the body, such as the
    /// index list for a request's keys.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(), Rejection> {
        let is_reserved = self.reservation.grow(bytes, true) && self.reservation.finish();
        if is_reserved { Ok(()) } else { Err(self.overloaded()) }
    }

    /// Returns the body for the handler and, if the body is streamed, a shared slot that records
    /// any later read error.
    pub(crate) fn into_body(self) -> (RequestBody, Option<Failure>) {
        (RequestBody { reservation: Some(self.reservation), ..self.body }, self.streamed)
    }

    /// Discards the unread remainder of a rejected request's body.
    pub(crate) fn discard(&mut self) {
        if let (Some(body), Some(discarder)) = (self.body.unread.get_mut().take(), &self.discarder) {
            discarder.discard(body);
        }
    }

    /// Takes the unread body and applies the limits to it. Returns `None` if the layer has nothing
    /// to read, and fails immediately if the announced length is too large.
    fn start(&mut self, size: SizeLimit) -> Result<Option<LimitedBody>, Rejection> {
        let is_pending = std::mem::take(&mut self.is_pending);
        let Some(body) = self.body.unread.get_mut().take_if(|_| is_pending) else { return Ok(None) };
        let body =
            LimitedBody::new(body, size, self.limits.timeout, self.discarder.clone(), self.metrics.clone());
        if let Err(rejection) = body.check_size(body.size_hint().lower()) {
            *self.body.unread.get_mut() = Some(body.into_inner());
            return Err(rejection);
        }
        Ok(Some(body))
    }

    /// Reads `body` into memory up to the memory limit, and returns whether all of it fit. If the
    /// key function needs the body (`is_needed`), slower uploads are cancelled to make room.
    async fn buffer(&mut self, body: &mut LimitedBody, is_needed: bool) -> Result<bool, Rejection> {
        // Copy the data instead of keeping the frames. A small frame can be a slice of the server's
        // large read buffer, and would keep that whole buffer allocated, outside our memory limit.
        let mut data = Vec::new();
        let is_whole = loop {
            let Some(frame) = self.reservation.cancellation.run_until_cancelled(body.frame()).await else {
                body.discard();
                return Err(self.overloaded());
            };
            let Some(frame) = frame.transpose()? else { break true };
            match frame.into_data() {
                Ok(bytes) if self.reservation.grow(bytes.len(), is_needed) => {
                    // Grow the capacity by an eighth or by the chunk's length, whichever is larger.
                    // `Vec`'s default doubling would allocate far more than was reserved.
                    if data.capacity() - data.len() < bytes.len() {
                        data.reserve_exact(bytes.len().max(data.len() / 8));
                    }
                    data.extend_from_slice(&bytes);
                }
                Ok(bytes) => {
                    body.put_back = Some(bytes);
                    break false;
                }
                Err(frame) => {
                    if let Ok(trailers) = frame.into_trailers() {
                        self.body.trailers.get_or_insert_default().extend(trailers);
                    }
                }
            }
        };
        data.shrink_to_fit();
        self.body.data = data.into();
        if self.reservation.finish() {
            return Ok(is_whole);
        }
        body.discard();
        Err(self.overloaded())
    }

    fn overloaded(&self) -> Rejection {
        let bytes = self.limits.max_buffered;
        let reason = format_args!(
            "buffered bodies reached max_buffered ({bytes} bytes), so the slowest upload was \
             rejected"
        );
        self.metrics.log().refused(Event::MaxBuffered, &reason);
        Rejection::Overloaded
    }
}
