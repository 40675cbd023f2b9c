//! What version 0.1.1 added to lockers, keys, stores and metrics.

mod locker {
    use crate::*;

    async fn try_with_lock<F: Future>(
        this: &Locker,
        key: &LockKey,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<Option<F::Output>, LockError> {
        this.try_with_lock::<F>(key, work).await
    }
    async fn single_flight_to_end<T: Send + 'static, E: Send + 'static, L, F>(
        this: &Locker,
        key: &LockKey,
        limit: Duration,
        look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        this.single_flight_to_end::<T, E, L, F>(key, limit, look_up, fill).await
    }
    async fn are_send(this: &Locker, key: &LockKey) {
        let _ = send(this.try_with_lock(key, |_| async {})).await;
        let fill = |_| async { Ok::<u8, u8>(0) };
        let _ = send(this.single_flight_to_end(key, any(), || async { Ok(None) }, fill)).await;
    }
    const _: fn(&Locker, &LockKey) -> bool = Locker::is_leader;
    async fn leadership_changed(this: &Locker, key: &LockKey, was_leader: bool) -> bool {
        send(this.leadership_changed(key, was_leader)).await
    }
    async fn drain(this: &Locker, limit: Duration) -> ShutdownReport {
        send(this.drain(limit)).await
    }
    const _: fn(&ShutdownReport) -> usize = ShutdownReport::stopped;
}

mod values {
    use crate::*;

    const _: fn(&AcquireError) -> bool = AcquireError::is_busy;
    const _: fn(&LockError) -> bool = LockError::is_busy;
    const _: LostReason = LostReason::Drained;
    const _: () = assert!(matches!(LostReason::Drained.as_str().as_bytes(), b"drained"));
    fn exact(bytes: impl AsRef<[u8]>) -> Result<LockKey, KeyError> {
        LockKey::exact(bytes)
    }
}

mod stores {
    use crate::*;

    const _: custom::Release = custom::Release::PassedOn;
    fn has_queue<S: LockStore>(store: &S) -> bool {
        store.has_queue()
    }
    async fn scan(this: &RedisStore, prefix: &str) -> Result<Vec<LockKey>, StoreError> {
        send(this.scan(prefix)).await
    }
}

#[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
mod certificates {
    use tower_redis_lock::store::Certificates;

    use crate::*;

    fn ca_certificates(this: Certificates, pem: impl Into<Vec<u8>>) -> Certificates {
        Certificates::ca_certificates(this, pem)
    }
    fn client_certificate(
        this: Certificates,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Certificates {
        Certificates::client_certificate(this, certificate, key)
    }
    implements!(Certificates: Plain + Clone + Debug + Default);

    fn reload_certificates(
        this: RedisStoreBuilder,
        read: impl Fn() -> Result<Certificates, BoxError> + Send + Sync + 'static,
    ) -> RedisStoreBuilder {
        RedisStoreBuilder::reload_certificates(this, read)
    }
    /// These needed `tls-rustls` before.
    fn with_either_feature(this: RedisStoreBuilder, pem: impl Into<Vec<u8>> + Copy) -> RedisStoreBuilder {
        this.ca_certificates(pem).client_certificate(pem, pem)
    }
}

/// The macro needs no feature and takes any version of the exporter, so it may use only this much of one.
mod with_buckets {
    mod metrics_exporter_prometheus {
        pub(super) struct PrometheusBuilder;
        pub(super) struct BuildError;
        pub(super) enum Matcher {
            Full(String),
        }

        impl PrometheusBuilder {
            pub(super) fn set_buckets_for_metric(self, _: Matcher, _: &[f64]) -> Result<Self, BuildError> {
                Ok(self)
            }
        }
    }
    use metrics_exporter_prometheus::{BuildError, PrometheusBuilder};

    const _: fn(PrometheusBuilder) -> Result<PrometheusBuilder, BuildError> =
        |builder| tower_redis_lock::with_buckets!(builder);
}

#[cfg(feature = "prometheus")]
mod with_buckets_of_the_exporter {
    use crate::*;

    const _: fn(PrometheusBuilder) -> Result<PrometheusBuilder, BuildError> =
        |builder| with_buckets!(builder);
}
