//! A process that ends with SIGTERM while it works.

use http::{Method, StatusCode};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::eventually::secs;
use crate::support::orders_process::{Orders, key_of};
use crate::support::redis_server::RedisServer;
use crate::support::running::Running;

#[tokio::test]
async fn process_with_an_endless_stream_a_stuck_handler_and_a_fill_ends_and_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let mut orders = Orders::on(&redis).ttl("5m").option("--drain-limit", "1s").start().await;
    let mut client = TcpStream::connect(orders.addr).await.unwrap();
    client
        .write_all(b"GET /orders/1/export?chunks=1000&chunk_ms=500 HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    let stuck = orders.start_to_ship("2", 60_000);
    let http = orders.http.clone();
    let _filling = Running::start(async move { http.send(Method::GET, "/catalog/3?work_ms=60000").await });
    for key in [&key_of("1"), &key_of("2"), "orders:catalog:3"] {
        redis.until_key(key).await;
    }

    orders.terminate();
    assert!(orders.wait_exit(secs(20)).await.success());
    assert_eq!((redis.order_locks().await, redis.get("orders:catalog:3").await), (vec![], None));
    assert_eq!(stuck.end().await.status, StatusCode::INTERNAL_SERVER_ERROR);
}
