//! The row `max_waiters` under "Waiting and retries" in `guide/layers.md`.

use axum::{Router, routing::post};
use futures_util::future::join_all;
use test_support::eventually::{ms, secs};
use test_support::service::{self, send};
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockLayer, LockSettings, lock_key};

use super::{Service, at};

#[tokio::test(start_paused = true)]
async fn of_200_requests_for_one_key_99_get_409_immediately_unless_the_layer_raises_max_waiters() {
    let raised = LockSettings::builder().max_waiters(1000).build().unwrap();
    for (settings, refused) in [(LockSettings::default(), 99), (raised, 0)] {
        let locks = LockLayer::new(Service::starting_at(at(0, 0)).instance(), lock_key!("lot").unwrap());
        let locks = locks.settings(settings).max_wait(secs(15));
        let app = Router::new().route("/", post(async || sleep(ms(20)).await).route_layer(locks));
        let began = Instant::now();
        let request = async |_| (send(&app, service::post("/")).await.status.as_u16(), began.elapsed());
        let mut refusals = join_all((0..200).map(request)).await;
        refusals.retain(|(status, _)| *status != 200);
        assert_eq!(refusals, vec![(409, secs(0)); refused]);
    }
    assert!(LockSettings::builder().max_waiters(1001).build().is_err());
}
