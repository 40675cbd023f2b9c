//! Replays the attempts of one store on a simulated clock, with one attempt in each millisecond.

use std::time::Duration;

use super::{Overload, Timing};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::store::queue::QueueEntry;
use crate::store::redis::connection::latency::Latency;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

struct Store {
    overload: Overload,
    latency: Latency,
    now: Moment,
    keys: u64,
    attempts: u64,
    waiter: QueueEntry,
}

impl Store {
    /// A store that has acquired a free lock in `network` ms, and whose waiters want `keys` keys.
    fn new(network: u64, keys: u64) -> Self {
        let (latency, now) = (Latency::default(), Moment::ORIGIN + ms(60_000));
        latency.note(now, now + ms(network));
        let (waited, left, interval) = (ms(0), ms(1000), ms(0));
        let waiter = QueueEntry {
            waited,
            left,
            interval,
            is_queued: true,
            is_unknown_to_store: false,
            holds_a_lock: false,
        };
        Self { overload: Overload::default(), latency, now: now + ms(network), keys, attempts: 0, waiter }
    }

    fn next_key(&mut self) -> LockKey {
        self.attempts += 1;
        LockKey::without_escaping((self.attempts % self.keys).to_string()).expect("valid")
    }

    fn refuse(&mut self, took: u64) {
        let key = self.next_key();
        self.latency.note(Moment(self.now.0 - took * 1_000_000), self.now);
        self.overload.note_refusal(
            &key,
            &self.waiter,
            Timing { took: ms(took), network: self.latency.fastest() },
            self.now,
        );
    }

    fn is_suspended(&self) -> bool {
        self.overload.is_active(|| self.now)
    }

    fn has_logged(&self) -> bool {
        self.overload.state.lock().log_from > self.now
    }

    /// Lets one attempt time out in each of `span` ms.
    fn stall(&mut self, span: usize) {
        for _ in 0..span {
            self.now = self.now + ms(1);
            let key = self.next_key();
            self.overload.note_timeout(&key, ms(500), self.now);
        }
    }

    /// Refuses attempts for `span` ms, whose replies take each of `times` in turn. Returns for how
    /// many ms the queue was suspended.
    fn run(&mut self, span: usize, times: &[u64]) -> usize {
        let mut suspended = 0;
        for &took in times.iter().cycle().take(span) {
            self.now = self.now + ms(1);
            self.refuse(took);
            suspended += usize::from(self.is_suspended());
        }
        suspended
    }
}

#[test]
fn slow_refusals_for_many_keys_suspend_the_queue_within_300_ms_near_and_far() {
    for (network, slow) in [(0, 20), (20, 50), (50, 100)] {
        let mut store = Store::new(network, 199);
        store.run(300, &[slow]);
        assert!(store.is_suspended(), "{slow} ms on a network of {network} ms");
    }
}

#[test]
fn distant_network_with_jitter_never_suspends_the_queue() {
    for times in [[20, 24, 30, 22, 90], [50, 70, 80, 55, 300], [200, 240, 290, 210, 450]] {
        assert_eq!(Store::new(times[0], 199).run(20_000, &times), 0, "{times:?}");
    }
}

#[test]
fn slow_refusals_for_a_few_keys_never_suspend_the_queue() {
    for keys in [1, 7] {
        assert_eq!(Store::new(0, keys).run(2_000, &[300]), 0, "{keys} keys");
    }
}

#[test]
fn slow_refusals_at_a_low_rate_never_suspend_the_queue() {
    let mut store = Store::new(0, 199);
    for _ in 0..1_000 {
        store.now = store.now + ms(2);
        assert_eq!(store.run(1, &[25]), 0);
    }
}

#[test]
fn slow_refusals_at_a_low_rate_suspend_the_queue_if_waiters_for_4_keys_have_used_half_of_their_time() {
    for (keys, waited, left, took, is_jam) in [
        (4, 500, 500, 25, true),
        (3, 900, 100, 25, false),
        (199, 499, 501, 25, false),
        (199, 200, 0, 25, false),
        (199, 900, 100, 5, false),
    ] {
        let mut store = Store::new(0, keys);
        (store.waiter.waited, store.waiter.left) = (ms(waited), ms(left));
        for _ in 0..20 {
            store.now = store.now + ms(20);
            store.refuse(took);
        }
        assert_eq!(
            store.is_suspended(),
            is_jam,
            "{keys} keys, {waited} ms waited, {left} ms left, {took} ms"
        );
    }
}

#[test]
fn one_pause_that_delays_500_replies_does_not_suspend_the_queue() {
    let mut store = Store::new(1, 199);
    for _ in 0..20 {
        store.now = store.now + ms(250);
        (0..500).for_each(|_| store.refuse(250));
        assert_eq!(store.run(330, &[1]), 0);
    }
}

#[test]
fn lasting_overload_keeps_the_queue_suspended_and_order_returns_within_3_s_of_its_end() {
    let mut store = Store::new(0, 199);
    let overloaded = [25, 40, 12, 60, 35];
    store.run(300, &overloaded);
    assert_eq!(store.run(60_000, &overloaded), 60_000);
    assert!(store.run(10_000, &[1]) < 3_000);
}

#[test]
fn network_that_becomes_slower_suspends_the_queue_for_at_most_8_s() {
    let mut store = Store::new(0, 199);
    assert!(store.run(60_000, &[50, 52, 58]) <= 8_000);
}

#[test]
fn timeouts_for_many_keys_suspend_the_queue_but_those_for_one_key_do_not() {
    for (keys, is_suspended) in [(199, true), (1, false)] {
        let mut store = Store::new(0, keys);
        store.stall(300);
        assert_eq!(store.is_suspended(), is_suspended, "{keys} keys");
    }
}

#[test]
fn suspension_by_timeouts_ends_with_the_first_fast_reply_near_and_far() {
    for network in [0, 50] {
        let mut store = Store::new(network, 199);
        store.stall(300);
        assert_eq!(store.run(50, &[400]), 50, "late replies on a network of {network} ms");
        assert_eq!(store.run(3_000, &[network + 1]), 0, "fast replies on a network of {network} ms");
    }
}

/// The late replies can arrive at any point of an interval that the timeouts have started.
#[test]
fn stall_of_any_length_and_its_late_replies_neither_log_nor_outlast_a_fast_reply() {
    for span in (10..500).step_by(7) {
        let mut store = Store::new(0, 199);
        store.stall(span);
        store.run(40, &[400]);
        for _ in 0..50 {
            store.now = store.now + ms(20);
            assert_eq!(store.run(1, &[1]), 0, "timeouts for {span} ms");
        }
        assert!(!store.has_logged(), "timeouts for {span} ms");
    }
}

#[test]
fn slow_refusals_after_a_stall_are_logged_and_keep_the_queue_suspended_despite_a_fast_reply() {
    let mut store = Store::new(0, 199);
    store.stall(300);
    assert_eq!(store.run(300, &[100]), 300);
    assert_eq!(store.run(1_500, &[1]), 1_500);
    assert!(store.has_logged());
}

#[test]
fn timeouts_extend_a_suspension_by_slow_refusals_despite_a_fast_reply() {
    let mut store = Store::new(0, 199);
    store.run(300, &[100]);
    store.stall(5_000);
    assert_eq!(store.run(1_500, &[1]), 1_500);
}
