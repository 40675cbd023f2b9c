use std::time::Duration;

use metrics_exporter_otel::OpenTelemetryRecorder;
use opentelemetry::{KeyValue, metrics::Meter};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::metrics::{PeriodicReader, SdkMeterProvider, exporter::PushMetricExporter};
use tower_redis_lock::Locker;
use tower_redis_lock::telemetry::names::BUCKETS;

pub fn provider(exporter: impl PushMetricExporter, pod_name: String) -> SdkMeterProvider {
    let instance = KeyValue::new("service.instance.id", pod_name);
    let resource = Resource::builder().with_service_name("shop").with_attribute(instance).build();
    let reader = PeriodicReader::builder(exporter).with_interval(Duration::from_secs(15)).build();
    SdkMeterProvider::builder().with_resource(resource).with_reader(reader).build()
}

pub fn export_to(meter: Meter, locker: &Locker) -> Result<(), Box<dyn std::error::Error>> {
    let bridge = OpenTelemetryRecorder::new(meter);
    for (name, edges) in BUCKETS {
        bridge.set_histogram_bounds(&name.into(), edges.to_vec());
    }
    metrics::set_global_recorder(bridge)?;
    locker.register_metrics();
    Ok(())
}
