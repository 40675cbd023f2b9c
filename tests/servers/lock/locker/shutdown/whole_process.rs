//! Processes with routes, a leader and a job, which end with the guide's shutdown recipe.
//!
//! Each instance is this test program, started again for the same test.

#![allow(clippy::print_stdout, reason = "an instance reports to its test")]

use std::convert::Infallible;

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::{get, post};
use futures_util::{StreamExt, stream};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use rustix::process::Signal;
use test_support::eventually::{eventually_some, ms, secs};
use test_support::history::{History, Holding, now_us};
use test_support::http::{HttpClient, Version};
use test_support::process::Process;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::{ctrl_c, unix::SignalKind, unix::signal};
use tokio::time::sleep;
use tower_redis_lock::{
    HeldLock, Leadership, LockError, LockLayer, LockSettings, Locker, RedisStore, RouteKey, lock_key,
};

const URL: &str = "INSTANCE_OF_REDIS";
const ORDERS: u8 = 10;

test_support::recipe!("src/lock/locker/serve.rs", "fn serve");

async fn work(held: &HeldLock, work: impl Future<Output = ()>) {
    let (token, start) = (held.fencing_token().await.unwrap(), now_us());
    work.await;
    println!("held {} {start} {} {token}", held.key(), now_us());
}

/// A run takes longer than the 2 s between SIGTERM and the drain, and locks the orders of the route.
async fn bill_again_and_again(locker: Locker) {
    let bill = async |_| {
        println!("job began");
        for order in 0..ORDERS {
            locker
                .with_lock(&lock_key!("order", order).unwrap(), async |held| {
                    work(&held, sleep(ms(300))).await
                })
                .await?;
        }
        println!("job ended");
        Ok::<_, LockError>(())
    };
    while locker.run_once_scoped(&lock_key!("bills").unwrap(), ms(1), &bill).await.is_ok() {
        sleep(ms(50)).await;
    }
}

async fn lead(locker: Locker) {
    let lead = async |leader: Leadership| {
        work(leader.held(), leader.shutting_down()).await;
        Ok::<_, LockError>(leader.stand_by())
    };
    locker.run_as_leader(&lock_key!("leader").unwrap(), lead).await;
}

/// Runs the instance and returns `true`, if this process is one.
async fn is_instance() -> bool {
    let Ok(url) = std::env::var(URL) else { return false };
    let settings =
        LockSettings::builder().ttl(secs(300)).max_wait(secs(20)).command_timeout(secs(5)).build().unwrap();
    let locker = Locker::builder(RedisStore::new(&url).unwrap(), "p:").settings(settings).build().unwrap();
    let endless =
        || stream::repeat("row").then(async |row| Ok::<_, Infallible>((sleep(ms(100)).await, row).1));
    let app = Router::new()
        .route("/{id}/ship", post(async |held: HeldLock| work(&held, sleep(ms(20))).await))
        .route("/{id}/pack", post(async |held: HeldLock| work(&held, sleep(secs(3))).await))
        .route("/{id}/export", get(async move || Body::from_stream(endless())))
        .route_layer(LockLayer::new(
            locker.clone(),
            RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap(),
        ));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let _tasks = (Running::start(lead(locker.clone())), Running::start(bill_again_and_again(locker.clone())));
    // `serve` is polled first, so it handles signals before the test can send one.
    let (served, ()) =
        tokio::join!(biased; serve(listener, app, locker), async { println!("listening {address}") });
    served.unwrap();
    true
}

struct Instance {
    process: Process,
    addr: SocketAddr,
}

impl Instance {
    async fn start(redis: &RedisServer, test: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([
            "--include-ignored",
            "--exact",
            &format!("lock::locker::shutdown::whole_process::{test}"),
            "--nocapture",
            "--quiet",
        ]);
        let process = Process::start(command.env(URL, redis.url()), "it is this program");
        let line = process.stdout.until("listening").await;
        Self { addr: line.rsplit(' ').next().unwrap().parse().unwrap(), process }
    }

    fn runs_a_job(&self) -> bool {
        self.process
            .stdout
            .all()
            .iter()
            .rfind(|line| line.starts_with("job"))
            .is_some_and(|line| line == "job began")
    }

    /// Checks that it ends in time and with all its jobs done, and returns what it has held.
    async fn terminate(&mut self) -> Vec<Holding> {
        self.process.signal(Signal::TERM);
        // Kubernetes allows 30 s, of which the guide's `preStop` takes 5.
        let status = self.process.wait_exit(secs(25)).await;
        let lines = self.process.stdout.to_end().await;
        assert!(status.success(), "{:?}", self.process.stderr.all());
        let count = |event| lines.iter().filter(|line| *line == event).count();
        assert_eq!(count("job began"), count("job ended"), "a job was cut off");
        let holding = |line: &String| {
            let words: Vec<_> = line.strip_prefix("held ")?.split(' ').collect();
            let [start_us, end_us, fencing_token] = [1, 2, 3].map(|index| words[index].parse().unwrap());
            let (key, instance) = (words[0].to_owned(), self.addr.to_string());
            Some(Holding { key, instance, start_us, end_us, fencing_token })
        };
        lines.iter().filter_map(holding).collect()
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn process_with_a_stream_a_leader_and_a_job_ends_within_25_s_and_leaves_no_lock() {
    if is_instance().await {
        return;
    }
    let redis = RedisServer::start_aged().await;
    let test = "process_with_a_stream_a_leader_and_a_job_ends_within_25_s_and_leaves_no_lock";
    let mut instance = Instance::start(&redis, test).await;
    let mut client = TcpStream::connect(instance.addr).await.unwrap();
    client.write_all(b"GET /all/export HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    for key in ["p:order:all", "p:leader", "p:bills"] {
        redis.until_key(key).await;
    }
    instance.terminate().await;
    let keys: Vec<_> = redis.keys("p:*").await.into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["p:job:::bills:done"], "only the mark of the job's success, which is no lock");
}

#[tokio::test]
async fn request_that_runs_at_sigterm_gets_its_response() {
    if is_instance().await {
        return;
    }
    let redis = RedisServer::start_aged().await;
    let mut instance = Instance::start(&redis, "request_that_runs_at_sigterm_gets_its_response").await;
    let http = HttpClient::new(instance.addr, Version::H1);
    let packing = Running::start(async move { http.post("/big/pack").await });
    redis.until_key("p:order:big").await;
    instance.terminate().await;
    assert_eq!(packing.end().await.status, StatusCode::OK);
    assert_eq!(redis.get("p:order:big").await, None);
}

#[tokio::test]
async fn rolling_deployment_of_three_instances_under_load_interrupts_no_job() {
    if is_instance().await {
        return;
    }
    let redis = RedisServer::start().await;
    let start =
        || Instance::start(&redis, "rolling_deployment_of_three_instances_under_load_interrupts_no_job");
    let mut instances = [start().await, start().await, start().await];
    let addresses = Arc::new(Mutex::new(instances.each_ref().map(|instance| instance.addr)));
    let is_done = Arc::new(AtomicBool::new(false));
    let client = |number: usize| {
        let (addresses, is_done) = (Arc::clone(&addresses), Arc::clone(&is_done));
        Running::start(async move {
            while !is_done.load(Ordering::Relaxed) {
                let address = addresses.lock()[number % 3];
                let http = HttpClient::new(address, Version::H1);
                match http.send(Method::POST, &format!("/{}/ship", number % 2)).await {
                    Ok(answer) if answer.status == StatusCode::OK => continue,
                    // A request that still waits when the drain begins is told to try elsewhere.
                    Ok(answer) => assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE),
                    Err(_) => {}
                }
                // As a load balancer, this uses no instance that is ending.
                while !is_done.load(Ordering::Relaxed) && addresses.lock()[number % 3] == address {
                    sleep(ms(20)).await;
                }
            }
        })
    };
    let (clients, mut history, mut old) = ((0..6).map(client).collect(), History::default(), vec![0, 1, 2]);
    while !old.is_empty() {
        // An old instance in the middle of its job, as long as the job is with one.
        let working = async || instances.iter().position(Instance::runs_a_job);
        let working = eventually_some("a job", secs(30), working).await;
        let index = old.remove(old.iter().position(|index| *index == working).unwrap_or(0));
        history.add(instances[index].terminate().await);
        instances[index] = start().await;
        addresses.lock()[index] = instances[index].addr;
    }
    is_done.store(true, Ordering::Relaxed);
    ends(clients).await;
    for instance in &mut instances {
        history.add(instance.terminate().await);
    }
    assert!(history.len() > 30);
    history.check();
    redis.until_no_key("p:bills", secs(5)).await;
    let left = redis.keys("p:*").await;
    assert!(
        left.iter().all(|(key, _)| key.starts_with("p:queue:") || key == "p:job:::bills:done"),
        "{left:?}"
    );
}
