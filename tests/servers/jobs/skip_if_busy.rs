//! "Try, else skip", and the state of a leader as other tasks see it.

use std::future::pending;
use std::num::NonZeroU8;

use test_support::doubles::UnlessBusy;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{secs, within};
use test_support::guards::Guards;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::{AcquireError, LockError};

#[tokio::test]
async fn no_wait_skips_the_work_if_the_lock_is_held_and_fails_if_redis_is_down() {
    let (mut redis, recorded) = (RedisServer::start().await, Recorded::start());
    let (locker, other) = (tolerant_locker(&redis.url(), "p:"), tolerant_locker(&redis.url(), "p:"));
    for k in [key("k"), key("k").at_most(NonZeroU8::MIN)] {
        let try_inside = async |_| {
            assert!(other.try_guard(&k).await.unwrap_err().is_busy());
            (
                locker.no_wait().with_lock_scoped(&k, async |_| ()).await.unless_busy().unwrap(),
                other.no_wait().with_lock_scoped(&k, async |_| ()).await.unless_busy().unwrap(),
            )
        };
        assert_eq!(
            locker.no_wait().with_lock_scoped(&k, try_inside).await.unless_busy().unwrap(),
            Some((None, None))
        );
        assert_eq!(redis.get("p:k").await, None);
    }
    assert_eq!(recorded.sum("tower_lock_acquisitions_total", &[("outcome", "skipped")]), 4.0);
    assert!(LockError::from(AcquireError::QueueFull).is_busy() && !AcquireError::ShuttingDown.is_busy());

    redis.kill();
    let error = locker.no_wait().with_lock_scoped(&key("k"), async |_| ()).await.unless_busy().unwrap_err();
    assert!(matches!(error, LockError::Acquire(AcquireError::Store(_))) && !error.is_busy(), "{error:?}");
}

#[tokio::test]
async fn leadership_changed_reports_each_gain_and_loss_of_leadership() {
    let redis = RedisServer::start().await;
    let (locker, k) = (tolerant_locker(&redis.url(), "p:"), key("k"));
    let changed = async |was| within("a change", secs(30), locker.leadership_changed(&k, was)).await;
    let guard = locker.acquire_unsupervised(&k).await.unwrap();
    let own = locker.with_name("relay");
    let leader = Running::start(own.run_as_leader(&key("k"), |_| pending::<std::io::Result<_>>()));
    assert!(!locker.is_leader(&k), "an ordinary holder does not lead");

    drop(guard);
    assert!(changed(false).await && locker.is_leader(&k) && !locker.is_leader(&key("other")));
    redis.rival_takes("p:k").await;
    assert!(!changed(true).await);
    let () = redis.command(&["DEL", "p:k"]).await;
    assert!(changed(false).await);
    drop(leader);
    assert!(!changed(true).await && !locker.is_leader(&k));
}
