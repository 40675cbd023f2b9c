//! Limits how many acquire attempts are in flight to a server that has fallen behind.
//!
//! After a stall, thousands of attempts wait. Redis answers in order, so if they are all sent, each release
//! waits behind them. Every lock is then held for as long as Redis lags, nearly every attempt finds its key
//! held, and the retries keep the lag alive. **An attempt that waits in this process delays no release,** and
//! needs no cleanup if it times out. The benchmark `recovery` shows the difference.
//!
//! The limit is not permanent, because it would cap the rate of a process whose replies are slow for another
//! reason.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Id;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::{Node, runtime};
use crate::clock::{Clock, Moment};
use crate::store::redis::connection::open::stage::Stage;
use crate::store::redis::protocol::request::Request;
use crate::store::{StoreError, StoreErrorKind};

/// How long the limit applies after a command was overdue. Near its capacity, a service needs several seconds
/// to catch up.
const LIMIT_FOR: Duration = Duration::from_secs(10);
/// How many attempts may be in flight to a server nearby.
const NEARBY: usize = 64;
/// One more attempt may be in flight for each such part of a round trip, so that any distance allows 40,000
/// attempts a second.
const TIME_PER_ATTEMPT: Duration = Duration::from_micros(25);

/// The limits for one server. Each runtime has its own, so that a blocked one takes no room from the others.
#[derive(Debug, Default)]
pub(super) struct Windows {
    /// Whether `open` has an entry, so that a healthy server needs no mutex.
    is_any_open: AtomicBool,
    open: Mutex<Vec<Window>>,
}

#[derive(Debug)]
struct Window {
    runtime: Option<Id>,
    room: Arc<Semaphore>,
    until: Moment,
    /// When a command last became overdue, or an attempt stopped waiting for room.
    active_at: Moment,
    /// When a command last timed out on a silent connection, and with which error.
    silence: Option<(Moment, StoreError)>,
}

/// An attempt's place in the window, until it is dropped.
#[derive(Default)]
pub(super) struct Room {
    _permit: Option<OwnedSemaphorePermit>,
    /// Whether the attempt has used up its [longer wait](Request::longer_wait).
    pub(super) has_waited: bool,
}

impl Windows {
    pub(super) fn is_any_open(&self) -> bool {
        self.is_any_open.load(Ordering::Relaxed)
    }

    /// Removes the windows that have ended, and passes that of this runtime to `use_it`, with the time.
    fn with_own<T>(&self, use_it: impl FnOnce(&mut Window, Moment) -> T) -> Option<T> {
        let (now, runtime, mut open) = (Clock::system().now(), runtime(), self.open.lock());
        open.retain(|window| now < window.until && !window.room.is_closed());
        self.is_any_open.store(!open.is_empty(), Ordering::Relaxed);
        open.iter_mut().find(|window| window.runtime == runtime).map(|window| use_it(window, now))
    }

    /// Starts or extends the limit. Only its start uses `round_trip`, because a connection that is opened during a
    /// stall seems far away. Zero means that there is no connection, so no command is behind others.
    pub(super) fn note_overdue(&self, round_trip: Duration) {
        let extend = |window: &mut Window, now| (window.active_at, window.until) = (now, now + LIMIT_FOR);
        if self.with_own(extend).is_none() && !round_trip.is_zero() {
            let (now, size) =
                (Clock::system().now(), NEARBY + round_trip.div_duration_f32(TIME_PER_ATTEMPT) as usize);
            let room = Arc::new(Semaphore::new(size));
            // If two threads both add a window, only the first is used, and the other one ends by itself.
            let mut open = self.open.lock();
            open.push(Window {
                runtime: runtime(),
                room,
                until: now + LIMIT_FOR,
                active_at: now,
                silence: None,
            });
            self.is_any_open.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn note_silence(&self, error: &StoreError) {
        self.with_own(|window, now| window.silence = Some((now, error.clone())));
    }
}

impl Node {
    /// Waits until `attempt` may be sent, in order of arrival. Gives up after `limit` if the connection is silent,
    /// and otherwise after `limit` or the attempt's longer wait, whichever is longer.
    pub(super) async fn until_room(
        &self,
        limit: Duration,
        attempt: &Request<'_>,
    ) -> Result<Room, StoreError> {
        let Some((room, began)) = self.windows.with_own(|window, now| (Arc::clone(&window.room), now)) else {
            return Ok(Room::default());
        };
        if let Ok(permit) = Arc::clone(&room).try_acquire_owned() {
            return Ok(Room { _permit: Some(permit), has_waited: false });
        }
        let longest = limit.max(attempt.longer_wait());
        if let Some(unanswered) = attempt.unanswered {
            unanswered.note_longer_wait(began + longest + limit);
        }
        let replies = self.open_link().map(|link| link.replies());
        let mut admitted = pin!(async {
            let permit = Arc::clone(&room).acquire_owned().await.ok();
            self.windows.with_own(|window, now| window.active_at = now);
            Room { _permit: permit, has_waited: true }
        });
        if let Ok(room) = timeout(limit, &mut admitted).await {
            return Ok(room);
        }
        let silence =
            self.windows.with_own(|window, _| (window.active_at >= began).then(|| window.silence.clone()));
        let Some(silence) = silence.flatten() else {
            // The limit has ended, or the window is full of callers that are not being polled, as in a stream whose
            // consumer has paused. This admits all waiters.
            room.close();
            return Ok(admitted.await);
        };
        if replies.is_none_or(|replies| replies.lasts()) {
            // Only a command that was sent can show an outage.
            let silence = silence.filter(|(at, _)| *at >= began);
            return Err(silence
                .map_or_else(|| self.no_room().inconclusive(), |(_, error)| error)
                .never_sent());
        }
        timeout(longest - limit, admitted).await.map_err(|_| self.no_room().behind_replies().never_sent())
    }

    fn no_room(&self) -> StoreError {
        let server = self.connector.name(Stage::Greeting);
        StoreError::new(
            StoreErrorKind::Timeout,
            format!("not sent, because {server} has too many unanswered attempts"),
        )
    }
}
