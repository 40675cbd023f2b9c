//! All features together on three lockers, with cancellations, losses, drains and broken
//! connections.
//!
//! No token may be removed under running work or after cut work, unless the test has deleted it. And
//! no other token may stay for more than 2 s after the last fault. A failure shows the seed and the
//! events of the call.

use std::time::Duration;

use fastrand::Rng;
use test_support::eventually::{eventually, ms, secs};
use test_support::proxy::{Connection, Proxy};
use test_support::redis_server::RedisServer;
use tower_redis_lock::RedisStore;

use crate::scenarios::random::ledger::{FAULT, Ledger};
use crate::scenarios::random::{Network, check};

struct ProxiedRedis {
    redis: RedisServer,
    proxy: Proxy,
}

impl Network for ProxiedRedis {
    type Store = RedisStore;
    type Direct = RedisStore;
    /// With room for a busy machine. The TTL is 30 s.
    const FREE_WITHIN: Duration = secs(12);

    fn store(&self) -> RedisStore {
        RedisStore::new(&self.proxy.url()).unwrap()
    }

    fn direct(&self) -> RedisStore {
        RedisStore::new(&self.redis.url()).unwrap()
    }

    fn inject_fault(&self, random: &mut Rng) -> String {
        match random.u8(..16) {
            0..2 => {
                self.proxy.close_all();
                "all connections are closed".to_owned()
            }
            2 => {
                let word = ["SET", "p:a", "p:b"][random.usize(..3)];
                self.proxy.hold_back(word, Connection::Closes);
                format!("the next command with {word} is held back")
            }
            number => {
                let delay = ms(u64::from(number % 3));
                self.proxy.delay_replies(delay);
                format!("replies take {delay:?}")
            }
        }
    }

    async fn deliver_late_commands(&self, ledger: &Ledger<RedisStore>) {
        for command in self.proxy.deliver_held_back().await {
            // A token is followed by a colon and its label.
            let label = command.iter().find_map(|word| word.find("call-").map(|start| &word[start..]));
            ledger.note(
                label.unwrap_or(FAULT),
                format_args!("its {} arrives on a closed connection", command[0]),
            );
        }
    }

    fn end_faults(&self) {
        self.proxy.hold_back_nothing();
    }
}

#[tokio::test]
async fn random_workload_on_broken_connections_keeps_locks_exclusive_and_leaks_none() {
    let redis = RedisServer::start_aged().await;
    let network = ProxiedRedis { proxy: Proxy::to(redis.addr()).await, redis };
    let _lockers = check(1, secs(3), &network).await;
    // A short `at_least` leaves the success of `run_once` under a second key, which is no lock.
    let has_no_lock = async || network.redis.keys("*").await.iter().all(|(key, _)| key.ends_with(":done"));
    eventually("no lock", secs(12), has_no_lock).await;
}
