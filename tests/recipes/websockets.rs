//! "WebSockets" in `guide/streams.md`. The recipe runs in a second process, which gets SIGTERM.

use std::env;
use std::process::Command;
use std::time::Instant;

use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt};
use rustix::process::Signal;
use test_support::doubles::{logged::Logged, recorded::Recorded};
use test_support::eventually::{ms, secs, within};
use test_support::lockers::patient_locker;
use test_support::process::Process;
use test_support::redis_server::{RedisServer, connect as connect_to_redis};
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio_tungstenite::tungstenite::{Message as Frame, protocol::frame::coding::CloseCode};
use tokio_tungstenite::{WebSocketStream, client_async};
use tower_redis_lock::{redis, telemetry::names::WAITING};

test_support::recipe!("guide/streams.md", "fn serve_bids");

/// Only the second process has this variable. Its Redis stores the locks, and stands for the database.
const URL: &str = "AUCTION_REDIS_URL";
const SHUTTING_DOWN: &str = "The service is shutting down";

/// Waits until the test sets the key `commit`, and then adds the bid to the list `placed`.
async fn place_bid(_lot: u64, bid: String) -> String {
    println!("writing {bid}");
    let mut database = connect_to_redis(env::var(URL).unwrap()).await.unwrap();
    while !redis::Cmd::exists("commit").query_async::<bool>(&mut database).await.unwrap() {
        tokio::time::sleep(ms(10)).await;
    }
    redis::Cmd::rpush("placed", &bid).exec_async(&mut database).await.unwrap();
    format!("placed {bid}")
}

/// Serves until SIGTERM, and prints how many bids wait for a lock.
async fn serve(url: &str) {
    let (recorded, logged) = (Recorded::start(), Logged::start());
    let mut terminate = signal(SignalKind::terminate()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("listening on {}", listener.local_addr().unwrap());
    let report_waiters = async {
        loop {
            println!("waiting: {};", recorded.sum(WAITING, &[]));
            tokio::time::sleep(ms(100)).await;
        }
    };
    tokio::select! {
        served = serve_bids(listener, patient_locker(url), terminate.recv()) => served.unwrap(),
        () = report_waiters => {}
    }
    assert_eq!(logged.lines_with("server dropped"), [""; 0], "the shutdown took its whole timeout");
}

type Client = WebSocketStream<TcpStream>;

struct Auction {
    process: Process,
    address: String,
    redis: RedisServer,
}

impl Auction {
    /// Starts the current test again. In that process, this serves the recipe and returns `None`.
    async fn start() -> Option<Self> {
        if let Ok(url) = env::var(URL) {
            serve(&url).await;
            return None;
        }
        let redis = RedisServer::start().await;
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["--nocapture", "--exact", std::thread::current().name().unwrap()])
            .env(URL, redis.url());
        let process = Process::start(&mut command, "it is this test program");
        let address = process.stdout.until("listening on").await.rsplit(' ').next().unwrap().to_owned();
        Some(Self { process, address, redis })
    }

    async fn connect(&self, lot: &str) -> Client {
        let stream = TcpStream::connect(&self.address).await.unwrap();
        client_async(format!("ws://{}/lots/{lot}/live", self.address), stream).await.unwrap().0
    }

    async fn bid(&self, lot: &str, bid: &str) -> Client {
        let mut client = self.connect(lot).await;
        client.send(bid.into()).await.unwrap();
        client
    }

    async fn allow_commits(&self) {
        self.redis.command(&["SET", "commit", ""]).await
    }

    /// Waits for a successful exit that leaves no lock, and returns the bids in the database.
    async fn placed_at_exit(&mut self) -> Vec<String> {
        assert!(self.process.wait_exit(secs(60)).await.success());
        assert_eq!(self.redis.keys("p:lot:*").await, []);
        self.redis.command(&["LRANGE", "placed", "0", "-1"]).await
    }
}

async fn next_frame(client: &mut Client) -> Frame {
    within("a frame", secs(60), client.next()).await.expect("the socket is open").unwrap()
}

async fn answer(client: &mut Client) -> String {
    next_frame(client).await.into_text().unwrap().to_string()
}

/// Asserts a close frame, and then an end of the connection without a reset.
async fn check_closed(mut client: Client) {
    let frame = next_frame(&mut client).await;
    assert!(matches!(&frame, Frame::Close(Some(close)) if close.code == CloseCode::Away), "{frame:?}");
    let end = within("the end of the socket", secs(60), client.next()).await;
    assert!(end.is_none(), "{end:?}");
}

#[tokio::test]
async fn sigterm_lets_thirty_waiting_bids_acquire_their_lock_and_sends_each_listener_a_close_frame() {
    let Some(mut auction) = Auction::start().await else { return };
    let mut bidders = vec![auction.bid("7", "0").await];
    auction.process.stdout.until("writing 0").await;
    for bid in 1..=30 {
        bidders.push(auction.bid("07", &bid.to_string()).await);
    }
    auction.process.stdout.until("waiting: 30;").await;
    let listeners = join_all((0..50).map(|_| auction.connect("7"))).await;

    let signalled = Instant::now();
    auction.process.signal(Signal::TERM);
    join_all(listeners.into_iter().map(check_closed)).await;
    auction.allow_commits().await;
    let answers = join_all(bidders.into_iter().map(async |mut bidder| {
        let answer = answer(&mut bidder).await;
        // On a busy machine, the first tenth of the timeout can end before a bid has its lock.
        assert!(
            answer != SHUTTING_DOWN || signalled.elapsed() >= secs(2),
            "refused before the drain was due"
        );
        check_closed(bidder).await;
        answer
    }))
    .await;
    let mut confirmed: Vec<_> = answers.into_iter().filter(|answer| answer != SHUTTING_DOWN).collect();
    let mut placed: Vec<_> =
        auction.placed_at_exit().await.iter().map(|bid| format!("placed {bid}")).collect();
    confirmed.sort();
    placed.sort();
    assert_eq!(confirmed, placed);
}

#[tokio::test]
async fn drain_refuses_a_waiting_bid_and_the_running_one_is_answered_although_unread_bids_follow_it() {
    let Some(mut auction) = Auction::start().await else { return };
    let mut running = auction.bid("7", "first").await;
    auction.process.stdout.until("writing first").await;
    for _ in 0..100 {
        running.send("unread".into()).await.unwrap();
    }
    let mut waiting = auction.bid("7", "second").await;
    auction.process.stdout.until("waiting: 1;").await;

    auction.process.signal(Signal::TERM);
    assert_eq!(answer(&mut waiting).await, SHUTTING_DOWN);
    check_closed(waiting).await;
    auction.allow_commits().await;
    assert_eq!(answer(&mut running).await, "placed first");
    check_closed(running).await;
    assert_eq!(auction.placed_at_exit().await, ["first"]);
}

#[tokio::test]
async fn bid_whose_client_resets_finishes_under_its_lock_and_an_open_socket_holds_no_lock() {
    let Some(mut auction) = Auction::start().await else { return };
    let leaving = auction.bid("7", "first").await;
    auction.process.stdout.until("writing first").await;
    leaving.get_ref().set_zero_linger().unwrap();
    drop(leaving);
    let mut staying = auction.connect("+7").await;
    staying.send(Frame::Ping("".into())).await.unwrap();
    assert!(next_frame(&mut staying).await.is_pong());
    staying.send("second".into()).await.unwrap();
    auction.process.stdout.until("waiting: 1;").await;
    assert_eq!(auction.process.stdout.find("writing second"), None);

    auction.allow_commits().await;
    assert_eq!(answer(&mut staying).await, "placed second");
    assert_eq!(answer(&mut auction.bid("7", "third").await).await, "placed third");
    // `staying` never reads the close frame, which must not keep the server until its timeout.
    auction.process.signal(Signal::TERM);
    assert_eq!(auction.placed_at_exit().await, ["first", "second", "third"]);
}

#[tokio::test]
async fn bid_that_loses_its_lock_is_answered_with_the_loss_and_its_socket_stays_usable() {
    let Some(auction) = Auction::start().await else { return };
    let mut client = auction.bid("7", "first").await;
    auction.process.stdout.until("writing first").await;
    let () = auction.redis.command(&["DEL", "p:lot:7"]).await;
    assert_eq!(answer(&mut client).await, "The lock was lost before the request was done");
    auction.allow_commits().await;
    client.send("second".into()).await.unwrap();
    assert_eq!(answer(&mut client).await, "placed second");
}
