use crate::*;

mod key_display {
    use crate::*;

    const _: telemetry::KeyDisplay = telemetry::KeyDisplay::Hashed;
    const _: telemetry::KeyDisplay = telemetry::KeyDisplay::Plain;
    implements!(telemetry::KeyDisplay: Plain + Clone + Copy + Debug + Default + PartialEq + Eq);
}

const _: &[f64] = names::ACQUIRE_BUCKETS;
const _: () = assert!(matches!(names::ACQUIRE_DURATION.as_bytes(), b"tower_lock_acquire_duration_seconds"));
const _: () = assert!(matches!(names::ACQUIRE_TIMEOUT.as_bytes(), b"tower_lock_acquire_timeout_seconds"));
const _: () = assert!(matches!(names::ACQUISITIONS.as_bytes(), b"tower_lock_acquisitions_total"));
const _: [(&str, &[f64]); 5] = names::BUCKETS;
const _: () = assert!(matches!(names::BUILD_INFO.as_bytes(), b"tower_lock_build_info"));
const _: () = assert!(matches!(names::BYPASSED.as_bytes(), b"tower_lock_bypassed_total"));
const _: () = assert!(matches!(names::CALLS.as_bytes(), b"tower_lock_calls_total"));
const _: () = assert!(matches!(names::CLEANUPS.as_bytes(), b"tower_lock_cleanups_total"));
const _: () = assert!(matches!(names::CONTENTION.as_bytes(), b"tower_lock_contention_total"));
const _: () = assert!(matches!(names::FORCED_RELEASES.as_bytes(), b"tower_lock_forced_releases_total"));
const _: () = assert!(matches!(names::HANDLERS_ABORTED.as_bytes(), b"tower_lock_handlers_aborted_total"));
const _: () = assert!(matches!(names::HANDLERS_DETACHED.as_bytes(), b"tower_lock_handlers_detached_total"));
const _: () = assert!(matches!(names::HANDOVERS.as_bytes(), b"tower_lock_handovers_total"));
const _: () = assert!(matches!(names::HELD.as_bytes(), b"tower_lock_held"));
const _: &[f64] = names::HOLD_BUCKETS;
const _: () = assert!(matches!(names::HOLD_DURATION.as_bytes(), b"tower_lock_hold_duration_seconds"));
const _: () =
    assert!(matches!(names::KEYS_WITHOUT_EXPIRY.as_bytes(), b"tower_lock_keys_without_expiry_total"));
const _: () = assert!(matches!(names::LEASE_TTL.as_bytes(), b"tower_lock_lease_ttl_seconds"));
const _: () = assert!(matches!(names::LOST.as_bytes(), b"tower_lock_lost_total"));
const _: &[f64] = names::MARGIN_BUCKETS;
const _: () = assert!(matches!(names::OLDEST_HOLD.as_bytes(), b"tower_lock_oldest_hold_seconds"));
const _: &[f64] = names::QUEUE_BUCKETS;
const _: () = assert!(matches!(names::QUEUE_DEPTH.as_bytes(), b"tower_lock_queue_depth"));
const _: () = assert!(matches!(names::REJECTIONS.as_bytes(), b"tower_lock_rejections_total"));
const _: () = assert!(matches!(names::RELEASES.as_bytes(), b"tower_lock_releases_total"));
const _: () = assert!(matches!(names::RENEWALS.as_bytes(), b"tower_lock_renewals_total"));
const _: () = assert!(matches!(names::RENEWAL_MARGIN.as_bytes(), b"tower_lock_renewal_margin_ratio"));
const _: &[f64] = names::STORE_BUCKETS;
const _: () = assert!(matches!(names::STORE_ERRORS.as_bytes(), b"tower_lock_store_errors_total"));
const _: () = assert!(matches!(
    names::STORE_OPERATION_DURATION.as_bytes(),
    b"tower_lock_store_operation_duration_seconds"
));
const _: () = assert!(matches!(names::STORE_RECONNECTS.as_bytes(), b"tower_lock_store_reconnects_total"));
const _: () = assert!(matches!(names::STORE_UP.as_bytes(), b"tower_lock_store_up"));
const _: () = assert!(matches!(names::WAITING.as_bytes(), b"tower_lock_waiting"));
const _: () = assert!(matches!(names::WAKEUPS.as_bytes(), b"tower_lock_wakeups_total"));
const _: () = assert!(matches!(names::WATCH_UP.as_bytes(), b"tower_lock_watch_up"));

#[cfg(feature = "prometheus")]
mod metrics_service {
    use crate::*;

    const _: fn(PrometheusHandle) -> prometheus::MetricsService = prometheus::MetricsService::new;
    fn is_service<B>(
        value: prometheus::MetricsService,
    ) -> impl Service<
        Request<B>,
        Response = Response<Full<Bytes>>,
        Error = Infallible,
        Future = Ready<Result<Response<Full<Bytes>>, Infallible>>,
    > {
        value
    }
    implements!(prometheus::MetricsService: Plain + Clone + Debug);
}

#[cfg(feature = "prometheus")]
async fn upkeep(handle: PrometheusHandle) {
    send(prometheus::upkeep(handle)).await
}
#[cfg(feature = "prometheus")]
const _: fn(PrometheusBuilder) -> Result<PrometheusBuilder, BuildError> = prometheus::with_buckets;
