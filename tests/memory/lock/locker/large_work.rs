//! No public function multiplies the size of its caller's future. Each test runs on a worker with
//! tokio's default stack, whose overflow aborts the process.

use std::future::{pending, ready};
use std::hint::black_box;
use std::io;

use futures_util::FutureExt;
use test_support::doubles::UnlessBusy;
use test_support::doubles::{key, locker};
use test_support::eventually::{secs, within};
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::yield_now;
use tower_redis_lock::{LockSettings, Locker, MemoryStore, OnLost, Schedule};

const SIZE: usize = 64 * 1024;

/// Keeps `SIZE` bytes while it awaits `inner`.
async fn large_around<F: Future>(inner: impl FnOnce() -> F) -> F::Output {
    let mut buffer = [0_u8; SIZE];
    black_box(&mut buffer);
    yield_now().await;
    let output = inner().await;
    black_box(&buffer);
    output
}

fn large<T>(value: T) -> impl Future<Output = io::Result<T>> {
    large_around(|| ready(Ok(value)))
}

/// Spawns the call with both values of `on_lost`. Its future must not contain the work twice.
async fn check<F: Future<Output = bool> + Send + 'static>(call: impl Fn(Locker) -> F) {
    assert!(size_of::<F>() < 2 * SIZE, "the future has {} bytes", size_of::<F>());
    for on_lost in [OnLost::Abort, OnLost::Notify] {
        let locker = locker(MemoryStore::new(), LockSettings::builder().on_lost(on_lost));
        assert!(within("the call", secs(60), tokio::spawn(call(locker))).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn methods_that_acquire_a_lock_run_work_of_64_kib() {
    check(async |locker| locker.with_lock(&key("k"), |_| large(())).await.is_ok()).await;
    check(async |locker| {
        locker.no_wait().with_lock(&key("k"), |_| large(())).await.unless_busy().unwrap().is_some()
    })
    .await;
    check(async |locker| locker.run_once(&key("k"), secs(60), |_| large(())).await.unwrap().unwrap()).await;
    check(async |locker| {
        let (sender, mut terms) = unbounded_channel();
        let lead = locker.run_as_leader(&key("k"), move |leader| {
            let sender = sender.clone();
            large_around(move || ready(sender.send(()).map(|()| leader.stand_by())))
        });
        tokio::select! { () = lead => false, term = terms.recv() => term.is_some() }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guards_run_work_of_64_kib() {
    check(async |locker| {
        locker.acquire_unsupervised(&key("k")).await.unwrap().held().run(large(())).await.is_ok()
    })
    .await;
    check(async |locker| locker.with_locks(&[key("k")], |_| large(())).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_flight_runs_a_lookup_and_a_fill_of_64_kib() {
    check(async |locker| locker.single_flight(&key("k"), || large(None), |_| large(7)).await.is_ok()).await;
    check(async |locker| locker.single_flight_scoped(&key("k"), || large(None), |_| large(7)).await.is_ok())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_until_runs_a_server_and_a_signal_of_64_kib() {
    check(async |locker| {
        locker.serve_until(large_around(pending::<()>), secs(60), |_| large(())).await.is_ok()
    })
    .await;
}

async fn nested(locker: &Locker) -> io::Result<()> {
    let [a, b, c, d] = ["a", "b", "c", "d"].map(key);
    let fill =
        || locker.single_flight_scoped(&d, || large(None), async |held| held.run(large(())).await.unwrap());
    let once = || locker.run_once_scoped(&c, secs(0), |_| large_around(fill).map(Result::unwrap));
    let no_wait = locker.no_wait();
    let tried = || no_wait.with_lock_scoped(&b, |_| large_around(once));
    locker.with_lock_scoped(&a, |_| large_around(tried)).await.unwrap().unwrap().unwrap().map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_job_runs_nested_locks_with_64_kib_at_each_level() {
    check(async |locker| {
        let (sender, mut results) = unbounded_channel();
        let work = |_| large_around(|| async { sender.send(nested(&locker).await.is_ok()) });
        tokio::select! {
            () = locker.run_on_schedule("job", Schedule::every(secs(10)).unwrap(), work) => false,
            result = results.recv() => result.unwrap(),
        }
    })
    .await;
}
