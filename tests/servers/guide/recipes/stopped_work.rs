//! "Cancellation and timeouts" in `guide/guarantees.md`: what continues after a stop, and the remedies.
//!
//! Each test runs with and without its remedy. `examples/shop` tests the remedies for a database.

use std::future::pending;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::lockers::{redis_locker, tolerant, tolerant_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tower_redis_lock::{HeldLock, Leadership, LockError, Locker, LostReason, Run, Schedule};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Remedy {
    Used,
    NotUsed,
}

/// Counts the threads or tasks that do the work, on all instances.
#[derive(Default)]
struct Workers {
    started: AtomicUsize,
    running: AtomicUsize,
    have_overlapped: AtomicBool,
    /// Lets the threads end, because the runtime waits for them.
    are_dismissed: AtomicBool,
}

/// Counts as running until it is dropped.
struct Worker(Arc<Workers>);

impl Workers {
    fn start(self: &Arc<Self>) -> Worker {
        self.have_overlapped.fetch_or(self.running.fetch_add(1, SeqCst) > 0, SeqCst);
        self.started.fetch_add(1, SeqCst);
        Worker(Arc::clone(self))
    }

    async fn until_started(&self, workers: usize) {
        eventually("a worker", secs(60), async || self.started.load(SeqCst) >= workers).await;
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, SeqCst);
    }
}

/// Blocks a thread for 20 steps of 3 s. With the remedy, it keeps the lock, and checks it between steps.
async fn blocking_work(held: HeldLock, workers: Arc<Workers>, remedy: Remedy) -> std::io::Result<()> {
    let kept = (remedy == Remedy::Used).then_some(held);
    let work = move || {
        let _worker = workers.start();
        for _ in 0..20 {
            if workers.are_dismissed.load(SeqCst) || kept.as_ref().is_some_and(|kept| !kept.is_held()) {
                return Err(std::io::Error::other("stopped"));
            }
            std::thread::sleep(secs(3));
        }
        Ok(())
    };
    spawn_blocking(work).await?
}

#[tokio::test]
async fn thread_of_a_scheduled_run_overlaps_with_its_retry_after_a_shutdown_timeout_unless_it_keeps_the_lock()
{
    for remedy in [Remedy::NotUsed, Remedy::Used] {
        let (redis, workers) = (RedisServer::start().await, Arc::<Workers>::default());
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let instance = || {
            let (locker, workers) = (tolerant_locker(&redis.url(), "shop:"), Arc::clone(&workers));
            let due_now = Schedule::every(secs(86_400)).unwrap().offset(secs(now % 86_400));
            let work = move |run: Run| blocking_work(run.held().clone(), Arc::clone(&workers), remedy);
            (Running::start(locker.run_on_schedule("bills", due_now, work)), locker)
        };
        let (_job, old) = instance();
        workers.until_started(1).await;
        let _new = instance();
        old.drain(ms(10)).await;
        workers.until_started(2).await;
        workers.are_dismissed.store(true, SeqCst);
        assert_eq!(workers.have_overlapped.load(SeqCst), remedy == Remedy::NotUsed, "{remedy:?}");
    }
}

fn start_once<F>(locker: Locker, work: impl Fn(HeldLock) -> F + Send + Sync + 'static) -> Running<()>
where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    Running::start(async move { drop(locker.run_once(&key("k"), secs(600), &work).await) })
}

#[tokio::test]
async fn thread_of_run_once_overlaps_with_the_next_instance_after_max_hold_unless_it_keeps_and_checks_the_lock()
 {
    for remedy in [Remedy::NotUsed, Remedy::Used] {
        let (redis, workers) = (RedisServer::start().await, Arc::<Workers>::default());
        let _instances = [(); 2].map(|()| {
            let (locker, workers) =
                (redis_locker(&redis.url(), "", tolerant().max_hold(secs(1))), workers.clone());
            start_once(locker, move |held| blocking_work(held, Arc::clone(&workers), remedy))
        });
        workers.until_started(2).await;
        workers.are_dismissed.store(true, SeqCst);
        assert_eq!(workers.have_overlapped.load(SeqCst), remedy == Remedy::NotUsed, "{remedy:?}");
    }
}

#[tokio::test]
async fn kept_lock_expires_within_one_ttl_after_max_hold() {
    let redis = RedisServer::start().await;
    let locker = redis_locker(&redis.url(), "", ttl_and_wait(secs(9), secs(1)).max_hold(secs(1)));
    let mut kept = None;
    let work = |held: HeldLock| {
        kept = Some(held);
        pending::<()>()
    };
    assert!(matches!(
        locker.with_lock_scoped(&key("k"), work).await,
        Err(LockError::Lost(LostReason::MaxHold))
    ));
    assert!(kept.is_some() && redis.get("k").await.is_some());
    sleep(secs(9)).await;
    assert_eq!(redis.get("k").await, None);
}

/// The write is slow because it waits for the runtime's only blocking thread.
#[test]
fn stopped_file_write_erases_the_next_holders_write_unless_it_goes_to_a_temporary_file() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
    let runtime = runtime.unwrap();
    for (remedy, expected) in [(Remedy::NotUsed, "first"), (Remedy::Used, "second")] {
        let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(uuid::Uuid::new_v4().to_string());
        std::fs::create_dir_all(&folder).unwrap();
        let (file, temporary) = (folder.join("order"), folder.join("order.first"));
        runtime.block_on(async {
            let mut redis = RedisServer::start().await;
            let [first, second] = [(); 2].map(|()| tolerant_locker(&redis.url(), ""));
            let (let_disk_answer, disk) = mpsc::channel::<()>();
            let ((begin, begun), key) = (oneshot::channel(), key("k"));
            let write = async |_held| {
                spawn_blocking(move || disk.recv());
                begin.send(()).unwrap();
                if remedy == Remedy::NotUsed {
                    return tokio::fs::write(&file, "first").await;
                }
                tokio::fs::write(&temporary, "first").await?;
                tokio::fs::rename(&temporary, &file).await
            };
            let restart = async {
                begun.await.unwrap();
                redis.restart().await;
            };
            let (stopped, ()) = tokio::join!(first.with_lock_scoped(&key, write), restart);
            assert!(matches!(stopped, Err(LockError::Lost(_))));
            second.with_lock_scoped(&key, async |_| std::fs::write(&file, "second")).await.unwrap().unwrap();
            drop(let_disk_answer);
            // The read waits for the same thread, behind the write.
            assert_eq!(tokio::fs::read_to_string(&file).await.unwrap(), expected);
            assert_eq!(temporary.exists(), remedy == Remedy::Used, "a stopped run leaves its file behind");
        });
        std::fs::remove_dir_all(folder).unwrap();
    }
}

#[tokio::test]
async fn leaders_spawned_task_survives_each_redis_restart_unless_it_is_in_a_join_set() {
    for (remedy, expected) in [(Remedy::NotUsed, 3), (Remedy::Used, 1)] {
        let (mut redis, workers) = (RedisServer::start().await, Arc::<Workers>::default());
        let (locker, shared) = (tolerant_locker(&redis.url(), ""), Arc::clone(&workers));
        let lead = move |leader: Leadership| {
            let workers = Arc::clone(&shared);
            async move {
                let worker = async move {
                    let _worker = workers.start();
                    pending::<()>().await;
                };
                if remedy == Remedy::NotUsed {
                    return tokio::spawn(worker).await.map(|()| leader.stand_by());
                }
                let mut tasks = JoinSet::new();
                tasks.spawn(worker);
                tasks.join_all().await;
                Ok(leader.stand_by())
            }
        };
        let _leader = Running::start(locker.run_as_leader(&key("k"), lead));
        for term in 1..=2 {
            workers.until_started(term).await;
            redis.restart().await;
        }
        workers.until_started(3).await;
        assert_eq!(workers.running.load(SeqCst), expected, "{remedy:?}");
    }
}

/// Starts a shell script under a lock with `max_hold`. Returns whether its `cat` still answers afterwards.
async fn echoes_after_max_hold(script: &str, remedy: Remedy) -> bool {
    let redis = RedisServer::start().await;
    let locker = redis_locker(&redis.url(), "", tolerant().max_hold(secs(3)));
    let mut pipes = None;
    let work = async |_held| {
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(remedy == Remedy::Used).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut input = child.stdin.take().unwrap();
        input.write_all(b"started\n").await.unwrap();
        output.next_line().await.unwrap().unwrap();
        pipes = Some((input, output));
        child.wait().await
    };
    assert!(matches!(
        locker.with_lock_scoped(&key("k"), work).await,
        Err(LockError::Lost(LostReason::MaxHold))
    ));
    // Dropping `input` ends a `cat` that has survived.
    let (mut input, mut output) = pipes.unwrap();
    let _closed = input.write_all(b"still running\n").await;
    within("an answer or the end of the output", secs(60), output.next_line()).await.unwrap().is_some()
}

#[tokio::test]
async fn kill_on_drop_stops_a_child_process_at_max_hold_but_not_the_children_of_that_process() {
    assert!(echoes_after_max_hold("exec cat", Remedy::NotUsed).await);
    assert!(!echoes_after_max_hold("exec cat", Remedy::Used).await);
    assert!(echoes_after_max_hold("cat | cat", Remedy::Used).await);
}
