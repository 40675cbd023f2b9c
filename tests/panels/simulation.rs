//! Runs the processes of a service in paused time, and keeps their scrapes and their clients' results.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use test_support::doubles::locker_builder;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::eventually::{ms, secs};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep_until};
use tower_redis_lock::{Clock, LockSettings, Locker};

use crate::clients::Seen;

pub(crate) const MINUTE: Duration = secs(60);
/// A window of five minutes contains 100 requests.
pub(crate) const REQUESTS_PER_MINUTE: u32 = 20;

/// What a client needs to send one request.
pub(crate) struct Turn {
    /// Counts the requests to one process, from 0.
    pub(crate) number: u32,
    pub(crate) store: ScriptedStore,
    /// Has the default settings and the name `orders`.
    pub(crate) locker: Locker,
}

impl Turn {
    pub(crate) fn is_one_in(&self, requests: u32) -> bool {
        self.number % requests == requests / 2
    }

    /// Whole minutes since the process started.
    pub(crate) fn minute(&self) -> u32 {
        self.number / REQUESTS_PER_MINUTE
    }
}

pub(crate) struct Finished {
    pub(crate) seen: Seen,
    /// Time since minute 0 of the simulation.
    pub(crate) at: Duration,
    pub(crate) took: Duration,
}

#[derive(Default)]
pub(crate) struct Service {
    /// The values of each series, by the minute of the scrape.
    pub(crate) series: BTreeMap<String, BTreeMap<u32, String>>,
    pub(crate) requests: Vec<Finished>,
    pub(crate) minutes: u32,
}

impl Service {
    /// Runs one process for long enough that an alert with `for: 12m` fires.
    pub(crate) fn of(client: impl AsyncFn(Turn) -> Seen + Clone + 'static) -> Self {
        Self::default().process("a", 0..15, client)
    }

    /// Adds a process with its own store. Reusing the name of an instance simulates a restart.
    pub(crate) fn process(
        mut self,
        instance: &str,
        minutes: Range<u32>,
        client: impl AsyncFn(Turn) -> Seen + Clone + 'static,
    ) -> Self {
        // The client is boxed, so that the runtime is not compiled again for each test.
        let (scrapes, requests) = run(&minutes, &|turn| {
            let client = client.clone();
            async move { client(turn).await }.boxed_local()
        });
        for (minute, text) in (minutes.start..).zip(scrapes) {
            self.add_scrape(instance, minute, &text);
        }
        self.requests.extend(requests);
        self.minutes = self.minutes.max(minutes.end);
        self
    }

    fn add_scrape(&mut self, instance: &str, minute: u32, text: &str) {
        for line in text.lines().filter(|line| line.starts_with("tower_lock_")) {
            let (name, rest) = line.split_once('{').unwrap();
            let (labels, value) = rest.rsplit_once(' ').unwrap();
            let series = format!(r#"{name}{{job="shop",instance="{instance}",{labels}"#);
            // At a restart, the last scrape of the previous process is in the same minute, and stays.
            self.series.entry(series).or_default().entry(minute).or_insert_with(|| value.to_owned());
        }
    }
}

fn run(
    minutes: &Range<u32>,
    client: &dyn Fn(Turn) -> LocalBoxFuture<'static, Seen>,
) -> (Vec<String>, Vec<Finished>) {
    fastrand::seed(1);
    let recorded = Recorded::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    LocalSet::new().block_on(&runtime.unwrap(), async {
        let (started, offset) = (Instant::now(), MINUTE * minutes.start);
        let store = ScriptedStore::with_watch();
        // The time of promtool starts in 1970, and the rules compare it with the deadlines of jobs.
        let clock = Clock::tokio_at(UNIX_EPOCH + offset);
        let locker = locker_builder(store.clone(), LockSettings::builder());
        let locker = locker.clock(clock).name("orders").build().unwrap();

        let mut scrapes = vec![recorded.text()];
        let mut clients = JoinSet::new();
        for number in 0..(minutes.end - minutes.start) * REQUESTS_PER_MINUTE {
            let response = client(Turn { number, store: store.clone(), locker: locker.clone() });
            clients.spawn_local(async move {
                // The delay keeps a request from ending at the very moment of a scrape.
                tokio::time::sleep(ms(7)).await;
                let sent = Instant::now();
                let seen = response.await;
                Finished { seen, at: offset + started.elapsed(), took: sent.elapsed() }
            });
            sleep_until(started + MINUTE * (number + 1) / REQUESTS_PER_MINUTE).await;
            if (number + 1).is_multiple_of(REQUESTS_PER_MINUTE) {
                scrapes.push(recorded.text());
            }
        }
        (scrapes, std::iter::from_fn(|| clients.try_join_next()).map(Result::unwrap).collect())
    })
}
