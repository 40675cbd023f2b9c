//! What each panel and rule has to show, computed from the results of the clients.

use test_support::eventually::ms;
use tower_redis_lock::telemetry::names::ACQUIRE_BUCKETS;

use crate::clients::Seen::{self, *};
use crate::promtool::{assert_empty, outside, panel_query, stack_query, tile_warnings};
use crate::simulation::{Finished, MINUTE, Service};

const TOLERANCE: f64 = 0.05;

/// The windows of the panels marked "now" and "whole range", in minutes.
const NOW: u32 = 5;
const WHOLE_RANGE: u32 = 1440;
const WINDOWS: [(&str, u32); 7] =
    [("5m", 5), ("30m", 30), ("1h", 60), ("2h", 120), ("6h", 360), ("1d", 1440), ("3d", 4320)];

const ASKED_FOR_A_LOCK: &[Seen] = &[Served, Skipped, Busy, GaveUp, Unavailable, Lost, FailedOpen];
const ANSWERED: &[Seen] = &[Served, Skipped, Busy, Unavailable, Lost, FailedOpen];
const STORE_FAILED: &[Seen] = &[Unavailable, FailedOpen];

#[must_use = "only `assert_with_alerts` evaluates the checks"]
pub(crate) struct Comparison {
    service: Service,
    lock: &'static str,
    checks: Vec<String>,
}

impl Service {
    /// Asserts that the test produced the situation that it is about: about this percentage of the
    /// clients saw `seen` in the last five minutes.
    pub(crate) fn clients_saw(self, percent: u32, seen: Seen) -> Comparison {
        let actual = 100.0 * self.count(NOW, &[seen]) / self.last(NOW).count() as f64;
        assert!((actual / f64::from(percent) - 1.0).abs() < 0.1, "{actual} % of the clients saw {seen:?}");
        Comparison { service: self, lock: ".+", checks: Vec::new() }
    }

    fn last(&self, minutes: u32) -> impl Iterator<Item = &Finished> {
        let start = MINUTE * self.minutes.saturating_sub(minutes);
        self.requests.iter().filter(move |request| request.at > start)
    }

    fn count(&self, minutes: u32, kinds: &[Seen]) -> f64 {
        self.last(minutes).filter(|request| kinds.contains(&request.seen)).count() as f64
    }

    fn per_second(&self, kinds: &[Seen]) -> f64 {
        self.count(NOW, kinds) / f64::from(NOW * 60)
    }

    fn share(&self, minutes: u32, part: &[Seen], whole: &[Seen]) -> f64 {
        self.count(minutes, part) / self.count(minutes, whole)
    }

    fn slow_share(&self, minutes: u32) -> f64 {
        let slow = self.last(minutes).filter(|request| request.seen == Served && request.took > ms(250));
        slow.count() as f64 / self.count(minutes, &[Served])
    }
}

impl Comparison {
    /// Selects one lock name for the following checks, instead of all.
    pub(crate) fn select(self, lock: &'static str) -> Self {
        Self { lock, ..self }
    }

    /// Checks all rates and shares of requests.
    pub(crate) fn requests(self) -> Self {
        self.current_requests().error_budget()
    }

    /// Checks the panels and rules that cover the last five minutes.
    pub(crate) fn current_requests(self) -> Self {
        let service = &self.service;
        let share = |part| service.share(NOW, part, ASKED_FOR_A_LOCK);
        let (busy, failed) = (share(&[Busy, GaveUp]), share(&[Unavailable, Lost]));
        let store_failed = share(STORE_FAILED);
        let unlocked = service.share(NOW, &[FailedOpen, Unlocked], &[ASKED_FOR_A_LOCK, &[Unlocked]].concat());
        let rate = service.per_second(ASKED_FOR_A_LOCK);
        let unserved = service.per_second(&[Busy, GaveUp, Unavailable, Lost]);
        self.panel("Requests, now", "", rate)
            .panel("Lock busy (409, 429), now", "", busy)
            .panel("Failed (5xx), now", "", failed)
            .panel("Requests failed by the store, now", "", store_failed)
            .panel("Requests that ran unlocked, now", "", unlocked)
            .colour_of_unlocked_tile()
            .stack("Refused and failed requests", unserved)
            .panel("Refused and failed by lock", "{{lock}} busy", busy)
            .panel("Refused and failed by lock", "{{lock}} 5xx", failed)
            .rule("acquisitions:rate5m", rate)
            .rule("refused_per_acquisitions:ratio_rate5m", busy)
    }

    /// The tile has to be yellow or red exactly if a request ran without a lock that it needed.
    pub(crate) fn colour_of_unlocked_tile(self) -> Self {
        let warnings = tile_warnings("Requests that ran unlocked, now", self.lock).join(" or ");
        let expected = self.service.count(NOW, &[FailedOpen]).min(1.0);
        self.near("the unlocked tile warns", &format!("group({warnings}) or vector(0)"), expected)
    }

    fn error_budget(mut self) -> Self {
        for (window, minutes) in WINDOWS {
            let errors = self.service.share(minutes, STORE_FAILED, ANSWERED);
            self = self.rule(&format!("errors_per_acquisitions:ratio_rate{window}"), errors);
            if ["5m", "30m", "1h", "6h"].contains(&window) {
                self = self.panel("Error budget burn rate", window, errors / 0.001);
            }
        }
        // The tolerance applies to the failures: 5 % of an availability would hide an outage.
        let errors = self.service.share(WHOLE_RANGE, STORE_FAILED, ANSWERED);
        let availability = panel_query("Availability, whole range", "", self.lock);
        self.near("1 - Availability", &format!("1 - ({availability})"), errors)
    }

    /// Checks the waiting times. The work must take no time, because clients measure both together.
    pub(crate) fn latency(mut self) -> Self {
        let served = self.service.last(NOW).filter(|request| request.seen == Served);
        let mut waits: Vec<_> = served.map(|request| request.took).collect();
        waits.sort();
        for (title, legend, percent) in [
            ("Time to get a lock (p99), now", "", 99),
            ("Acquire latency", "p99", 99),
            ("Acquire latency", "p50", 50),
        ] {
            // A histogram knows only the bucket of a percentile.
            let wait = waits[waits.len() * percent / 100].as_secs_f64();
            let (below, above) =
                ACQUIRE_BUCKETS.split_at(ACQUIRE_BUCKETS.partition_point(|edge| *edge < wait));
            let bucket = below.last().copied().unwrap_or(0.0)..=above[0];
            self.checks.push(outside(title, &panel_query(title, legend, self.lock), bucket));
        }
        for (window, minutes) in WINDOWS {
            let slow = self.service.slow_share(minutes);
            self = self.rule(&format!("slow_per_acquired:ratio_rate{window}"), slow);
        }
        let fast = 1.0 - self.service.slow_share(WHOLE_RANGE);
        self.panel("Within 250 ms, whole range", "", fast)
    }

    pub(crate) fn panel(self, title: &str, legend: &str, expected: f64) -> Self {
        let query = panel_query(title, legend, self.lock);
        self.near(&format!("{title} {legend}"), &query, expected)
    }

    /// Checks the height of a stacked graph.
    fn stack(self, title: &str, expected: f64) -> Self {
        let query = stack_query(title, self.lock);
        self.near(title, &query, expected)
    }

    /// Checks one series of a panel that has a series for each outcome.
    pub(crate) fn outcome(self, title: &str, outcome: &str, expected: f64) -> Self {
        let all = panel_query(title, "{{outcome}}", self.lock);
        let query = format!(r#"({all}) and label_replace(vector(1), "outcome", "{outcome}", "", "")"#);
        self.near(title, &query, expected)
    }

    fn rule(self, name: &str, expected: f64) -> Self {
        let query = format!(r#"sum(job_lock:tower_lock_{name}{{lock=~"{}"}})"#, self.lock);
        self.near(name, &query, expected)
    }

    pub(crate) fn near(mut self, subject: &str, query: &str, expected: f64) -> Self {
        let margin = expected * TOLERANCE + 1e-9;
        self.checks.push(outside(subject, query, expected - margin..=expected + margin));
        self
    }

    /// Evaluates the checks. `alerts`, named without `TowerLock`, have to fire at the end, and no
    /// other alert may have fired at any time.
    pub(crate) fn assert_with_alerts(mut self, alerts: &[&str]) {
        for alert in alerts {
            let firing = format!(r#"group(ALERTS{{alertstate="firing",alertname="TowerLock{alert}"}})"#);
            self.checks.push(outside(alert, &firing, 1.0..=1.0));
        }
        let others = format!(r#"alertstate="firing",alertname!~"TowerLock({})""#, alerts.join("|"));
        self.checks.push(format!("last_over_time(ALERTS{{{others}}}[1d])"));
        assert_empty(&self.service, &self.checks);
    }
}
