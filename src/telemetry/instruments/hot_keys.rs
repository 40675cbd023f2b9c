//! Tracks the most contended keys, using a fixed amount of memory.
//!
//! Acquisitions that find their lock held are counted in a [frequent-items sketch](datasketches::frequencies) for
//! each lock name. There are two sketches, for the current five minutes and the five minutes before, so the counts
//! cover 5 to 10 minutes.
//!
//! The sketch has a known error bound.

use std::collections::HashMap;
use std::time::Duration;

use datasketches::frequencies::{ErrorType, FrequentItemsSketch};
use parking_lot::Mutex;

use crate::clock::Moment;
use crate::key::LockKey;

/// The size of a sketch. A sketch tracks up to 0.75 * SIZE keys, and each count is off by at most
/// 3.5 / SIZE of the total number of events.
const SIZE: usize = 128;
/// The maximum number of keys returned per lock name, chosen to fit on one screen.
const MOST: usize = 32;
/// The length of one counting window. Matches the time range in the alert rules, so that the key
/// that triggered an alert is still listed when an operator investigates.
const COUNTING_WINDOW: Duration = Duration::from_mins(5);

type Sketch = FrequentItemsSketch<LockKey>;

/// Contention counts per key, grouped by lock name.
#[derive(Default)]
pub(crate) struct HotKeys(Mutex<HashMap<&'static str, Windows>>);

impl HotKeys {
    /// Counts an acquisition that found the lock held.
    pub(crate) fn contended(&self, lock: &'static str, key: &LockKey, now: Moment) {
        self.0.lock().entry(lock).or_insert_with(|| Windows::new(now)).count(key, now);
    }

    /// Returns the most contended keys, highest count first. If `of` is set, only keys with that
    /// lock name are included.
    pub(crate) fn hottest(&self, of: Option<&str>, now: Moment) -> Vec<HotKeyCount> {
        let mut windows = self.0.lock();
        let asked_for = windows.iter_mut().filter(|(lock, _)| of.is_none_or(|of| of == **lock));
        let mut hottest: Vec<_> = asked_for.flat_map(|(lock, windows)| windows.hottest(lock, now)).collect();
        hottest.sort_by(|a, b| b.count.cmp(&a.count).then_with(|| a.key.as_bytes().cmp(b.key.as_bytes())));
        hottest
    }
}

struct Windows {
    since: Moment,
    current: Option<Sketch>,
    earlier: Option<Sketch>,
}

impl Windows {
    fn new(now: Moment) -> Self {
        Self { since: now, current: None, earlier: None }
    }

    /// Begins a new window if the last one has ended.
    fn advance(&mut self, now: Moment) {
        let age = now.since(self.since);
        if age >= COUNTING_WINDOW {
            self.earlier = self.current.take().filter(|_| age < COUNTING_WINDOW * 2);
            self.since = if age < COUNTING_WINDOW * 2 { self.since + COUNTING_WINDOW } else { now };
        }
    }

    fn count(&mut self, key: &LockKey, now: Moment) {
        self.advance(now);
        if self.current.is_none() {
            // Fails only if the size is not a power of two.
            self.current = Sketch::new(SIZE).ok();
        }
        if let Some(sketch) = &mut self.current {
            sketch.update_ref(key);
        }
    }

    /// Returns the most contended keys across both windows.
    fn hottest(&mut self, lock: &'static str, now: Moment) -> Vec<HotKeyCount> {
        self.advance(now);
        let both = match (&self.current, &self.earlier) {
            (Some(current), Some(earlier)) => {
                let mut both = current.clone();
                both.merge(earlier);
                Some(both)
            }
            (one, other) => one.clone().or_else(|| other.clone()),
        };
        let rows = both.map(|both| both.frequent_items(ErrorType::NoFalseNegatives)).unwrap_or_default();
        let counts = rows.iter().take(MOST).map(|row| {
            let count = row.upper_bound();
            HotKeyCount { lock, key: row.item().clone(), count, error: count - row.lower_bound() }
        });
        counts.collect()
    }
}

/// An estimate of how many times a key was found locked. `count` may be too high by up to `error`.
#[derive(Clone, Debug)]
pub(crate) struct HotKeyCount {
    pub(crate) lock: &'static str,
    pub(crate) key: LockKey,
    pub(crate) count: u64,
    pub(crate) error: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: u64) -> LockKey {
        LockKey::without_escaping(name.to_string()).expect("valid")
    }

    fn counts(hot_keys: &HotKeys, now: Moment) -> Vec<(String, u64)> {
        let hottest = hot_keys.hottest(Some("orders"), now);
        hottest.iter().map(|hot| (hot.key.to_string(), hot.count)).collect()
    }

    /// Feeds half of `stream` into each window, and checks the estimates against the exact counts.
    fn check_bounds(what: &str, stream: &[u64]) {
        let hot_keys = HotKeys::default();
        let mut truth = HashMap::<_, u64>::new();
        let (earlier, later) = stream.split_at(stream.len() / 2);
        for (part, now) in [(earlier, Moment::ORIGIN), (later, Moment::ORIGIN + COUNTING_WINDOW)] {
            for &name in part {
                hot_keys.contended("orders", &key(name), now);
                *truth.entry(key(name)).or_default() += 1;
            }
        }
        let hottest = hot_keys.hottest(Some("orders"), Moment::ORIGIN + COUNTING_WINDOW);
        assert!(hottest.len() <= MOST, "{what}");
        let bound = stream.len() as f64 * 3.5 / SIZE as f64;
        for hot in &hottest {
            let true_count = truth[&hot.key];
            let (count, error) = (hot.count, hot.error);
            assert!(count >= true_count && count - error <= true_count, "{what}: {hot:?} is {true_count}");
            assert!(error as f64 <= bound, "{what}: an error of {error} in {}", stream.len());
        }
        let hot = truth.iter().filter(|(_, count)| **count > (stream.len() / MOST) as u64);
        for (key, count) in hot {
            assert!(hottest.iter().any(|hot| hot.key == *key), "{what}: {key} with {count} is missing");
        }
    }

    #[test]
    fn hot_key_sketch_finds_every_hot_key_and_counts_within_its_error_bound() {
        for seed in 0..30 {
            let mut random = fastrand::Rng::with_seed(seed);
            // A few hot keys among many cold ones; sorted input is the worst case for the sketch.
            let skewed: Vec<_> = (0..20_000).map(|_| (1.0 / random.f64().max(1e-4)) as u64).collect();
            check_bounds(&format!("skewed, seed {seed}"), &skewed);
            let mut sorted = skewed;
            sorted.sort_unstable_by_key(|name| std::cmp::Reverse(*name));
            check_bounds(&format!("sorted, seed {seed}"), &sorted);
            sorted.reverse();
            check_bounds(&format!("reversed, seed {seed}"), &sorted);
            let even: Vec<_> = (0..20_000).map(|_| random.u64(..1000)).collect();
            check_bounds(&format!("even, seed {seed}"), &even);
            let few: Vec<_> = (0..1000).map(|_| random.u64(..20)).collect();
            check_bounds(&format!("few, seed {seed}"), &few);
        }
    }

    #[test]
    fn hot_key_counts_are_exact_for_90_distinct_keys() {
        let hot_keys = HotKeys::default();
        for name in 0..90 {
            (0..=name).for_each(|_| hot_keys.contended("orders", &key(name), Moment::ORIGIN));
        }
        let hottest = hot_keys.hottest(Some("orders"), Moment::ORIGIN);
        assert!(hottest.iter().all(|hot| hot.error == 0));
        let expected: Vec<_> = (0..MOST as u64).map(|rank| (90 - rank, key(89 - rank))).collect();
        assert_eq!(hottest.into_iter().map(|hot| (hot.count, hot.key)).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn hot_keys_are_counted_separately_for_each_lock_name() {
        let hot_keys = HotKeys::default();
        hot_keys.contended("orders", &key(1), Moment::ORIGIN);
        hot_keys.contended("refunds", &key(1), Moment::ORIGIN);
        hot_keys.contended("refunds", &key(1), Moment::ORIGIN);
        let all = hot_keys.hottest(None, Moment::ORIGIN);
        assert_eq!(
            all.iter().map(|hot| (hot.lock, hot.count)).collect::<Vec<_>>(),
            [("refunds", 2), ("orders", 1)]
        );
        assert_eq!(counts(&hot_keys, Moment::ORIGIN), [("1".to_owned(), 1)]);
        assert!(hot_keys.hottest(Some("unknown"), Moment::ORIGIN).is_empty());
    }

    #[test]
    fn hot_key_counts_expire_after_five_to_ten_minutes() {
        let minutes = |number: u64| Moment::ORIGIN + Duration::from_mins(1) * number as u32;
        let hot_keys = HotKeys::default();
        hot_keys.contended("orders", &key(1), minutes(0));
        hot_keys.contended("orders", &key(2), minutes(4));
        assert_eq!(counts(&hot_keys, minutes(9)).len(), 2, "the window before");
        hot_keys.contended("orders", &key(3), minutes(9));
        assert_eq!(counts(&hot_keys, minutes(9)).len(), 3);
        assert_eq!(counts(&hot_keys, minutes(10)), [("3".to_owned(), 1)]);
        assert_eq!(counts(&hot_keys, minutes(14)), [("3".to_owned(), 1)]);
        assert_eq!(counts(&hot_keys, minutes(15)), []);
        hot_keys.contended("orders", &key(4), minutes(15));
        assert_eq!(counts(&hot_keys, minutes(60)), [], "after a long silence");
    }

    #[test]
    fn hundred_thousand_keys_need_no_more_memory_than_a_hundred() {
        let hot_keys = HotKeys::default();
        for name in 0..100_000 {
            hot_keys.contended(
                "orders",
                &key(name),
                Moment::ORIGIN + COUNTING_WINDOW * (name / 50_000) as u32,
            );
        }
        let windows = hot_keys.0.lock();
        for sketch in windows["orders"].current.iter().chain(&windows["orders"].earlier) {
            assert!(sketch.num_retained() <= SIZE * 3 / 4);
            assert_eq!(sketch.max_map_size(), SIZE);
            assert_eq!(sketch.total_weight(), 50_000);
        }
    }
}
