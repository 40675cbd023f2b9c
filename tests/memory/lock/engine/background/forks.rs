//! Processes that are forked from one that has made tokens, or has built a locker.
//!
//! Each test runs in a process of its own: a fork could inherit a mutex that another test holds.

use fork::{Fork, fork, waitpid};
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::process::output_of_this_test;
use tokio::runtime::Builder;
use tower_redis_lock::store::OwnerToken;
use tower_redis_lock::{KeeperMode, Locker, MemoryStore};

fn in_a_fork(work: impl FnOnce() -> String) {
    match fork().unwrap() {
        Fork::Parent(child) => assert_eq!(waitpid(child).unwrap(), 0),
        Fork::Child => {
            std::io::Write::write_all(&mut std::io::stdout(), format!("\n{}\n", work()).as_bytes()).unwrap();
            std::process::exit(0);
        }
    }
}

/// The tests enable the feature `fast-rng` of `uuid`, as an application can.
#[test]
fn forked_processes_generate_different_lock_tokens() {
    let Some(output) = output_of_this_test() else {
        let _seeds_a_generator = (OwnerToken::random(), uuid::Uuid::new_v4());
        return (0..3).for_each(|_| in_a_fork(|| format!("token {}", OwnerToken::random().as_str())));
    };
    let tokens: std::collections::HashSet<_> =
        output.lines().filter(|line| line.starts_with("token ")).collect();
    assert_eq!(tokens.len(), 3, "{output}");
}

#[test]
fn using_a_locker_built_before_a_fork_logs_an_error() {
    let Some(output) = output_of_this_test() else {
        let locker = Locker::new(MemoryStore::new(), "p:").unwrap();
        // The background thread has to be asleep, as in a daemon that forks at its start.
        std::thread::sleep(std::time::Duration::from_millis(500));
        return in_a_fork(|| {
            let (logged, runtime) =
                (Logged::start(), Builder::new_current_thread().enable_all().build().unwrap());
            runtime.block_on(locker.with_lock(&key("k"), |_| async {})).unwrap();
            logged.text()
        });
    };
    assert!(output.contains("ERROR") && output.contains("built before the process forked"), "{output}");
}

#[test]
fn locker_whose_background_task_runs_in_the_parent_logs_the_fork() {
    let Some(output) = output_of_this_test() else {
        let locker = Locker::builder(MemoryStore::new(), "p:").keeper(KeeperMode::Task).build().unwrap();
        let lock_on_new_runtime = || {
            let (logged, runtime) =
                (Logged::start(), Builder::new_current_thread().enable_all().build().unwrap());
            runtime.block_on(locker.with_lock(&key("k"), |_| async {})).unwrap();
            (logged.text(), runtime)
        };
        // Without a running task, the child starts its own.
        drop(lock_on_new_runtime());
        in_a_fork(|| {
            format!("ended: {}", lock_on_new_runtime().0.contains("built before the process forked"))
        });
        let _runtime = lock_on_new_runtime();
        return in_a_fork(|| {
            format!("running: {}", lock_on_new_runtime().0.contains("built before the process forked"))
        });
    };
    assert!(output.contains("ended: false") && output.contains("running: true"), "{output}");
}
