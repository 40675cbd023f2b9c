//! Checks the history of a run: no two holders of a key at the same time, and fencing tokens that grow.

use std::cmp::Reverse;
use std::time::{SystemTime, UNIX_EPOCH};

/// One hold of a key, as its holder reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    pub key: String,
    /// The process that held it.
    pub instance: String,
    /// When the handler started, in µs.
    pub start_us: u64,
    /// When the handler ended, in µs. If it did not report that, the last time at which it is known to have run.
    pub end_us: u64,
    pub fencing_token: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// Two handlers ran at the same time.
    Overlap(Holding, Holding),
    /// The second held the key later, but its fencing token is not greater.
    Order(Holding, Holding),
    /// A hold that ends before it starts, so that it cannot be compared with others.
    Backwards(Holding),
}

impl Violation {
    /// The start and end of the hold. A hold with a wrong time can be at any time.
    pub fn time(&self) -> (u64, u64) {
        match self {
            Self::Overlap(first, second) => {
                (first.start_us.max(second.start_us), first.end_us.min(second.end_us))
            }
            Self::Order(_, second) => (second.start_us, second.start_us),
            Self::Backwards(_) => (0, u64::MAX),
        }
    }
}

/// All holds of a run, and the times in which Redis had lost data.
#[derive(Debug, Default)]
pub struct History {
    pub holdings: Vec<Holding>,
    pub data_losses: Vec<(u64, u64)>,
}

impl History {
    pub fn add(&mut self, holdings: impl IntoIterator<Item = Holding>) {
        self.holdings.extend(holdings);
    }

    /// Redis lost locks at `from_us` at the earliest, and their holders notice this by `until_us`. Holders may
    /// overlap in between, but fencing tokens still grow.
    pub fn lost_data(&mut self, from_us: u64, until_us: u64) {
        self.data_losses.push((from_us, until_us));
    }

    pub fn len(&self) -> usize {
        self.runs().len()
    }

    /// Sorted by key and time. A handler can report several times that it runs, and the last time counts.
    fn runs(&self) -> Vec<&Holding> {
        let mut runs: Vec<_> = self.holdings.iter().collect();
        runs.sort_by_key(|run| {
            (&run.key, run.start_us, run.fencing_token, &run.instance, Reverse(run.end_us))
        });
        runs.dedup_by_key(|run| (&run.key, run.start_us, run.fencing_token, &run.instance));
        runs
    }

    /// Asserts that there is no violation, and shows the first ones otherwise.
    pub fn check(&self) {
        let found = self.violations();
        let (all, first) = (self.len(), &found[..found.len().min(3)]);
        assert!(found.is_empty(), "{} violations among {all} holdings, the first: {first:#?}", found.len());
    }

    /// Holds that share only one µs do not overlap, because the clock is not more exact.
    pub fn violations(&self) -> Vec<Violation> {
        let runs = self.runs();
        let of_keys = runs.chunk_by(|one, next| one.key == next.key);
        of_keys.flat_map(|runs| self.violations_of_one_key(runs)).collect()
    }

    fn violations_of_one_key(&self, runs: &[&Holding]) -> Vec<Violation> {
        let mut found = Vec::new();
        let mut running: Vec<&Holding> = Vec::new();
        let mut greatest: Option<&Holding> = None;
        for &next in runs {
            if next.end_us < next.start_us {
                found.push(Violation::Backwards(next.clone()));
                continue;
            }
            running.retain(|before| before.end_us > next.start_us);
            let overlapping = running
                .iter()
                .filter(|before| !self.is_excused(next.start_us, before.end_us.min(next.end_us)));
            found.extend(overlapping.map(|before| Violation::Overlap((*before).clone(), next.clone())));
            running.push(next);
            if let Some(before) = greatest.filter(|before| before.fencing_token >= next.fencing_token) {
                found.push(Violation::Order(before.clone(), next.clone()));
            } else {
                greatest = Some(next);
            }
        }
        found
    }

    fn is_excused(&self, from_us: u64, until_us: u64) -> bool {
        self.data_losses.iter().any(|(lost, noticed)| *lost <= from_us && until_us <= *noticed)
    }
}

/// The clock by which holders report their times.
pub fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time after 1970");
    u64::try_from(since.as_micros()).expect("a time before the year 500000")
}

/// Asserts that holders never overlapped, on a Redis that kept its data.
pub fn check_exclusive(holdings: &[Holding]) {
    let mut history = History::default();
    history.add(holdings.iter().cloned());
    history.check();
}
