//! A handler that keeps its lock after its response, against double clicks.

use http::header::RETRY_AFTER;
use http::{Request, StatusCode};
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{locker, quick};
use test_support::eventually::{ms, secs};
use test_support::running::{Running, ends};
use test_support::service::{TestBody, by_path, done, post, send};
use tokio::time::{Instant, sleep};
use tower::{Layer, service_fn};
use tower_redis_lock::telemetry::names::HANDOVERS;
use tower_redis_lock::{HeldLock, LockLayer};

#[tokio::test(start_paused = true)]
async fn request_during_a_cooldown_gets_409_with_the_remaining_time_in_retry_after() {
    // `hold_at_least` is longer than the first TTL, and shorter than the second.
    for ttl in [secs(2), secs(30)] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        let handler = service_fn(async |request: Request<TestBody>| {
            sleep(ms(100)).await;
            request.extensions().get::<HeldLock>().unwrap().hold_at_least(secs(10));
            done()
        });
        let instances = [(); 2].map(|()| {
            LockLayer::new(locker(store.clone(), quick().ttl(ttl).max_wait(secs(1))), by_path).layer(handler)
        });
        let start = Instant::now();
        let clicks = (0..20).map(|number| {
            let service = instances[number % 2].clone();
            Running::start(async move { send(&service, post("/k")).await })
        });
        let answers = ends(clicks.collect()).await;
        let (done, refused): (Vec<_>, Vec<_>) =
            answers.iter().partition(|answer| answer.status == StatusCode::OK);
        assert_eq!((done.len(), refused.len()), (1, 19));
        let left = 10 - start.elapsed().as_secs();
        for answer in refused {
            let seconds: u64 = answer.headers[RETRY_AFTER].to_str().unwrap().parse().unwrap();
            assert_eq!(answer.status, StatusCode::CONFLICT);
            assert!(seconds.abs_diff(left) <= 1, "{seconds} s of {left} s, with a ttl of {ttl:?}");
        }
        assert_eq!(recorded.sum(HANDOVERS, &[]), 0.0);
        sleep(secs(10)).await;
        assert_eq!(send(&instances[1], post("/k")).await.status, StatusCode::OK);
    }
}
