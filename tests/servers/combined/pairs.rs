//! Two features at a time.
#![cfg(target_os = "linux")] // reads /proc

use test_support::doubles::key;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;

/// Counts in a process of its own, because other tests open files too.
#[test]
fn runtimes_that_have_ended_leave_no_open_files() {
    const NAME: &str = "combined::pairs::runtimes_that_have_ended_leave_no_open_files";
    if std::env::var_os("TEST_ALONE").is_none() {
        let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
        let output = alone.args(["--exact", NAME]).env("TEST_ALONE", "1").output().unwrap();
        return assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let redis = runtime().block_on(RedisServer::start());
    let locker = tolerant_locker(&redis.url(), "p:");
    let files_after = |runtimes| {
        for _ in 0..runtimes {
            runtime().block_on(locker.with_lock(&key("k"), async |_| ())).unwrap();
        }
        std::fs::read_dir("/proc/self/fd").unwrap().count()
    };
    let (before, after) = (files_after(3), files_after(300));
    // A lock that takes long on a busy machine opens a watch.
    assert!(after <= before + 3, "{before} files, then {after}");
}
