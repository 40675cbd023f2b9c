//! Leader election, the startup check and their metrics in version 0.1.0.

mod locker {
    use crate::*;

    async fn run_as_leader<F: Future>(
        this: &Locker,
        key: &LockKey,
        work: impl FnMut(Leadership) -> F,
    ) -> Option<F::Output> {
        this.run_as_leader::<F>(key, work).await
    }
    async fn single_flight<T, E, L, F>(
        this: &Locker,
        key: &LockKey,
        look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<T, E>>,
    {
        this.single_flight::<T, E, L, F>(key, look_up, fill).await
    }
    async fn are_send(this: &Locker, key: &LockKey) {
        send(this.run_as_leader(key, |_| async {})).await;
        let _ = send(this.single_flight(key, || async { Ok(None) }, |_| async { Ok::<u8, u8>(0) })).await;
    }
    async fn check_without_fencing(this: &Locker) -> Result<(), StoreError> {
        send(this.check_without_fencing()).await
    }
}

mod leadership {
    use crate::*;

    const _: fn(&Leadership) -> &HeldLock = Leadership::held;
    const _: fn(&Leadership) -> bool = Leadership::is_shutting_down;
    async fn shutting_down(this: &Leadership) {
        send(this.shutting_down()).await
    }
    implements!(Leadership: Send + Sync + Unpin + Clone + Debug);
}

mod check {
    use crate::*;

    const fn new(prefix: &[u8]) -> custom::Check<'_> {
        custom::Check::new(prefix)
    }
    fn fields(this: custom::Check<'_>) -> (&[u8], Duration, bool) {
        (this.prefix, this.command_timeout, this.needs_fencing)
    }
    async fn check_with<S: LockStore>(store: &S, check: custom::Check<'_>) -> Result<(), StoreError> {
        send(store.check_with(check)).await
    }
    implements!(custom::Check<'static>: Plain + Clone + Copy + Debug);
}

mod diagnosis {
    use tower_redis_lock::store::{Diagnosis, Finding};

    use crate::*;

    async fn diagnose(this: &RedisStore, prefix: &str) -> Diagnosis {
        send(this.diagnose(prefix)).await
    }
    const _: fn(&Diagnosis) -> Option<&StoreError> = Diagnosis::error;
    const _: fn(&Diagnosis) -> &[Finding] = Diagnosis::findings;
    implements!(Diagnosis: Send + Sync + Unpin + Clone + Debug + Display);
    const _: fn(&Finding) -> &str = Finding::topic;
    const _: fn(&Finding) -> &str = Finding::state;
    const _: fn(&Finding) -> Option<&str> = Finding::advice;
    implements!(Finding: Plain + Clone + Debug);
}

mod paths {
    use crate::*;

    const _: fn(tower_redis_lock::StoreError) -> store::StoreError = |error| error;
    const _: fn(tower_redis_lock::StoreErrorKind) -> store::StoreErrorKind = |kind| kind;
    const _: fn(&tower_redis_lock::redis::Client) -> RedisStore = RedisStore::from_client;
}

mod metrics {
    use crate::*;

    const _: () = assert!(matches!(names::LEADER.as_bytes(), b"tower_lock_leader"));
    const _: fn(&str) -> Vec<&'static str> = names::label_names;
    #[cfg(feature = "prometheus")]
    const _: fn() -> Result<prometheus::MetricsService, ConfigError> = prometheus::install;
    #[cfg(feature = "prometheus")]
    const _: fn(PrometheusBuilder) -> Result<prometheus::MetricsService, ConfigError> =
        prometheus::install_with;
}
