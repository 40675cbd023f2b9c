//! Two servers and two lockers, as the documentation of `Locker::serve_until` describes them.

use axum::{Router, routing::post};
use futures_util::FutureExt;
use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::http::{HttpClient, Version};
use test_support::running::Running;
use tokio::net::{TcpListener, TcpStream};
use tower_redis_lock::{LockLayer, Locker, MemoryStore, StopSignal};

use super::{End, Work};

#[tokio::test]
async fn serve_until_stops_two_servers_gracefully_and_drains_only_its_own_locker() {
    let store = MemoryStore::new();
    let [locker, separate] = [(); 2].map(|()| Locker::new(store.clone(), "shop:").unwrap());
    let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (public, admin) = (bind().await, bind().await);
    let addresses = [&public, &admin].map(|listener| listener.local_addr().unwrap());
    let app = |name| -> Router {
        let locks = LockLayer::new(locker.with_name(name), key(name));
        Router::new().route("/", post(async || Work::run().await.unwrap()).route_layer(locks))
    };
    let servers = |stop: StopSignal| async {
        let stop = stop.shared();
        let public = axum::serve(public, app("public")).with_graceful_shutdown(stop.clone());
        let admin = axum::serve(admin, app("admin")).with_graceful_shutdown(stop);
        tokio::try_join!(public.into_future(), admin.into_future()).map(drop)
    };
    let clients = async {
        let requests = addresses.map(|address| {
            Running::start(async move { HttpClient::new(address, Version::H1).post("/").await })
        });
        for address in addresses {
            eventually("a closed port", secs(60), async || TcpStream::connect(address).await.is_err()).await;
        }
        Work::end(End::Success);
        Work::end(End::Success);
        for request in requests {
            assert_eq!(request.end().await.status, 200);
        }
    };
    let (report, ()) = tokio::join!(locker.serve_until(Work::until_started(2), secs(300), servers), clients);
    assert_eq!(report.unwrap().stopped(), 0);
    assert!(locker.with_name("clone").acquire_unsupervised(&key("k")).await.is_err());
    assert!(separate.acquire_unsupervised(&key("k")).await.is_ok());
}
