//! The Redis store: the contract suite on each kind of connection, and faults of servers.

mod backlog;
mod cluster;
mod failed_login;
mod failover;
mod distant;
mod false_reports;
mod fencing;
mod hints;
mod info_replies;
mod login;
mod lua;
mod over_pool;
mod over_tcp;
mod over_tls;
mod pasted;
mod paused_client;
mod pem;
mod proxies;
mod release_scripts;
mod replies;
mod sentinels;
pub(crate) mod setups;
mod slow_handshakes;
mod slow_login;
mod slow_start;
mod stalls;
mod tls;
mod tls_alerts;
mod tls_provider;
mod trust;
mod versions;
mod without_check;
mod writable_replica;

use test_support::attempts::{LIMIT, lock_once};

mod redis_resp3 {
    use tower_redis_lock::RedisStore;

    use test_support::redis_server::RedisServer;

    async fn make_store() -> (RedisStore, RedisServer) {
        let server = RedisServer::start().await;
        let url = format!("{}?protocol=resp3", server.url());
        (RedisStore::new(&url).expect("a valid URL"), server)
    }

    tower_redis_lock::store_contract!(make_store);
}
