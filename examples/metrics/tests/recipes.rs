//! `tests/dashboards/incidents` also runs the Prometheus recipes under load, with a real Prometheus.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use opentelemetry::metrics::MeterProvider;
use opentelemetry_sdk::metrics::InMemoryMetricExporter;
use opentelemetry_sdk::metrics::data::{AggregatedMetrics, MetricData};
use tower_redis_lock::telemetry::names::{ACQUIRE_BUCKETS, ACQUIRE_DURATION, ACQUISITIONS};
use tower_redis_lock::{LockKey, Locker, MemoryStore};

struct Service {
    process: Child,
    address: String,
}

impl Service {
    fn start(recipe: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_metrics-recipes"));
        command.arg(recipe).env("LISTEN", "127.0.0.1:0").env_remove("REDIS_URL").env_remove("LOCK_PARAMETER");
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Self { process, address: line.replace("listening on http://", "") }
    }

    fn send(&self, request: &str) -> String {
        let (mut stream, mut response) = (TcpStream::connect(&self.address).unwrap(), String::new());
        write!(stream, "{request} HTTP/1.0\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    /// The value of the first series that contains all parts.
    fn value(&self, parts: &[&str]) -> Option<f64> {
        let text = self.send("GET /metrics");
        let line = text.lines().find(|line| parts.iter().all(|part| line.contains(part)))?;
        line.rsplit(' ').next()?.parse().ok()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn each_prometheus_recipe_exports_histogram_buckets_before_the_first_request() {
    for recipe in ["first-metrics", "own-builder", "axum-prometheus", "prometheus-crate"] {
        let service = Service::start(recipe);
        let bucket = |edge| service.value(&[ACQUIRE_DURATION, "lock=\"orders\"", "\"acquired\"", edge]);
        assert_eq!(bucket("le=\"0.0005\""), Some(0.0), "{recipe}");
        assert_eq!(service.value(&["tower_lock_store_up{"]), Some(1.0), "{recipe}");
        assert!(service.send("POST /orders/42/ship").ends_with("shipped\n"));
        assert_eq!(bucket("le=\"+Inf\""), Some(1.0), "{recipe}");
        let own = service.value(&["axum_http_requests_duration_seconds_bucket", "+Inf"]);
        assert_eq!(own, (recipe == "axum-prometheus").then_some(1.0));
    }
}

/// The only test that installs a recorder in this process.
#[tokio::test]
async fn open_telemetry_gets_counters_and_buckets_and_a_second_recorder_is_refused() {
    let exporter = InMemoryMetricExporter::default();
    let provider = metrics_recipes::open_telemetry::provider(exporter.clone(), "shop-1".into());
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    metrics_recipes::open_telemetry::export_to(provider.meter("shop"), &locker).unwrap();

    let error = tower_redis_lock::telemetry::prometheus::install().unwrap_err().to_string();
    assert!(error.starts_with("metrics recorder is installed already") && error.contains("install_with"));

    locker.with_lock(&LockKey::new("42").unwrap(), async |_| ()).await.unwrap();
    provider.force_flush().unwrap();
    let exported = exporter.get_finished_metrics().unwrap().pop().unwrap();
    assert_eq!(exported.resource().get(&"service.name".into()), Some("shop".into()));
    assert_eq!(exported.resource().get(&"service.instance.id".into()), Some("shop-1".into()));
    let metrics: Vec<_> = exported.scope_metrics().flat_map(|scope| scope.metrics()).collect();
    let data = |name| metrics.iter().find(|metric| metric.name() == name).unwrap().data();
    let AggregatedMetrics::U64(MetricData::Sum(sum)) = data(ACQUISITIONS) else { panic!("no counter") };
    assert_eq!((sum.data_points().count(), sum.data_points().map(|point| point.value()).sum()), (6, 1_u64));
    let AggregatedMetrics::F64(MetricData::Histogram(times)) = data(ACQUIRE_DURATION) else {
        panic!("no histogram")
    };
    assert_eq!(times.data_points().next().unwrap().bounds().collect::<Vec<_>>(), ACQUIRE_BUCKETS);
}
