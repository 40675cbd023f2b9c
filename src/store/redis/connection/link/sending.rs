//! Sends one request on a [`Link`], and records what its reply or its error shows about the connection
//! and the server.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::Value;
use tokio::sync::watch;

use super::{IDLE_AFTER, Link, Order, Reply, Sent, is_not_ready};
use crate::clock::{Clock, Moment};
use crate::store::redis::connection::failover::first_attempt::FirstAttempt;
use crate::store::redis::connection::failover::replacement::{Executed, FailoverSign};
use crate::store::redis::connection::transport::reply_check::{is_refused, read};
use crate::store::redis::protocol::classify;
use crate::store::redis::protocol::request::{Call, ReleaseScript, Request};
use crate::store::{StoreError, StoreErrorKind, Unanswered};

/// A connection stops measuring its round-trip time once that time is at or below this threshold.
/// Such low latency affects no timeout, so it is not worth reading the clock for every reply.
const NEGLIGIBLE_ROUND_TRIP: Duration = Duration::from_millis(1);

impl Link {
    /// Sends `request` on this connection and returns the reply. The caller must enforce `timeout`.
    ///
    /// If one round trip takes over 40% of `timeout`, lock commands are sent with `EVAL`, which
    /// always completes in one round trip. `EVALSHA` and `SET NX` may need a follow-up command,
    /// which could miss the deadline.
    pub(crate) async fn request(
        self: Arc<Self>,
        request: &Request<'_>,
        timeout: Duration,
    ) -> Result<Reply, StoreError> {
        let round_trip = self.round_trip();
        let sent = self.ask();
        let fits_only_one_round_trip = round_trip > NEGLIGIBLE_ROUND_TRIP && round_trip > timeout / 5 * 2;
        let is_first_use = request.release_script.is_some_and(|script| self.note_use(script));
        let as_source = request.as_source || fits_only_one_round_trip || is_first_use;
        let mut sending = Sending { link: &self, unanswered: request.unanswered };
        let result = if request.unanswered.is_some() && self.first_attempt_at.get().is_none() {
            Box::pin(self.first_attempt(request, as_source, timeout)).await
        } else {
            self.exchange(request, as_source).await
        };
        if !self.has_had_lock_command.load(Ordering::Relaxed) && !request.is_query() && !request.is_probe {
            self.note_first_lock_command(result.as_ref().err());
        }
        let result = result.map_err(|error| self.request_failed(error, sent));
        match &result {
            // This error may come from a proxy that timed out waiting for Redis. The acquire
            // attempt may still take the lock, so the store will send a release to undo it. But the
            // proxy may forward that release over a new connection, where it can overtake the
            // attempt. Record `Order::Lost`, so that the store does not rely on their order.
            Err(error) if error.is_unresolved() && error.kind() == StoreErrorKind::Server => {
                if let Some(unanswered) = sending.unanswered.take() {
                    let lost = Sent { link: Weak::new(), order: watch::channel(Order::Lost).1 };
                    unanswered.add(Arc::new(lost));
                }
            }
            Err(error) if error.is_unresolved() => {}
            _ => sending.unanswered = None,
        }
        drop(sending);
        let value = result?;
        self.answered(sent);
        if let Some((unanswered, first_attempt_at)) = request.unanswered.zip(self.first_attempt_at.get()) {
            unanswered.note_answer(*first_attempt_at);
        }
        if !request.is_query() {
            let command = if request.unanswered.is_some() { Executed::Attempt } else { Executed::Other };
            self.server.executed(self.opened_at, command);
        }
        if round_trip > NEGLIGIBLE_ROUND_TRIP {
            self.round_trip.fetch_min(Clock::system().now().0.saturating_sub(sent.0), Ordering::Relaxed);
        }
        Ok(Reply { value, link: self, was_repeated: false })
    }

    /// Suspects a restart if the server was not ready for this connection's first lock command.
    ///
    /// A process that was not scheduled during a restart can miss every other sign. Without a suspicion, each
    /// of its renewals would fail and back off by itself, and find its lock gone up to a `command_timeout` after
    /// the first one. Later refusals are no sign, or one slot that is not served would keep delaying all new work.
    ///
    /// A probe does not count as the first command. It often opens its connection only because the server refuses
    /// locks, so each such outage would look like a restart.
    #[cold]
    fn note_first_lock_command(&self, error: Option<&StoreError>) {
        self.has_had_lock_command.store(true, Ordering::Relaxed);
        // `TRYAGAIN` has the kind `ClusterDown`, but only shows a slot migration.
        if error.is_some_and(|error| is_not_ready(error) && !classify::is_split(error)) {
            self.server.suspect(self.opened_at, FailoverSign::RefusedWrite);
        }
    }

    /// Records that this connection sends `script`, and returns `true` the first time.
    fn note_use(&self, script: ReleaseScript) -> bool {
        let bit = 1 << script as u8;
        // Each release gets here, and a load is cheaper than a write that all threads share.
        self.sent_scripts.load(Ordering::Relaxed) & bit == 0
            && self.sent_scripts.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }

    async fn first_attempt(
        &self,
        request: &Request<'_>,
        as_source: bool,
        timeout: Duration,
    ) -> Result<Value, StoreError> {
        let attempt =
            FirstAttempt::begin(self.opened_at, self.older.get().map_or(&[], Vec::as_slice), timeout);
        let value = self.exchange(request, as_source).await?;
        attempt.end(&self.server).await;
        self.first_attempt_at.get_or_init(|| Clock::system().now());
        Ok(value)
    }

    async fn exchange(&self, request: &Request<'_>, as_source: bool) -> Result<Value, StoreError> {
        let is_native = !as_source;
        let mut call =
            Call { number: fastrand::u32(..), as_source: as_source || !self.evalsha.is_on(), is_native };
        let mut was_refused = false;
        loop {
            match self.transport.send(request, call).await {
                // The server has not cached the script, so send its source with `EVAL`. Using
                // `SCRIPT LOAD` and retrying `EVALSHA` instead would race with `SCRIPT FLUSH`.
                Ok(Value::ServerError(error)) if !call.as_source && error.code() == "NOSCRIPT" => {
                    call.as_source = true
                }
                // The server forbids either `EVALSHA` or a command inside the script. Try `EVAL` to
                // find out which: if it works, this connection stops using `EVALSHA`.
                Ok(reply @ Value::ServerError(_))
                    if !call.as_source && request.is_script(call) && is_refused(&reply) =>
                {
                    (call.as_source, was_refused) = (true, true);
                }
                reply => {
                    let reply = read(request, call, reply?);
                    if was_refused && reply.is_ok() {
                        self.evalsha.turn_off();
                    }
                    return reply;
                }
            }
        }
    }

    /// Handles the failure of a request that was sent at the time `sent`. Calls
    /// [`failed`](Self::failed), and also treats a disconnect as a possible server restart, unless
    /// an idle timeout explains it.
    ///
    /// An idle timeout is ruled out if the connection was active just before the request, or if the
    /// request hung for at least `IDLE_AFTER`. `is_in_use` is unsuitable here, because it considers
    /// a hung connection idle.
    #[cold]
    fn request_failed(&self, error: StoreError, sent: Moment) -> StoreError {
        let was_in_use = sent < Moment(self.used_at.load(Ordering::Relaxed)) + IDLE_AFTER;
        let has_hung = Clock::system().now() >= sent + IDLE_AFTER;
        if error.kind() == StoreErrorKind::Connect && (was_in_use || has_hung) && !self.runtime.has_ended() {
            self.server.suspect(sent, FailoverSign::Closed);
        }
        // A `Link` has completed its handshake, so a TLS error is not a refused certificate. A
        // proxy may have forwarded the command before it sent an alert. Treating that as a refusal
        // would count a resent release as a loss, and leave the token of an attempt in Redis.
        self.failed(if error.kind() == StoreErrorKind::Tls { error.maybe_sent() } else { error })
    }
}

/// A drop guard for an in-flight acquire attempt. If dropped before a definite reply arrives, for
/// example on cancellation, the guard adds the connection to [`Unanswered`] for cleanup. Without
/// that cleanup, the attempt could take a lock that is never released.
struct Sending<'a> {
    link: &'a Arc<Link>,
    unanswered: Option<&'a Unanswered>,
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        if let Some(unanswered) = self.unanswered {
            unanswered.add(self.link.sent());
        }
    }
}
