//! `with_locks`: the order of the locks, the common time limit, and failures of single locks.

use test_support::doubles::key;
use test_support::environment::load_factor;
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::lockers::redis_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::LockSettings;

/// `LOAD_FACTOR=20` takes 100 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn acquire_all_of_16_keys_is_not_starved_by_single_key_clients() {
    let redis = RedisServer::start().await;
    let settings = || LockSettings::builder().command_timeout(secs(5));
    let instances = [(); 2].map(|()| redis_locker(&redis.url(), "", settings()));
    let random_key = || key(&fastrand::usize(..40).to_string());
    let clients = (0..60).map(|number: usize| {
        let instance = instances[number % 2].clone();
        Running::start(async move {
            loop {
                let _ = instance.with_lock(&random_key(), |_held| sleep(ms(5))).await;
            }
        })
    });
    let _clients: Vec<_> = clients.collect();
    // A batch that tried to acquire all its keys concurrently would be refused even after this
    // time.
    let patient = instances[0].with_settings(settings().max_wait(secs(30)).build().unwrap());
    for _ in 0..25 * load_factor() {
        sleep(ms(200)).await;
        let batch: Vec<_> = (0..16).map(|_| random_key()).collect();
        patient.keep_all(&batch).await.unwrap().release().await.unwrap();
    }
}
