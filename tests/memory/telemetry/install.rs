//! The global recorders, each test in a process of its own.

use http::Request;
use http_body_util::BodyExt;
use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_util::layers::FanoutBuilder;
use test_support::process::output_of_this_test;
use tower::ServiceExt;
use tower_redis_lock::telemetry::prometheus::{MetricsService, install, install_with};
use tower_redis_lock::{Locker, MemoryStore, with_buckets};

const HELD: &str = r#"tower_lock_held{lock="default"} 0"#;

/// Runs the current test in a new process and returns `false`. There, it returns `true`.
fn is_alone() -> bool {
    let Some(output) = output_of_this_test() else { return true };
    assert!(output.contains("ok. 1 passed"), "{output}");
    false
}

async fn assert_exported(service: MetricsService, lines: &[&str]) {
    let body = service.oneshot(Request::new(())).await.unwrap().collect().await.unwrap().to_bytes();
    let text = str::from_utf8(&body).unwrap();
    for line in lines {
        assert!(text.lines().any(|exported| exported == *line), "{line}: {text}");
    }
}

fn locker() -> Locker {
    Locker::new(MemoryStore::new(), "shop:").unwrap()
}

fn counter_of_another_thread() -> metrics::Counter {
    std::thread::scope(|scope| scope.spawn(|| metrics::counter!("new_total")).join().unwrap())
}

#[tokio::test]
async fn install_exports_a_counter_created_on_another_thread_before_any_locker() {
    if !is_alone() {
        return;
    }
    let service = install().unwrap();
    let counter = counter_of_another_thread();
    let _locker = locker();
    counter.increment(2);
    metrics_0_24::counter!("old_total").increment(3);
    metrics_0_24::describe_gauge!("stock", "Items in stock.");
    metrics_0_24::gauge!("stock").set(7);
    metrics_0_24::histogram!("old_seconds").record(4);
    assert_exported(
        service,
        &["new_total 2", "old_total 3", "# HELP stock Items in stock.", "stock 7", "old_seconds_sum 4", HELD],
    )
    .await;
    let error = install().unwrap_err().to_string();
    assert!(error.contains("twice, clone the first result"), "{error}");
}

#[tokio::test]
async fn custom_prometheus_builder_applies_to_a_locker_created_before_installation() {
    if !is_alone() {
        return;
    }
    let _locker = locker();
    let service = install_with(PrometheusBuilder::new().add_global_label("region", "eu")).unwrap();
    assert_exported(service, &[r#"tower_lock_held{region="eu",lock="default"} 0"#]).await;
}

#[test]
fn local_recorder_of_metrics_0_24_gets_the_lock_metrics_after_install() {
    use metrics_0_24::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

    struct Gauges(std::cell::Cell<u32>);
    impl Recorder for Gauges {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
            Counter::noop()
        }
        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            self.0.update(|count| count + 1);
            Gauge::noop()
        }
        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }
    if !is_alone() {
        return;
    }
    let (_service, gauges) = (install().unwrap(), Gauges(0.into()));
    metrics_0_24::with_local_recorder(&gauges, || locker().register_metrics());
    assert!(gauges.0.get() > 0);
}

fn assert_install_is_refused() {
    let error = install().unwrap_err().to_string();
    assert!(error.contains("installed already") && error.contains("install_with"), "{error}");
}

#[test]
fn install_fails_if_a_metrics_0_25_recorder_exists_and_sets_no_0_24_recorder() {
    if !is_alone() {
        return;
    }
    PrometheusBuilder::new().install_recorder().unwrap();
    assert_install_is_refused();
    metrics_0_24::set_global_recorder(metrics_0_24::NoopRecorder).unwrap();
}

#[test]
fn install_fails_if_a_metrics_0_24_recorder_exists_which_keeps_the_lock_metrics() {
    if !is_alone() {
        return;
    }
    metrics_0_24::set_global_recorder(metrics_0_24::NoopRecorder).unwrap();
    assert_install_is_refused();
    let of_0_25 = PrometheusBuilder::new().install_recorder().unwrap();
    locker().register_metrics();
    assert_eq!(of_0_25.render(), "");
}

/// The step for an application that also exports to another recorder, such as statsd.
#[tokio::test]
async fn fanout_gives_both_recorders_the_metrics_of_the_application_and_of_the_lock() {
    if !is_alone() {
        return;
    }
    let prometheus = with_buckets!(PrometheusBuilder::new()).unwrap().build_recorder();
    let other = PrometheusBuilder::new().build_recorder();
    let handles = [prometheus.handle(), other.handle()];
    let both = FanoutBuilder::default().add_recorder(prometheus).add_recorder(other).build();
    metrics::set_global_recorder(both).unwrap();
    locker().register_metrics();
    counter_of_another_thread().increment(2);
    for handle in handles {
        assert_exported(MetricsService::new(handle), &["new_total 2", HELD]).await;
    }
}
