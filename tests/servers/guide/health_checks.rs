//! "Proxies" in `reference/deployment.md`: nginx takes a 503 of the lock for a failed instance.

use axum::Router;
use axum::routing::{get, put};
use futures_util::future::join_all;
use http::Method;
use test_support::http::{HttpClient, Version};
use test_support::lockers::tolerant_locker;
use test_support::nginx::Nginx;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::net::TcpListener;
use tower_redis_lock::{LockLayer, RouteKey};

#[tokio::test]
async fn two_locked_puts_in_an_outage_give_unlocked_reads_502_behind_nginx_with_http_503_and_max_fails() {
    let retry = "proxy_next_upstream http_503;";
    for (directives, parameters, read_status) in
        [(retry, "", 502), (retry, "max_fails=0", 200), ("", "", 200)]
    {
        let mut redis = RedisServer::start().await;
        let instance = async || {
            let locks = LockLayer::new(
                tolerant_locker(&redis.url(), "shop:"),
                RouteKey::new("{id}").unwrap().typed::<String>("id").unwrap(),
            );
            let app =
                Router::new().route("/{id}", put(async || ()).route_layer(locks).merge(get(async || ())));
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            (listener.local_addr().unwrap(), Running::start(async { axum::serve(listener, app).await }))
        };
        let instances = join_all([instance(), instance()]).await;
        // nginx forgets a failure after 10 s by default, which a slow machine could reach.
        let parameters = format!("fail_timeout=10m {parameters}");
        let addresses = [instances[0].0, instances[1].0];
        let nginx = Nginx::start_with(&addresses, &parameters, directives).await;
        let client = HttpClient::new(nginx.addr, Version::H1);
        assert_eq!(client.send(Method::PUT, "/42").await.unwrap().status, 200);

        redis.kill();
        assert_eq!(client.get("/42").await.status, 200);
        for _ in 0..2 {
            assert!(client.send(Method::PUT, "/42").await.unwrap().status.is_server_error());
        }
        assert_eq!(client.get("/42").await.status, read_status, "{directives} {parameters}");
    }
}
