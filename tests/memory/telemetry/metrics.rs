//! The exported metrics: all series exist from the start, labels have known values, and sums are consistent.

use std::collections::{BTreeMap, BTreeSet};

use http::{Request, StatusCode};
use http_body_util::BodyExt;
use metrics::set_default_local_recorder;
use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use metrics_util::{MetricKind, MetricKindMask};
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, locker_builder, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::metrics_text::Metrics;
use test_support::running::Running;
use test_support::service::{TestBody, by_path, done, post, request, send};
use tokio::time::sleep;
use tower::Layer;
use tower::{ServiceExt, service_fn};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::*;
use tower_redis_lock::telemetry::prometheus::MetricsService;
use tower_redis_lock::with_buckets;
use tower_redis_lock::{LockLayer, LockSettings, Locker};

/// A metric of the catalogue: its kind, and the values that each of its labels may have.
type Entry = (&'static str, MetricKind, &'static [(&'static str, &'static [&'static str])]);

const LOCK: (&str, &[&str]) = ("lock", &["orders"]);
const STORE: (&str, &[&str]) = ("store", &["main"]);
const OUTCOMES: &[&str] = &["acquired", "contended", "queue_full", "skipped", "error", "cancelled"];
const OPERATIONS: &[&str] = &["acquire", "renew", "release", "fence", "watch"];
const KINDS: &[&str] = &[
    "timeout",
    "connect",
    "auth",
    "tls",
    "readonly",
    "loading",
    "oom",
    "noperm",
    "wrongtype",
    "moved",
    "busy",
    "noreplicas",
    "clusterdown",
    "server",
    "protocol",
];

/// All metrics, as dashboards and alerts use them.
const CATALOGUE: &[Entry] = &[
    (CALLS, MetricKind::Counter, &[LOCK, ("outcome", OUTCOMES)]),
    (ACQUISITIONS, MetricKind::Counter, &[LOCK, ("outcome", OUTCOMES)]),
    (ACQUIRE_DURATION, MetricKind::Histogram, &[LOCK, ("outcome", OUTCOMES)]),
    (CONTENTION, MetricKind::Counter, &[LOCK]),
    (WAITING, MetricKind::Gauge, &[LOCK]),
    (HELD, MetricKind::Gauge, &[LOCK]),
    (OLDEST_HOLD, MetricKind::Gauge, &[LOCK]),
    (HOLD_DURATION, MetricKind::Histogram, &[LOCK]),
    (RENEWALS, MetricKind::Counter, &[LOCK, ("outcome", &["renewed", "not_owned", "error"])]),
    (RENEWAL_MARGIN, MetricKind::Histogram, &[LOCK]),
    (
        LOST,
        MetricKind::Counter,
        &[LOCK, ("reason", &["expired", "deleted", "taken_over", "unconfirmed", "max_hold"])],
    ),
    (
        RELEASES,
        MetricKind::Counter,
        &[LOCK, ("outcome", &["released", "late", "not_owned", "error", "skipped"])],
    ),
    (BYPASSED, MetricKind::Counter, &[LOCK, ("reason", &["fail_open", "no_key", "disabled"])]),
    (
        REJECTIONS,
        MetricKind::Counter,
        &[LOCK, ("status", &["400", "408", "409", "413", "429", "500", "503"])],
    ),
    (HANDLERS_ABORTED, MetricKind::Counter, &[LOCK]),
    (HANDLERS_CANCELLED, MetricKind::Counter, &[LOCK]),
    (
        HANDLERS_DETACHED,
        MetricKind::Counter,
        &[LOCK, ("outcome", &["succeeded", "rejected", "failed", "panicked", "stopped", "abandoned"])],
    ),
    (STORE_ERRORS, MetricKind::Counter, &[STORE, ("operation", OPERATIONS), ("kind", KINDS)]),
    (
        STORE_OPERATION_DURATION,
        MetricKind::Histogram,
        &[STORE, ("operation", OPERATIONS), ("outcome", &["ok", "error"])],
    ),
    (STORE_UP, MetricKind::Gauge, &[STORE]),
    (STORE_RECONNECTS, MetricKind::Counter, &[STORE]),
    (STORE_DELAYED, MetricKind::Counter, &[STORE]),
    (WATCH_UP, MetricKind::Gauge, &[STORE]),
    (LEASE_TTL, MetricKind::Gauge, &[LOCK]),
    (ACQUIRE_TIMEOUT, MetricKind::Gauge, &[LOCK]),
    (QUEUE_DEPTH, MetricKind::Histogram, &[LOCK]),
    (HANDOVERS, MetricKind::Counter, &[LOCK]),
    (WAKEUPS, MetricKind::Counter, &[LOCK, ("cause", &["push", "ttl", "poll", "local"])]),
    (CLEANUPS, MetricKind::Counter, &[LOCK, ("outcome", &["removed", "not_owned", "error", "dropped"])]),
    (KEYS_WITHOUT_EXPIRY, MetricKind::Counter, &[LOCK]),
    (
        FORCED_RELEASES,
        MetricKind::Counter,
        &[LOCK, ("outcome", &["released", "missing", "not_owned", "error"])],
    ),
    (BUILD_INFO, MetricKind::Gauge, &[("version", &[env!("CARGO_PKG_VERSION")])]),
];

/// Each series as `name{label=value,…}`.
fn expected_series() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for (name, _, labels) in CATALOGUE {
        let mut series = vec![Vec::new()];
        for (label, values) in *labels {
            series = series
                .into_iter()
                .flat_map(|labels: Vec<String>| {
                    values.iter().map(move |value| {
                        let mut labels = labels.clone();
                        labels.push(format!("{label}={value}"));
                        labels
                    })
                })
                .collect();
        }
        all.extend(series.into_iter().map(|labels| series_name(name, labels)));
    }
    all
}

fn series_name(name: &str, mut labels: Vec<String>) -> String {
    labels.sort();
    format!("{name}{{{}}}", labels.join(","))
}

#[track_caller]
fn check_series(seen: &BTreeMap<String, (MetricKind, DebugValue)>) {
    let (seen, expected) = (seen.keys().cloned().collect::<BTreeSet<_>>(), expected_series());
    let difference: Vec<_> = seen.symmetric_difference(&expected).collect();
    assert!(difference.is_empty(), "in the metrics or in the catalogue, but not in both: {difference:?}");
}

/// The series of a recorder, with kind and value.
fn snapshot(recorder: &DebuggingRecorder) -> BTreeMap<String, (MetricKind, DebugValue)> {
    let seen = recorder.snapshotter().snapshot().into_vec();
    seen.into_iter()
        .map(|(composite, _, _, value)| {
            let (kind, key) = composite.into_parts();
            let labels = key.labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
            (series_name(key.name(), labels), (kind, value))
        })
        .collect()
}

fn orders(store: &ScriptedStore) -> Locker {
    locker_builder(store.clone(), quick()).name("orders").store_name("main").build().unwrap()
}

/// Whether a series has a value other than 0 from the start: configuration, version, and state of the store.
fn is_constant(series: &str) -> bool {
    [LEASE_TTL, ACQUIRE_TIMEOUT, BUILD_INFO, STORE_UP, WATCH_UP].iter().any(|name| series.starts_with(name))
}

#[test]
fn catalogue_contains_all_metric_names_of_the_crate() {
    let source = include_str!("../../../src/telemetry/names.rs");
    let names = source.split('"').filter(|text| text.starts_with("tower_lock_"));
    let only_on_demand = [LEADER, JOB_RUNS, JOB_MISSED_TICKS, JOB_LAST_SUCCESS, JOB_DEADLINE, JOB_PERIOD];
    assert_eq!(
        names.collect::<BTreeSet<_>>(),
        CATALOGUE.iter().map(|entry| entry.0).chain(only_on_demand).collect()
    );
    for (name, kind, _) in CATALOGUE {
        let has_buckets = BUCKETS.iter().any(|(bucketed, _)| bucketed == name);
        assert_eq!(has_buckets, *kind == MetricKind::Histogram, "{name}");
        assert_eq!(name.ends_with("_total"), *kind == MetricKind::Counter, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn register_metrics_creates_exactly_the_series_in_the_metric_catalogue() {
    let recorder = Box::leak(Box::new(DebuggingRecorder::new()));
    let _recording = set_default_local_recorder(recorder);
    orders(&ScriptedStore::new()).register_metrics();
    let seen = snapshot(recorder);
    check_series(&seen);
    for (series, (kind, value)) in &seen {
        let name = series.split('{').next().unwrap();
        let entry = CATALOGUE.iter().find(|entry| entry.0 == name).unwrap();
        assert_eq!(*kind, entry.1, "{series}");
        let zero = match value {
            DebugValue::Counter(count) => *count == 0,
            DebugValue::Gauge(value) => value.0 == 0.0,
            DebugValue::Histogram(samples) => samples.is_empty(),
        };
        assert_eq!(zero, !is_constant(series) || series.starts_with(ACQUIRE_TIMEOUT), "{series}: {value:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_series_exists_from_the_first_acquisition_without_registration() {
    let recorder = Box::leak(Box::new(DebuggingRecorder::new()));
    let _recording = set_default_local_recorder(recorder);
    let store = ScriptedStore::new();
    store.rival_takes(&key("k"));
    orders(&store).acquire_unsupervised(&key("k")).await.unwrap_err();
    let seen = snapshot(recorder);
    check_series(&seen);
    let counted: BTreeSet<_> = seen
        .iter()
        .filter(|(series, (_, value))| !is_constant(series) && *value != DebugValue::Counter(0))
        .filter(|(_, (kind, _))| *kind == MetricKind::Counter)
        .map(|(series, (_, value))| format!("{series} {value:?}"))
        .collect();
    let expected = [
        "tower_lock_acquisitions_total{lock=orders,outcome=contended} Counter(1)",
        "tower_lock_calls_total{lock=orders,outcome=contended} Counter(1)",
        "tower_lock_contention_total{lock=orders} Counter(1)",
    ];
    assert_eq!(counted, expected.map(str::to_owned).into());
}

#[tokio::test(start_paused = true)]
async fn registering_metrics_again_does_not_change_their_values() {
    let recorded = Recorded::start();
    let locker = orders(&ScriptedStore::new());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    locker.register_metrics();
    locker.clone().register_metrics();
    orders(&ScriptedStore::new()).register_metrics();
    assert_eq!(recorded.sum(HELD, &[]), 1.0);
    assert_eq!(recorded.acquisitions("acquired"), 1.0);
    guard.release().await.unwrap();
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn named_locker_exports_its_metric_series_before_its_first_acquisition() {
    let locker = orders(&ScriptedStore::new());
    let named = |name| locker.with_name(name).with_settings(quick().ttl(secs(7)).build().unwrap());
    let _before = named("before");
    let recorded = Recorded::start();
    locker.register_metrics();
    let _after = named("after");
    for lock in ["before", "after"] {
        assert_eq!(recorded.metrics().value(LOST, &[("lock", lock), ("reason", "expired")]), 0.0);
        assert_eq!(recorded.metrics().value(LEASE_TTL, &[("lock", lock)]), 7.0);
    }
}

#[tokio::test(start_paused = true)]
async fn second_register_metrics_call_does_not_reset_a_gauge() {
    let recorded = Recorded::start();
    let locker = orders(&ScriptedStore::new());
    locker.register_metrics();
    // A registration would set it back.
    metrics::gauge!(LEASE_TTL, "lock" => "orders").set(99);
    locker.register_metrics();
    assert_eq!(recorded.sum(LEASE_TTL, &[]), 99.0);
}

#[tokio::test(start_paused = true)]
async fn settings_are_exported_as_gauges() {
    let recorded = Recorded::start();
    let locker = orders(&ScriptedStore::new());
    let settings = LockSettings::builder().ttl(secs(7)).max_wait(ms(1500)).build().unwrap();
    let slow = locker.with_settings(settings).with_name("slow");
    locker.register_metrics();
    slow.register_metrics();
    let metrics = recorded.metrics();
    assert_eq!(metrics.value(LEASE_TTL, &[("lock", "orders")]), 3.0);
    assert_eq!(metrics.value(ACQUIRE_TIMEOUT, &[("lock", "orders")]), 0.0);
    assert_eq!(metrics.value(LEASE_TTL, &[("lock", "slow")]), 7.0);
    assert_eq!(metrics.value(ACQUIRE_TIMEOUT, &[("lock", "slow")]), 1.5);
    assert_eq!(metrics.value(BUILD_INFO, &[("version", env!("CARGO_PKG_VERSION"))]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn metrics_reach_a_recorder_that_is_installed_late_or_replaces_another() {
    let locker = orders(&ScriptedStore::new());
    let held = locker.acquire_unsupervised(&key("before")).await.unwrap();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();

    let first = Recorded::start();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    assert_eq!(first.acquisitions("acquired"), 1.0, "counted by the late recorder");
    assert_eq!(first.metrics().value(LOST, &[("reason", "expired")]), 0.0, "registered at zero");
    held.release().await.unwrap();
    assert_eq!(first.sum(HELD, &[]), 0.0, "never below zero");
    let across = locker.acquire_unsupervised(&key("across")).await.unwrap();
    assert_eq!(first.sum(HELD, &[]), 1.0);

    let second = Recorded::start();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    assert_eq!(second.acquisitions("acquired"), 1.0);
    assert_eq!(second.metrics().value(LOST, &[("reason", "expired")]), 0.0);
    across.release().await.unwrap();
    assert_eq!(
        (first.sum(HELD, &[]), second.sum(HELD, &[])),
        (0.0, 0.0),
        "each gauge is lowered in its own recorder"
    );
}

#[tokio::test(start_paused = true)]
async fn histograms_have_the_configured_buckets_and_correct_counts() {
    let recorded = Recorded::start();
    let locker = orders(&ScriptedStore::new());
    let holds = [ms(2), ms(50), secs(1), secs(20), secs(180)];
    for hold in holds {
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        sleep(hold).await;
        guard.release().await.unwrap();
    }
    let text = recorded.text();
    for (name, edges) in BUCKETS {
        assert!(text.contains(&format!("# TYPE {name} histogram\n")), "{name}");
        for edge in edges {
            let bucket = format!("le=\"{edge}\"");
            assert!(
                text.lines().any(|l| l.starts_with(&format!("{name}_bucket")) && l.contains(&bucket)),
                "{name} {bucket}"
            );
        }
    }
    assert!(!text.contains("quantile="), "no summaries");
    let metrics = recorded.metrics();
    let below = |edge: &str| metrics.value(&format!("{HOLD_DURATION}_bucket"), &[("le", edge)]);
    let counts = ["0.005", "0.025", "0.1", "0.5", "2.5", "10", "30", "120", "300", "+Inf"].map(below);
    assert_eq!(counts, [1.0, 1.0, 2.0, 2.0, 3.0, 3.0, 4.0, 4.0, 5.0, 5.0]);
    let sum = metrics.value(&format!("{HOLD_DURATION}_sum"), &[]);
    assert!((201.0..201.2).contains(&sum), "{sum} s");
    let margins = metrics.value(&format!("{RENEWAL_MARGIN}_count"), &[]);
    assert!(margins > 150.0 && metrics.value(&format!("{RENEWAL_MARGIN}_bucket"), &[("le", "0.6")]) == 0.0);
}

#[tokio::test(start_paused = true)]
async fn number_of_series_does_not_depend_on_keys_paths_methods_or_error_texts() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let service =
        LockLayer::new(orders(&store), by_path).layer(service_fn(|_: Request<TestBody>| async { done() }));
    send(&service, post("/warm-up")).await;
    let series = recorded.metrics().series();
    for number in 0..2000 {
        let method = http::Method::from_bytes(format!("M{number}").as_bytes()).unwrap();
        send(&service, request(method, &format!("/orders/{number}"))).await;
    }
    for kind in [StoreErrorKind::Connect, StoreErrorKind::Server, StoreErrorKind::OutOfMemory] {
        store.next(Op::Acquire, [Act::Fail(kind)]);
        assert_eq!(send(&service, post("/k")).await.status, StatusCode::SERVICE_UNAVAILABLE);
    }
    assert_eq!(recorded.metrics().series(), series);
    assert_eq!(recorded.sum(STORE_ERRORS, &[("operation", "acquire")]), 3.0);
    let text = recorded.text();
    assert!(!text.contains("/orders") && !text.contains("script"), "no key and no text of an error");
}

#[tokio::test(start_paused = true)]
async fn lock_names_with_special_characters_are_escaped() {
    let recorded = Recorded::start();
    let odd = "a \"b\" \\ c\nd {e} 🔒";
    let locker = orders(&ScriptedStore::new()).with_name(odd);
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    let text = recorded.text();
    let metrics = Metrics::parse(&text);
    assert_eq!(metrics.value(ACQUISITIONS, &[("lock", odd), ("outcome", "acquired")]), 1.0);
    assert!(!text.contains("_total_total") && !text.contains("_seconds_seconds"));
    for (name, _, _) in CATALOGUE {
        for word in ["TYPE", "HELP"] {
            let lines = text.lines().filter(|line| line.starts_with(&format!("# {word} {name} "))).count();
            assert_eq!(lines, 1, "# {word} {name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn prometheus_recommended_naming_option_changes_no_metric_name() {
    let mut scrapes = Vec::new();
    for recommended in [false, true] {
        let builder = PrometheusBuilder::new().with_recommended_naming(recommended);
        let recorder = Box::leak(Box::new(with_buckets!(builder).unwrap().build_recorder()));
        let _recording = set_default_local_recorder(&*recorder);
        orders(&ScriptedStore::new()).register_metrics();
        let text = recorder.handle().render();
        scrapes.push(text.lines().map(str::to_owned).collect::<BTreeSet<_>>());
    }
    assert_eq!(scrapes[0], scrapes[1]);
}

#[tokio::test(start_paused = true)]
async fn oldest_hold_gauge_reports_the_longest_held_lock_across_lockers_with_the_same_name() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let [hanging, busy] = [orders(&store), orders(&store)];
    let age = || recorded.sum(OLDEST_HOLD, &[]);
    let long = hanging.acquire_unsupervised(&key("long")).await.unwrap();
    for round in 0..20 {
        let short = busy.acquire_unsupervised(&key("short")).await.unwrap();
        sleep(secs(3)).await;
        short.release().await.unwrap();
        let held_for = f64::from(round + 1) * 3.0;
        // Each timer fires up to a millisecond late.
        assert!((held_for - 2.0..=held_for + 0.1).contains(&age()), "{} s after {held_for} s", age());
    }
    let younger = busy.acquire_unsupervised(&key("younger")).await.unwrap();
    sleep(secs(5)).await;
    long.release().await.unwrap();
    assert!((3.0..=5.0).contains(&age()), "{}", age());
    younger.release().await.unwrap();
    assert_eq!(age(), 0.0);
}

#[tokio::test]
async fn events_are_exported_after_the_exporter_dropped_idle_series() {
    let builder = PrometheusBuilder::new().idle_timeout(MetricKindMask::ALL, Some(ms(50)));
    let recorder = Box::leak(Box::new(with_buckets!(builder).unwrap().build_recorder()));
    let handle = recorder.handle();
    let _recording = set_default_local_recorder(&*recorder);
    let locker = orders(&ScriptedStore::new());
    let held = locker.acquire_unsupervised(&key("held")).await.unwrap();
    for name in [HELD, ACQUISITIONS] {
        eventually("the series to be dropped", secs(10), async || !handle.render().contains(name)).await;
    }
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    let metrics = Metrics::parse(&handle.render());
    assert_eq!(
        metrics.sum(ACQUISITIONS, &[("outcome", "acquired")]),
        1.0,
        "the event after the series was dropped"
    );
    held.release().await.unwrap();
    let held = Metrics::parse(&handle.render()).sum(HELD, &[]);
    assert_eq!(held, 0.0, "the gauge is not negative");
}

#[tokio::test(start_paused = true)]
async fn metrics_service_returns_the_metrics_as_text() {
    let recorder = Box::leak(Box::new(with_buckets!(PrometheusBuilder::new()).unwrap().build_recorder()));
    let handle = recorder.handle();
    let _recording = set_default_local_recorder(&*recorder);
    orders(&ScriptedStore::new()).register_metrics();
    let response = MetricsService::new(handle).oneshot(post("/metrics")).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    assert!(response.headers()["content-type"].to_str().unwrap().starts_with("text/plain; version=0.0.4"));
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let metrics = Metrics::parse(std::str::from_utf8(&body).unwrap());
    assert_eq!(metrics.value(BUILD_INFO, &[]), 1.0);
}

/// Runs acquisitions that succeed, wait, fail and are dropped, and locks that are released, dropped and lost.
#[tokio::test(start_paused = true)]
async fn counters_and_histograms_are_consistent_after_a_random_run() {
    const ACQUISITIONS_STARTED: usize = 600;
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(2)).max_waiters(3));
    let mut random = fastrand::Rng::with_seed(7);
    let mut running = Vec::new();
    for number in 0..ACQUISITIONS_STARTED {
        let (locker, store) = (locker.clone(), store.clone());
        let name = key(&format!("k{}", random.u8(0..40)));
        let (end, pause) = (random.u8(0..10), ms(random.u64(0..1500)));
        if number % 9 == 0 {
            let acts =
                [Act::Fail(StoreErrorKind::Connect), Act::LoseReply, Act::Hang, Act::LateReply(ms(100))];
            let op = [Op::Acquire, Op::Renew, Op::Release, Op::HandOver][random.usize(0..4)];
            store.next(op, [acts[random.usize(0..4)]]);
        }
        let task = Running::start(async move {
            let Ok(guard) = locker.acquire_unsupervised(&name).await else { return };
            sleep(pause).await;
            match end {
                0 => drop(guard),
                // The lock is deleted. This is noticed while it is held, or at the release.
                1 | 2 if guard.held().is_held() => {
                    store.delete_any(&name);
                    if end == 1 {
                        sleep(secs(4)).await;
                    }
                    drop(guard.release().await);
                }
                3 => {
                    let _cut_short = tokio::time::timeout(ms(0), guard.release()).await;
                }
                _ => drop(guard.release().await),
            }
        });
        running.push(task);
        sleep(ms(random.u64(0..20))).await;
        if random.u8(0..12) == 0 {
            let index = random.usize(0..running.len());
            drop(running.swap_remove(index));
        }
    }
    for task in running {
        task.end().await;
    }
    // The last handovers, cleanups and losses.
    sleep(secs(10)).await;
    recorded.check_settled(ACQUISITIONS_STARTED).await;
    let inspection = locker.inspect();
    assert!(inspection.held().is_empty() && inspection.waiting().is_empty(), "{inspection:?}");
    let metrics = recorded.metrics();
    for (name, label) in [(ACQUISITIONS, "outcome"), (RELEASES, "outcome")] {
        let values = CATALOGUE.iter().find(|entry| entry.0 == name).unwrap().2[1].1;
        let seen = values.iter().filter(|value| metrics.sum(name, &[(label, **value)]) > 0.0).count();
        assert!(seen >= 4, "the run covers too few outcomes: {:?}", metrics.non_zero(name));
    }
    for (counter, histogram) in [(ACQUISITIONS, ACQUIRE_DURATION), (RELEASES, HOLD_DURATION)] {
        assert_eq!(metrics.sum(counter, &[]), metrics.sum(&format!("{histogram}_count"), &[]), "{histogram}");
    }
    // No reply to a release is late in this run, so each `not_owned` is a loss.
    let [noticed, found_by_release] = ["skipped", "not_owned"].map(|outcome| recorded.releases(outcome));
    assert!(noticed > 0.0 && found_by_release > 0.0);
    assert_eq!(metrics.sum(LOST, &[]), noticed + found_by_release);
    assert!(metrics.sum(CONTENTION, &[]) <= metrics.sum(ACQUISITIONS, &[]));
    assert_eq!(
        metrics.sum(RENEWALS, &[("outcome", "renewed")]),
        metrics.sum(&format!("{RENEWAL_MARGIN}_count"), &[])
    );
    eventually("all locks to be free", secs(5), async || store.memory().is_empty()).await;
}
