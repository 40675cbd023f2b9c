//! Several reconnects of one store, whose master is silent and is then replaced.

use std::cell::RefCell;

use futures_util::future::{join, join_all};
use tokio::time::sleep_until;

use super::*;

const HOLDER: bool = true;
const OTHER: bool = false;

/// Handshakes hang until `switch`. Later ones succeed after `takes`.
struct Store {
    clock: Clock,
    pace: Arc<Pace>,
    switch: Instant,
    takes: Duration,
    late_reply_at: Cell<Option<Moment>>,
    starts: RefCell<Vec<Instant>>,
    sockets: Rc<()>,
}

impl Store {
    fn new(silent_for: Duration, takes: Duration) -> Self {
        let clock = Clock::tokio();
        Self {
            pace: Pace::new(clock.clone()),
            clock,
            switch: Instant::now() + silent_for,
            takes,
            late_reply_at: Cell::default(),
            starts: RefCell::default(),
            sockets: Rc::default(),
        }
    }

    /// Returns how long after the switch the connection was open.
    async fn reconnect(&self, checks_held_locks: bool) -> Duration {
        let handshake = async |_| {
            let _socket = Rc::clone(&self.sockets);
            self.starts.borrow_mut().push(Instant::now());
            if Instant::now() < self.switch { pending().await } else { sleep(self.takes).map(Ok).await }
        };
        let conditions =
            || Conditions { checks_held_locks, late_reply_at: self.late_reply_at.get(), ..nearby() };
        timeout(ms(60_000), race(handshake, &self.pace, conditions)).await.expect("the race ends").unwrap();
        Instant::now() - self.switch
    }

    /// Starts a reconnect every 70 ms, so that none is due together with another.
    async fn reconnect_all(&self, kinds: &[bool]) -> Vec<Duration> {
        let reconnect = async |(index, kind): (u64, &bool)| {
            sleep(ms(70 * index)).await;
            self.reconnect(*kind).await
        };
        join_all((0..).zip(kinds).map(reconnect)).await
    }

    /// The old master sends a late reply every 700 ms, and a last one at `end`.
    async fn answer_late_until(&self, end: Instant) {
        while Instant::now() < end {
            sleep_until(end.min(Instant::now() + ms(700))).await;
            self.late_reply_at.set(Some(self.clock.now()));
        }
    }

    fn starts_within(&self, before_switch: Duration) -> usize {
        let period = self.switch - before_switch..self.switch;
        self.starts.borrow().iter().filter(|start| period.contains(start)).count()
    }

    fn open_sockets(&self) -> usize {
        Rc::strong_count(&self.sockets) - 1
    }
}

/// How long a holder may wait for a handshake that is kept long enough.
fn longest_wait(takes: Duration) -> Duration {
    if takes <= ms(500) { ms(250) } else { ms(500) }
}

#[tokio::test(start_paused = true)]
async fn four_reconnects_start_four_handshakes_a_second_and_have_nine_sockets() {
    for last in [OTHER, HOLDER] {
        let store = Store::new(ms(12_010), ms(1));
        let sockets = sleep(ms(12_000)).map(|()| store.open_sockets());
        let (_, sockets) = join(store.reconnect_all(&[OTHER, OTHER, OTHER, last]), sockets).await;
        assert_eq!((store.starts_within(ms(10_000)), sockets, store.open_sockets()), (40, 9, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn holder_needs_one_handshake_and_the_other_reconnects_two() {
    for takes in [0, 100, 251, 400, 500, 501, 1000, 1001, 1500, 2000].map(ms) {
        for silent_for in (1001..4300).step_by(50).map(ms) {
            let store = Store::new(silent_for, takes);
            let after = store.reconnect_all(&[OTHER, OTHER, HOLDER, OTHER]).await;
            let seen = format!("{after:?} for {takes:?}, silent {silent_for:?}");
            assert!(after[2] <= takes + longest_wait(takes), "{seen}");
            assert!(after.iter().all(|other| *other <= after[2] + takes), "{seen}");
        }
    }
}

/// Lockers that share a store each have a connection for their locks.
#[tokio::test(start_paused = true)]
async fn equal_reconnects_all_reach_a_new_master_within_two_handshakes() {
    for kinds in [&[HOLDER; 2][..], &[HOLDER; 3], &[OTHER; 4]] {
        for takes in [0, 100, 400, 1000, 2000].map(ms) {
            for silent_for in (1001..4300).step_by(50).map(ms) {
                let after = Store::new(silent_for, takes).reconnect_all(kinds).await;
                let limit = takes * 2 + longest_wait(takes);
                let seen = format!("{after:?} for {takes:?}, silent {silent_for:?}");
                assert!(after.iter().all(|after| *after <= limit), "{seen}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reconnect_on_a_blocked_runtime_delays_no_holder_and_others_by_100_ms() {
    for (blocked_kind, kind, limit) in [(OTHER, HOLDER, 250), (OTHER, OTHER, 350), (HOLDER, OTHER, 350)] {
        for silent_for in (1001..3000).step_by(50).map(ms) {
            let store = Store::new(silent_for, ms(0));
            let mut blocked = pin!(store.reconnect(blocked_kind));
            timeout(ms(600), &mut blocked).await.unwrap_err();
            let after = store.reconnect(kind).await;
            assert!(after <= ms(limit), "{after:?}, silent {silent_for:?}");
        }
    }
}

/// A proxy that never answers `HELLO` keeps the reconnect of the watch running forever.
#[tokio::test(start_paused = true)]
async fn reconnect_that_never_succeeds_leaves_rounds_to_the_others() {
    let store = Store::new(ms(3010), ms(0));
    let hopeless = race(|_| pending::<Result<(), StoreError>>(), &store.pace, nearby);
    tokio::select! {
        biased;
        _ = hopeless => unreachable!(),
        after = store.reconnect(OTHER) => assert!(after <= ms(500), "{after:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_answers_late_gets_one_handshake_a_second() {
    let store = Store::new(ms(12_010), ms(0));
    let (after, ()) =
        join(store.reconnect_all(&[OTHER, HOLDER]), store.answer_late_until(store.switch)).await;
    assert_eq!(store.starts_within(ms(10_000)), 10);
    assert!(after.iter().all(|after| *after <= ms(1000)), "{after:?}");
}

#[tokio::test(start_paused = true)]
async fn server_that_is_replaced_750_ms_after_a_late_reply_delays_no_holder() {
    for quiet_for in [750, 1000, 1500].map(ms) {
        for takes in [0, 400, 1000].map(ms) {
            for silent_for in (3001..5000).step_by(50).map(ms) {
                let store = Store::new(silent_for, takes);
                let late = store.answer_late_until(store.switch - quiet_for);
                let (after, ()) = join(store.reconnect_all(&[OTHER, HOLDER]), late).await;
                let limit = takes + longest_wait(takes);
                assert!(after[1] <= limit, "{after:?} for {takes:?}, silent {silent_for:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn simultaneous_handshakes_that_end_out_of_order_cause_no_extra_one() {
    let (pace, starts) = (Pace::new(Clock::tokio()), Cell::new(0));
    let connect = async |begins, takes| {
        sleep(ms(begins)).await;
        let handshake = |_| {
            starts.set(starts.get() + 1);
            sleep(ms(takes)).map(Ok)
        };
        race(handshake, &pace, nearby).await.unwrap();
    };
    join(connect(0, 100), connect(10, 20)).await;
    assert_eq!(starts.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn follower_that_finishes_first_does_not_cancel_the_handshake_of_another_follower() {
    let pace = Pace::new(Clock::tokio());
    let (mut slower, mut faster) = (pace.join(), pace.join());
    sleep(ms(300)).await;
    let winner = pace.join();
    winner.succeeded(winner.newest);
    let following = slower.next_start(nearby).await;
    sleep(ms(1)).await;
    let began = faster.next_start(nearby).await.began;
    faster.succeeded(began);
    let _round = slower.next_start(nearby).await;
    assert!(following.cancelled.now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn success_is_not_followed_while_open_connections_get_late_replies() {
    for (is_late, wait) in [(false, 0), (true, 700)] {
        let clock = Clock::tokio();
        let pace = Pace::new(clock.clone());
        let mut waiting = pace.join();
        sleep(ms(300)).await;
        let winner = pace.join();
        winner.succeeded(winner.newest);
        let (since, late_reply_at) = (Instant::now(), is_late.then(|| clock.now()));
        let start = waiting.next_start(|| Conditions { late_reply_at, ..nearby() }).await;
        assert_eq!((Instant::now() - since, start.rounds), (ms(wait), usize::from(is_late)));
    }
}

#[tokio::test(start_paused = true)]
async fn success_is_followed_within_1_s_and_rounds_stay_a_usual_handshake_apart() {
    for (usual, follows, round) in
        [(2, 250, 250), (600, 600, 600), (1000, 1000, 1000), (17_000, 1000, 17_000)]
    {
        let conditions = || Conditions { usual_handshake: ms(usual), ..nearby() };
        let pace = Pace::new(Clock::tokio());
        let (since, mut waiting) = (Instant::now(), pace.join());
        sleep(ms(100)).await;
        let winner = pace.join();
        winner.succeeded(winner.newest);
        drop(winner);
        waiting.next_start(conditions).await;
        assert_eq!(Instant::now() - since, ms(follows), "{usual}");
        waiting.next_start(conditions).await;
        assert_eq!(Instant::now() - since, ms(follows + round), "{usual}");
    }
}

/// If the handshake of `timing.rs` fails, the whole wait for the first connection remains the fastest.
#[tokio::test(start_paused = true)]
async fn store_that_starts_during_a_silence_opens_its_second_connection_within_1_s_of_the_first() {
    for silent_for in (1001..14_000).step_by(250).map(ms) {
        let (pace, began, usual) = (Pace::new(Clock::tokio()), Instant::now(), Cell::new(Duration::ZERO));
        let connect = async |begins| {
            sleep(ms(begins)).await;
            let started = Instant::now();
            let handshake = async |_| {
                if Instant::now() < began + silent_for { pending().await } else { Ok(()) }
            };
            let conditions = || Conditions { usual_handshake: usual.get(), ..nearby() };
            race(handshake, &pace, conditions).await.unwrap();
            usual.set((Instant::now() - started) * 2);
            Instant::now() - began
        };
        let (one, other) = join(connect(0), connect(500)).await;
        assert!(one.abs_diff(other) <= ms(1000), "{one:?} and {other:?}, silent {silent_for:?}");
    }
}

#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
#[tokio::test(start_paused = true)]
async fn slow_tls_handshake_slows_the_rounds_unless_the_server_is_always_that_slow() {
    for (took, usual, wait) in [(200, 2, 250), (300, 2, 1000), (300, 600, 250)] {
        let pace = Pace::new(Clock::tokio());
        let (since, mut waiting) = (Instant::now(), pace.join());
        pace.tls_finished(ms(took), ms(usual));
        waiting.next_start(nearby).await;
        assert_eq!(Instant::now() - since, ms(wait), "{took}, {usual}");
    }
}
