//! Requests while the master of a Sentinel group is replaced.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use http::StatusCode;
use test_support::eventually::{eventually, secs};
use test_support::history::{History, Violation, now_us};
use test_support::http::{Answer, Refusal};
use test_support::orders_process::{Orders, RunningOrders, key_of, ship_path};
use test_support::running::{Running, ends};
use test_support::sentinels::Sentinels;

const ORDERS: usize = 4;
/// Normally, requests are served from 2.5 s after the announcement, and two holders of a key overlap for at most 3 s.
/// The limit is higher, because the machine may be busy.
const LIMIT_US: u64 = 5_000_000;

/// Two instances and their clients.
struct Service {
    instances: [RunningOrders; 2],
    stop: Arc<AtomicBool>,
    /// When the latest request that has its response was sent, for each client.
    last_sent: Arc<[AtomicU64; 2 * ORDERS]>,
    clients: Vec<Running<Vec<(u64, Answer)>>>,
}

/// The responses that the clients got, and the violations among them.
struct Seen {
    /// When each request was sent, and its answer.
    answers: Vec<(u64, Answer)>,
    violations: Vec<Violation>,
}

impl Service {
    /// Also returns a running request for each order in `kept`, whose lock the replicas have.
    async fn start(group: &Sentinels, kept: &[String]) -> (Self, Vec<Running<(u64, Answer)>>) {
        let url = format!("redis+sentinel://{}/m", group.hosts());
        let start = || Orders::at(&url).ttl("10s").max_wait("2s").default_timeout().start();
        let instances = tokio::join!(start(), start()).into();
        let mut service =
            Self { instances, stop: Arc::default(), last_sent: Arc::default(), clients: Vec::new() };
        let keeping = service.ship(kept);
        // A handler that still waits for its fencing token answers 503 when the master fails. The
        // clients start afterwards, because their tokens would be counted too.
        for instance in &service.instances {
            instance.until_handlers_have_their_tokens(kept.len() / 2).await;
        }
        service.start_clients();
        until_replicated(group, kept).await;
        (service, keeping)
    }

    fn start_clients(&mut self) {
        let client = |number: usize| {
            let last_sent = Arc::clone(&self.last_sent);
            let (http, stop) = (self.instances[number % 2].http.clone(), Arc::clone(&self.stop));
            Running::start(async move {
                let mut answers = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let order = format!("o{}", (number / 2 + answers.len()) % ORDERS);
                    let sent = now_us();
                    answers.push((sent, http.post(&ship_path(&order, 20)).await));
                    last_sent[number].store(sent, Ordering::Relaxed);
                }
                answers
            })
        };
        self.clients = (0..2 * ORDERS).map(client).collect();
    }

    /// Starts a request for each of these orders, half of them on each instance.
    ///
    /// Each returns the time of its response, and the response.
    fn ship(&self, orders: &[String]) -> Vec<Running<(u64, Answer)>> {
        let ship = |(number, order): (usize, &String)| {
            let answer = self.instances[number % 2].start_to_ship(order, 55_000);
            Running::start(async move {
                let answer = answer.end().await;
                (now_us(), answer)
            })
        };
        orders.iter().enumerate().map(ship).collect()
    }

    /// Stops the clients when each has a response to a request from a second after the limit.
    async fn stop(&mut self, announced: u64) -> Seen {
        let end = announced + LIMIT_US + 1_000_000;
        eventually("requests of all clients after the limit", secs(30), async || {
            self.last_sent.iter().all(|sent| sent.load(Ordering::Relaxed) > end)
        })
        .await;
        self.stop.store(true, Ordering::Relaxed);
        let answers: Vec<_> = ends(std::mem::take(&mut self.clients)).await.into_iter().flatten().collect();
        let mut history = History::default();
        history.add(answers.iter().flat_map(|(_, answer)| answer.holdings()));
        Seen { answers, violations: history.violations() }
    }
}

impl Seen {
    /// Asserts that requests were served soon after `announced`.
    fn check_served(&self, what: &str, announced: u64) {
        let refused: Vec<_> =
            self.answers.iter().filter(|(_, answer)| answer.status != StatusCode::OK).collect();
        for status in
            [StatusCode::CONFLICT, StatusCode::INTERNAL_SERVER_ERROR, StatusCode::SERVICE_UNAVAILABLE]
        {
            let sent = refused.iter().filter(|(_, answer)| answer.status == status).map(|(sent, _)| *sent);
            let after = sent.clone().max().map(|last| (last as i64 - announced as i64) / 1000);
            say(&format!(
                "{what}: {} of {} answers were {status}; ms from the announcement to the last such request: {after:?}",
                sent.count(),
                self.answers.len(),
            ));
        }
        let late = refused.iter().find(|(sent, _)| *sent > announced + LIMIT_US);
        assert!(late.is_none(), "{what}: {late:?}");
    }
}

/// Prints a line even if the test passes. The output of `eprintln` is hidden then.
fn say(line: &str) {
    let _no_terminal = writeln!(std::io::stderr(), "fail-over: {line}");
}

fn names(kind: &str) -> Vec<String> {
    (0..10).map(|number| format!("{kind}{number}")).collect()
}

async fn until_replicated(group: &Sentinels, orders: &[String]) {
    for replica in &group.replicas {
        for order in orders {
            replica.until_key(&key_of(order)).await;
        }
    }
}

async fn check_planned(what: &str, group: Sentinels) {
    let kept = names("kept");
    let (mut service, keeping) = Service::start(&group, &kept).await;
    let requested = now_us();
    group.fail_over().await;
    let master = group.promoted().await;
    let promoted = now_us();
    // The old master may still grant these locks, and the new one does not know them.
    let late = names("late");
    let late_ones = service.ship(&late);
    group.announced().await;
    let announced = now_us();

    let seen = service.stop(announced).await;
    let keys = master.order_locks().await;
    let left = |order: &str| keys.iter().find(|(key, _)| *key == key_of(order)).map(|(_, left)| *left);
    for (order, request) in kept.iter().zip(&keeping) {
        assert!(!request.has_ended() && left(order) > Some(5000), "{what}: {order} {:?}", left(order));
    }
    let mut losses = Vec::new();
    for (order, request) in late.iter().zip(late_ones) {
        if request.has_ended() {
            let (ended, answer) = request.end().await;
            if answer.status != StatusCode::SERVICE_UNAVAILABLE {
                answer.refused(Refusal::LockLost);
                losses.push((ended - promoted) / 1000);
            }
        } else {
            assert!(left(order).is_some(), "{what}: the handler of {order} continues without its lock");
        }
    }
    let times = seen.violations.iter().map(Violation::time);
    let last = times.map(|(_, ended)| ended).max().unwrap_or(promoted);
    say(&format!(
        "{what}: announced {} ms after the promotion; locks that were lost, with the ms until their handler was \
         stopped: {losses:?}; {} overlaps, the last one ended {} ms \
         after the promotion",
        (announced - promoted) / 1000,
        seen.violations.len(),
        (last as i64 - promoted as i64) / 1000
    ));
    let unexpected = seen.violations.iter().find(|violation| {
        let (started, ended) = violation.time();
        started < requested || ended >= promoted + LIMIT_US
    });
    assert_eq!(unexpected, None, "{what}: not caused by the fail-over");
    assert!(losses.iter().all(|loss| *loss < LIMIT_US / 1000), "{what}: {losses:?}");
    seen.check_served(what, announced);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn requests_are_served_soon_after_a_planned_failover_and_lost_locks_are_reported() {
    check_planned("planned", Sentinels::start().await).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn requests_are_served_soon_after_a_planned_failover_of_servers_that_need_a_replica() {
    let options = ["--min-replicas-to-write", "1", "--min-replicas-max-lag", "2"];
    check_planned("planned, min-replicas-to-write 1", Sentinels::start_with(2, &options).await).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn requests_are_served_soon_after_the_master_was_killed_and_replicated_locks_are_kept() {
    let mut group = Sentinels::start().await;
    let kept = names("kept");
    let (mut service, keeping) = Service::start(&group, &kept).await;
    group.kill_master().await;
    let killed = now_us();
    group.announced().await;
    let announced = now_us();

    let seen = service.stop(announced).await;
    say(&format!("killed: announced after {} ms", (announced - killed) / 1000));
    seen.check_served("killed", announced);
    assert_eq!(seen.violations, []);
    for (order, request) in kept.iter().zip(&keeping) {
        let left = group.replicas[0].pttl(&key_of(order)).await;
        assert!(!request.has_ended() && left > 5000, "{order}: {left}");
    }
}
