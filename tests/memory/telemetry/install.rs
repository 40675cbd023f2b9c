//! The global recorders, each test in a process of its own.

use http::Request;
use http_body_util::BodyExt;
use metrics_exporter_prometheus::PrometheusBuilder;
use test_support::process::output_of_this_test;
use tower::ServiceExt;
use tower_redis_lock::telemetry::prometheus::{MetricsService, install, install_with};
use tower_redis_lock::{Locker, MemoryStore};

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

fn counter_of_another_thread() -> metrics_0_25::Counter {
    std::thread::scope(|scope| scope.spawn(|| metrics_0_25::counter!("new_total")).join().unwrap())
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
    metrics::counter!("old_total").increment(3);
    metrics_0_25::describe_gauge!("stock", "Items in stock.");
    metrics_0_25::gauge!("stock").set(7);
    let held = r#"tower_lock_held{lock="default"} 0"#;
    assert_exported(
        service,
        &["new_total 2", "old_total 3", "# HELP stock Items in stock.", "stock 7", held],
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
fn install_succeeds_if_a_metrics_0_25_recorder_exists() {
    if !is_alone() {
        return;
    }
    metrics_0_25::set_global_recorder(metrics_0_25::NoopRecorder).unwrap();
    install().unwrap();
}

#[test]
fn install_fails_if_a_metrics_0_24_recorder_exists_and_sets_no_0_25_recorder() {
    if !is_alone() {
        return;
    }
    PrometheusBuilder::new().install_recorder().unwrap();
    let error = install().unwrap_err().to_string();
    assert!(error.contains("installed already") && error.contains("with_buckets"), "{error}");
    let _locker = locker();
    metrics_0_25::set_global_recorder(metrics_0_25::NoopRecorder).unwrap();
}
