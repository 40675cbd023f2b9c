//! Failovers that can cause an overlap only at certain moments. Each runs many times, at random ones.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::Semaphore;

use super::events::{Address, Event, SILENT_FOR, random};
use super::failover::{self, LOADED, STARTED, overlaps, range};
use super::standby::{self, Work};
use super::witness::{EVENT, Handler};
use crate::contenders::peers::{Ours, Peer};
use crate::harness::plan::Plan;
use crate::harness::report::Report;

const RUNS: usize = 40;
/// How much earlier or later than [`EVENT`] a master is stopped. Within this time, the last long
/// handlers have started, and the late replica does not know their locks yet.
const SPREAD: Duration = Duration::from_millis(80);
const SOON: Duration = Duration::from_millis(200);
const AT_RANDOM: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(1600);

/// What one run has shown, in ms.
struct Race {
    /// 0 without an overlap.
    longest_overlap: f64,
    /// From the switch to the next start of any work. Infinite if no work has started.
    first_work: f64,
}

impl Race {
    fn of(handlers: &[Handler], switched: f64) -> Self {
        let starts = handlers.iter().map(|handler| (handler.start - switched) * 1e3);
        Self {
            longest_overlap: overlaps(handlers).into_iter().fold(0.0, f64::max),
            first_work: starts.filter(|after| *after > 0.0).fold(f64::INFINITY, f64::min),
        }
    }
}

pub(crate) async fn measure_silent_master(plan: &Plan, report: &mut Report) {
    let (loaded, mut rows) = (&Semaphore::new(LOADED), Vec::new());
    for (name, address, silent_for) in [
        ("TCP proxy, switch after 1.5 s", Address::Proxy, SILENT_FOR..=SILENT_FOR),
        ("TCP proxy, switch after 0 to 1.6 s", Address::Proxy, AT_RANDOM),
        ("HAProxy, switch after 0.2 s", Address::HaProxy, SOON..=SOON),
        ("HAProxy, switch after 0 to 1.6 s", Address::HaProxy, AT_RANDOM),
    ] {
        let run = async |_| {
            let event = Event::SilentHost(address, random(&silent_for));
            let after = random(&(EVENT - SPREAD..=EVENT + SPREAD));
            let outcome = failover::run(event, after, Ours::NAME, loaded).await;
            Race::of(&outcome.handlers, outcome.recovered)
        };
        let races: Vec<_> =
            stream::iter(0..plan.samples(RUNS)).map(run).buffer_unordered(STARTED).collect().await;
        rows.push(row(name, &races));
    }
    report.table("silent", head("address"), rows);
}

pub(crate) async fn measure_standbys(plan: &Plan, report: &mut Report) {
    let mut rows = Vec::new();
    for (name, work) in [("a leader", Work::Leader), ("a scheduled job in a run", Work::Job)] {
        let run = async |_| {
            let (handlers, switched) = standby::replace_server(work).await;
            Race::of(&handlers, switched)
        };
        let races: Vec<_> =
            stream::iter(0..plan.samples(RUNS)).map(run).buffer_unordered(LOADED).collect().await;
        rows.push(row(name, &races));
    }
    report.table("standby", head("work"), rows);
}

fn head(first: &str) -> Vec<String> {
    [first, "runs", "runs with an overlap", "longest overlap, ms", "first new work, ms"]
        .map(str::to_owned)
        .into()
}

fn row(name: &str, races: &[Race]) -> Vec<String> {
    let overlaps = || races.iter().map(|race| race.longest_overlap);
    vec![
        name.to_owned(),
        races.len().to_string(),
        overlaps().filter(|overlap| *overlap > 0.0).count().to_string(),
        overlaps().fold(0.0, f64::max).ceil().to_string(),
        range(races.iter().map(|race| race.first_work).collect()),
    ]
}
