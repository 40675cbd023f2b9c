//! "A queue worker" in `guide/jobs.md`. The queue is a list in a second Redis.

use futures_util::stream::{iter, pending, unfold};
use futures_util::{Stream, StreamExt};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use test_support::eventually::{eventually, ms, secs};
use test_support::http::{HttpClient, Version};
use test_support::lockers::tolerant_locker;
use test_support::process::output_of_this_test;
use test_support::redis_server::RedisServer;
use tokio::net::TcpListener;
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{LockSettings, Locker, lock_key, telemetry::prometheus};

test_support::recipe!("guide/jobs.md", "fn run_worker");

struct Item {
    order: u64,
    number: u64,
    queue: Arc<RedisServer>,
}

impl Item {
    /// Takes long enough for an exit after the last release to miss it.
    async fn acknowledge(self) {
        FINISHED.lock().unwrap().push(self.number);
        sleep(ms(100)).await;
        let () = self.queue.command(&["LREM", "taken", "1", &self.order.to_string()]).await;
        ACKNOWLEDGED.fetch_add(1, SeqCst);
    }

    async fn requeue(self) {
        let () = self.queue.command(&["RPUSH", "ready", &self.order.to_string()]).await;
        let () = self.queue.command(&["LREM", "taken", "1", &self.order.to_string()]).await;
        REQUEUED.fetch_add(1, SeqCst);
    }
}

static RUNNING: AtomicUsize = AtomicUsize::new(0);
static MOST_RUNNING: AtomicUsize = AtomicUsize::new(0);
static PROCESSED: AtomicUsize = AtomicUsize::new(0);
static ACKNOWLEDGED: AtomicUsize = AtomicUsize::new(0);
static REQUEUED: AtomicUsize = AtomicUsize::new(0);

/// Each item of this order takes 400 ms.
const BUSY_ORDER: u64 = 0;
const BROKEN_ORDER: u64 = u64::MAX;
/// The numbers of the items, in the order in which their work succeeded.
static FINISHED: Mutex<Vec<u64>> = Mutex::new(Vec::new());

async fn process(order: u64) -> Result<(), BoxError> {
    assert_ne!(order, BROKEN_ORDER, "the work has a bug");
    MOST_RUNNING.fetch_max(RUNNING.fetch_add(1, SeqCst) + 1, SeqCst);
    sleep(ms(if order == BUSY_ORDER { 400 } else { 200 })).await;
    RUNNING.fetch_sub(1, SeqCst);
    PROCESSED.fetch_add(1, SeqCst);
    Ok(())
}

#[tokio::test]
async fn worker_pauses_in_an_outage_serves_metrics_and_acknowledges_each_finished_item_before_it_exits() {
    let (mut redis, queue) = (RedisServer::start().await, Arc::new(RedisServer::start().await));
    let fill = "for order = 1, 2000 do redis.call('RPUSH', 'ready', order) end";
    let () = queue.command(&["EVAL", fill, "0"]).await;
    let items = unfold(queue, async |queue| {
        let order = queue.command(&["LMOVE", "ready", "taken", "LEFT", "RIGHT"]).await;
        Some((Item { order, number: order, queue: Arc::clone(&queue) }, queue))
    });
    let (locker, listener) =
        (tolerant_locker(&redis.url(), "shop:"), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let client = HttpClient::new(listener.local_addr().unwrap(), Version::H1);
    redis.kill();
    // A call that began before the outage was known would wait for Redis instead of failing.
    for _ in 0..2 {
        locker.with_lock(&lock_key!("probe").unwrap(), async |_| ()).await.unwrap_err();
    }
    let until_signal = async {
        let began = std::time::Instant::now();
        eventually("two rounds of refusals", secs(60), async || REQUEUED.load(SeqCst) >= 20).await;
        assert!(
            REQUEUED.load(SeqCst) as u64 <= 10 * began.elapsed().as_secs(),
            "each refusal pauses for 1 s"
        );
        redis.restart().await;
        eventually("finished items", secs(60), async || ACKNOWLEDGED.load(SeqCst) >= 25).await;
        assert!(client.get("/metrics").await.text().contains("tower_lock_calls_total"));
    };
    run_worker(&locker, items, listener, until_signal).await.unwrap();
    assert_eq!((RUNNING.load(SeqCst), ACKNOWLEDGED.load(SeqCst)), (0, PROCESSED.load(SeqCst)));
    assert!((2..=10).contains(&MOST_RUNNING.load(SeqCst)));
}

#[tokio::test]
async fn eight_items_of_400_ms_for_one_order_run_in_order_after_a_killed_holder_and_another_orders_panic() {
    // A process can install only one recorder.
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    let redis = Arc::new(RedisServer::start().await);
    let () = redis.command(&["SET", "shop:order:0", "killed", "PX", "2000"]).await;
    let orders = iter([BUSY_ORDER; 8].into_iter().chain([BROKEN_ORDER]).zip(0..));
    let items = orders.map(|(order, number)| Item { order, number, queue: Arc::clone(&redis) });
    let (locker, listener) =
        (tolerant_locker(&redis.url(), "shop:"), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let ended = async || ACKNOWLEDGED.load(SeqCst) + REQUEUED.load(SeqCst) == 9;
    run_worker(&locker, items.chain(pending()), listener, eventually("all items", secs(90), ended))
        .await
        .unwrap();
    assert_eq!(*FINISHED.lock().unwrap(), Vec::from_iter(0..8));
}
