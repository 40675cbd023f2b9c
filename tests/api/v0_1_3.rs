//! What version 0.1.3 added: scheduled jobs, `serve_until`, and their metrics.

mod schedules {
    use crate::*;

    const _: fn(Duration) -> Result<Schedule, ConfigError> = Schedule::every;
    fn from_fn(next_after: impl Fn(SystemTime) -> Option<SystemTime> + Send + Sync + 'static) -> Schedule {
        Schedule::from_fn(next_after)
    }
    const _: fn(Schedule, Duration) -> Schedule = Schedule::offset;
    const _: fn(Schedule, Duration) -> Schedule = Schedule::start_within;
    implements!(Schedule: Clone + Debug + Send + Sync + Unpin);

    const _: fn(&Run) -> SystemTime = Run::due;
    const _: fn(&Run) -> &HeldLock = Run::held;
    const _: fn(&Run) -> bool = Run::is_shutting_down;
    async fn shutting_down(this: &Run) {
        send(this.shutting_down()).await
    }
    implements!(Run: Clone + Debug + Send + Sync + Unpin);

    /// The future does not borrow the locker, and the work may borrow.
    fn run_on_schedule<W, F, E>(
        this: &Locker,
        name: &'static str,
        schedule: Schedule,
        work: W,
    ) -> impl Future<Output = ()> + Send + use<W, F, E>
    where
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        this.run_on_schedule::<W, F, E>(name, schedule, work)
    }
    fn can_be_spawned(this: &Locker, names: &[&'static str]) -> impl Future + Send + 'static + use<> {
        // The name is a `&&str`, which a generic parameter would not coerce.
        this.run_on_schedule(&names[0], any(), |_| async { Ok::<(), String>(()) })
    }
}

mod serving {
    use crate::*;

    async fn serve_until<S: IntoFuture<Output = Result<(), E>>, E>(
        this: &Locker,
        signal: impl Future,
        limit: Duration,
        server: impl FnOnce(StopSignal) -> S,
    ) -> Result<ShutdownReport, E> {
        this.serve_until::<S, E>(signal, limit, server).await
    }
    async fn is_send(this: &Locker) {
        let server = |stop: StopSignal| async { Ok::<(), u8>(stop.await) };
        let _ = send(this.serve_until(async {}, any(), server)).await;
    }
    implements!(StopSignal: Future<Output = ()> + Debug + Send + Sync + Unpin + 'static);
}

mod values {
    use crate::*;

    implements!(Rejection: From<StoreError>);

    const _: () = assert!(matches!(names::JOB_RUNS.as_bytes(), b"tower_lock_job_runs_total"));
    const _: () = assert!(matches!(names::JOB_MISSED_TICKS.as_bytes(), b"tower_lock_job_missed_ticks_total"));
    const _: () = assert!(matches!(
        names::JOB_LAST_SUCCESS.as_bytes(),
        b"tower_lock_job_last_success_timestamp_seconds"
    ));
    const _: () =
        assert!(matches!(names::JOB_DEADLINE.as_bytes(), b"tower_lock_job_deadline_timestamp_seconds"));
    const _: () = assert!(matches!(names::JOB_PERIOD.as_bytes(), b"tower_lock_job_period_seconds"));
    const _: () =
        assert!(matches!(names::STORE_DELAYED.as_bytes(), b"tower_lock_store_delayed_acquisitions_total"));
}
