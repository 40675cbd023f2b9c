//! "Multiple keys" and "Nested locks" in `guide/keys.md`.

use std::collections::HashMap;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Path, State};
use axum::{Extension, Json, Router, http::StatusCode, routing::post};
use futures_util::future::join_all;
use parking_lot::Mutex;
use test_support::doubles::gate::Gate;
use test_support::eventually::{eventually, ms, secs};
use test_support::http::Answer;
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::{HeldLock, Keys, LockLayer, Locker, lock_key};

use super::Server;

type UserId = String;

struct User(UserId);

impl User {
    fn id(&self) -> UserId {
        self.0.clone()
    }
}

impl<S: Sync> FromRequestParts<S> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut http::request::Parts, _: &S) -> Result<Self, StatusCode> {
        let header = head.headers.get("authorization").ok_or(StatusCode::UNAUTHORIZED)?;
        Ok(Self(header.to_str().unwrap().trim_prefix("Bearer ").to_owned()))
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Rows {
    /// The highest bid for each lot.
    lots: HashMap<u64, (UserId, u64)>,
    /// The sum of each bidder's highest bids.
    reserved: HashMap<UserId, u64>,
}

/// A database without transactions, so overlapping bids overwrite each other's rows.
#[derive(Clone, Default)]
struct Db {
    rows: Arc<Mutex<Rows>>,
    after_read: Option<Gate>,
    before_write: Option<Gate>,
}

impl Db {
    fn with_highest_bids(bids: &[(u64, &str)]) -> Self {
        let lots = bids.iter().map(|&(lot, bidder)| (lot, (bidder.to_owned(), 1))).collect();
        let reserved = bids.iter().map(|&(_, bidder)| (bidder.to_owned(), 1)).collect();
        Self { rows: Arc::new(Mutex::new(Rows { lots, reserved })), ..Self::default() }
    }

    async fn highest_bidder(&self, lot: u64) -> Result<Option<UserId>, StatusCode> {
        let bidder = self.rows.lock().lots.get(&lot).map(|(bidder, _)| bidder.clone());
        if let Some(gate) = &self.after_read {
            gate.pass().await;
        }
        Ok(bidder)
    }

    async fn place_bid(&self, lot: u64, bidder: UserId, amount: u64) -> Result<(), StatusCode> {
        let Rows { lots, mut reserved } = self.rows.lock().clone();
        match &self.before_write {
            Some(gate) => gate.pass().await,
            None => tokio::time::sleep(ms(2)).await, // gives another bid time to overlap
        }
        let mut rows = self.rows.lock();
        *reserved.entry(bidder.clone()).or_default() += amount;
        if let Some((outbid, refund)) = lots.get(&lot) {
            *reserved.get_mut(outbid).unwrap() -= refund;
            rows.reserved.insert(outbid.clone(), reserved[outbid]);
        }
        rows.reserved.insert(bidder.clone(), reserved[&bidder]);
        rows.lots.insert(lot, (bidder, amount));
        Ok(())
    }

    fn check_that_reservations_match_the_lots(&self) {
        let rows = self.rows.lock();
        for (bidder, reserved) in &rows.reserved {
            let won = rows.lots.values().filter(|(highest, _)| highest == bidder);
            assert_eq!(won.map(|(_, amount)| amount).sum::<u64>(), *reserved, "{rows:?}");
        }
    }
}

fn locker(redis: &RedisServer, max_wait: Duration) -> Locker {
    redis_locker(&redis.url(), "auction:", ttl_and_wait(secs(300), max_wait))
}

async fn instance(locker: Locker, db: Db) -> Arc<Server> {
    test_support::recipe!("guide/keys.md", "fn bid(");
    Arc::new(Server::start(app).await)
}

fn send_bid(server: &Arc<Server>, lot: &str, bidder: &str, amount: u64) -> Running<Answer> {
    let (server, path, bidder) = (Arc::clone(server), format!("/lots/{lot}/bids"), bidder.to_owned());
    Running::start(async move { server.http.post_json(&path, &bidder, &amount.to_string()).await })
}

#[tokio::test]
async fn two_bidders_who_outbid_each_other_on_two_lots_together_are_both_placed() {
    let (redis, gate) = (RedisServer::start().await, Gate::new());
    let db = Db { after_read: Some(gate.clone()), ..Db::with_highest_bids(&[(1, "ada"), (2, "bob")]) };
    let here = instance(locker(&redis, secs(15)), db.clone()).await;
    let there = instance(locker(&redis, secs(15)), db.clone()).await;
    let bids = [send_bid(&here, "1", "bob", 5), send_bid(&there, "2", "ada", 7)];
    gate.until_started(2).await;
    gate.open_for(2);
    for bid in bids {
        assert_eq!(bid.end().await.status, 200);
    }
    assert_eq!(db.rows.lock().reserved, [("ada".to_owned(), 7), ("bob".to_owned(), 5)].into());
}

/// Includes first bids, bidders who outbid themselves, and two spellings of each lot.
#[tokio::test]
async fn eight_bidders_on_three_lots_and_two_instances_leave_consistent_rows_and_no_locks() {
    let (redis, db) = (RedisServer::start().await, Db::default());
    let here = instance(locker(&redis, secs(15)), db.clone()).await;
    let there = instance(locker(&redis, secs(15)), db.clone()).await;
    let bid_ten_times = async |bidder: u64| {
        let (server, zero) = if bidder < 4 { (&here, "") } else { (&there, "0") };
        for round in 0..10 {
            let lot = format!("{zero}{}", (bidder + round / 2) % 3);
            // On a busy machine, the route's wait can end although nothing is deadlocked.
            eventually("a placed bid", secs(60), async || {
                send_bid(server, &lot, &bidder.to_string(), 1 + bidder + 8 * round).end().await.status == 200
            })
            .await;
        }
    };
    join_all((0..8).map(bid_ten_times)).await;
    db.check_that_reservations_match_the_lots();
    eventually("the releases", secs(60), async || redis.keys("auction:*").await.is_empty()).await;
}

#[tokio::test]
async fn bid_gets_409_with_retry_after_and_writes_nothing_while_the_outbid_bidder_is_locked() {
    let (redis, db) = (RedisServer::start().await, Db::with_highest_bids(&[(1, "ada")]));
    let before = db.rows.lock().clone();
    let server = instance(locker(&redis, secs(1)), db.clone()).await;
    redis.rival_takes("auction:bidder:ada").await;
    let answer = send_bid(&server, "1", "bob", 5).end().await;
    assert_eq!((answer.status.as_u16(), answer.header("retry-after").is_some()), (409, true));
    assert_eq!(*db.rows.lock(), before);
    redis.until_no_key("auction:lot:1", secs(60)).await;
}

#[tokio::test]
async fn bid_whose_client_leaves_during_the_write_finishes_under_its_lot_and_both_bidders() {
    let (redis, gate) = (RedisServer::start().await, Gate::new());
    let db = Db { before_write: Some(gate.clone()), ..Db::with_highest_bids(&[(1, "ada")]) };
    let server = instance(locker(&redis, secs(15)), db.clone()).await;
    let bid = send_bid(&server, "1", "bob", 5);
    gate.until_started(1).await;
    drop(bid);
    let ended = server.latest.lock().clone();
    eventually("the server to drop the request", secs(60), async || ended.is_cancelled()).await;
    for key in ["auction:lot:1", "auction:bidder:ada", "auction:bidder:bob"] {
        assert!(redis.get(key).await.is_some(), "{key}");
    }
    gate.open_for(1);
    eventually("the releases", secs(60), async || redis.keys("auction:*").await.is_empty()).await;
    assert_eq!(db.rows.lock().lots[&1], ("bob".to_owned(), 5));
}

#[tokio::test]
async fn call_that_lists_a_permit_a_lot_and_a_bidder_holds_only_the_bidder_while_it_waits_for_the_lot() {
    let redis = RedisServer::start().await;
    redis.rival_takes("auction:lot:1").await;
    let permit = lock_key!("all").unwrap().at_most(NonZeroU8::new(2).unwrap());
    let keys = [permit, lock_key!("lot", 1).unwrap(), lock_key!("bidder", "ada").unwrap()];
    let locker = locker(&redis, secs(60));
    let _call = Running::start(async move { locker.with_locks(&keys, async |_| ()).await });
    redis.until_key("auction:bidder:ada").await;
    assert_eq!(redis.keys("*auction:all*").await, []);
}

#[tokio::test]
async fn call_that_lists_a_lot_before_its_bidder_deadlocks_with_a_bid_until_max_wait() {
    let (redis, gate) = (RedisServer::start().await, Gate::new());
    let db = Db { after_read: Some(gate.clone()), ..Db::default() };
    let server = instance(locker(&redis, secs(1)), db).await;
    let bid = send_bid(&server, "1", "ada", 5);
    gate.until_started(1).await;
    let keys = [lock_key!("lot", 1).unwrap(), lock_key!("bidder", "ada").unwrap()];
    let locker = locker(&redis, secs(60));
    let call = Running::start(async move { locker.with_locks(&keys, async |_| ()).await });
    redis.until_key("auction:bidder:ada").await;
    gate.open_for(1);
    assert_eq!(bid.end().await.status, 409);
    call.end().await.unwrap();
}
