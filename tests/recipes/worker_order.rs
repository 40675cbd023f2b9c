//! The wait of "A queue worker" in `guide/jobs.md`, in paused time.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::stream::{iter, pending};
use futures_util::{Stream, StreamExt};
use test_support::eventually::{eventually, secs};
use test_support::process::output_of_this_test;
use tokio::net::TcpListener;
use tower::BoxError;
use tower_redis_lock::{
    Clock, KeeperMode, LockSettings, Locker, MemoryStore, lock_key, telemetry::prometheus,
};

test_support::recipe!("guide/jobs.md", "fn run_worker");

thread_local! {
    static WORK: Cell<Duration> = Cell::default();
    static ACKNOWLEDGED: RefCell<Vec<u64>> = RefCell::default();
    static REQUEUED: RefCell<Vec<u64>> = RefCell::default();
}

struct Item {
    order: u64,
    number: u64,
}

impl Item {
    async fn acknowledge(self) {
        ACKNOWLEDGED.with_borrow_mut(|numbers| numbers.push(self.number));
    }

    async fn requeue(self) {
        REQUEUED.with_borrow_mut(|numbers| numbers.push(self.number));
    }
}

async fn process(_order: u64) -> Result<(), BoxError> {
    tokio::time::sleep(WORK.get()).await;
    Ok(())
}

/// Gives the worker twelve items for one order, whose last holder was cut and blocks it for a TTL.
async fn check_acknowledged(work: Duration, expected: &[u64]) {
    // A process can install only one recorder.
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    WORK.set(work);
    let store = MemoryStore::with_clock(Clock::tokio());
    let instance = || {
        Locker::builder(store.clone(), "shop:")
            .clock(Clock::tokio())
            .keeper(KeeperMode::Task)
            .build()
            .unwrap()
    };
    let (killed, key) = (instance(), lock_key!("order", 42).unwrap());
    let hung = killed.with_lock_scoped(&key, |_held| std::future::pending::<()>());
    tokio::time::timeout(secs(1), hung).await.unwrap_err();

    let items = iter(0..12).map(|number| Item { order: 42, number }).chain(pending());
    let ended = async || ACKNOWLEDGED.with_borrow(Vec::len) + REQUEUED.with_borrow(Vec::len) == 12;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    run_worker(&instance(), items, listener, eventually("all items", secs(600), ended)).await.unwrap();
    assert_eq!(ACKNOWLEDGED.take(), expected);
}

#[tokio::test(start_paused = true)]
async fn twelve_items_of_8_s_for_one_order_run_in_sequence() {
    check_acknowledged(secs(8), &Vec::from_iter(0..12)).await;
}

#[tokio::test(start_paused = true)]
async fn twelve_items_of_15_s_for_one_order_run_in_sequence() {
    check_acknowledged(secs(15), &Vec::from_iter(0..12)).await;
}

#[tokio::test(start_paused = true)]
async fn items_of_20_s_outlast_the_wait_so_later_items_overtake_two_requeued_ones() {
    check_acknowledged(secs(20), &[0, 1, 2, 3, 4, 5, 6, 7, 10, 11]).await;
}
