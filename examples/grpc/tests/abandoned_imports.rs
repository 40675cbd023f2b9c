//! The recipe for client streams, with tonic clients that give up after 3 of 10 rows.

#![allow(clippy::disallowed_methods, reason = "the rules of the crate's own code")]

#[path = "../src/accounts.rs"]
mod accounts;
#[path = "../src/import.rs"]
mod import;

use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use accounts::accounts_client::AccountsClient;
use accounts::accounts_server::{Accounts, AccountsServer};
use accounts::{DebitReply, DebitRequest, Entry, ExportRequest, ImportRow, TransferRequest};
use test_support::guards::Guards;
use test_support::lockers::{builder_on, ttl_and_wait};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::LayerExt;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};
use tower_redis_lock::{LockLayer, Locker, MemoryStore, lock_key};

const CLIENT_TIMEOUT: Duration = Duration::from_millis(10);
const SLOW_STEP: Duration = Duration::from_millis(20);
const NEVER_REACHED: Duration = Duration::from_mins(2);

#[derive(Default)]
struct Importer {
    before_reading: Duration,
    before_commit: Duration,
    started: Notify,
    /// If set, the handler takes the lock itself.
    locker: Option<Locker>,
    /// The number of rows in each commit.
    commits: Mutex<Vec<usize>>,
}

#[tonic::async_trait]
impl Accounts for Importer {
    async fn import(&self, call: Request<Streaming<ImportRow>>) -> Result<Response<DebitReply>, Status> {
        if let Some(locker) = &self.locker {
            let read = |_| {
                self.started.notify_one();
                import::all_amounts(call.into_inner())
            };
            locker.with_lock(&lock_key!("account")?, read).await??;
            return Ok(Response::new(DebitReply::default()));
        }
        self.started.notify_one();
        if !self.before_reading.is_zero() {
            sleep(self.before_reading).await;
        }
        let amounts = import::all_amounts(call.into_inner()).await?;
        if !self.before_commit.is_zero() {
            sleep(self.before_commit).await;
        }
        self.commits.lock().unwrap().push(amounts.len());
        Ok(Response::new(DebitReply::default()))
    }

    async fn debit(&self, _: Request<DebitRequest>) -> Result<Response<DebitReply>, Status> {
        Err(Status::unimplemented("debit"))
    }

    async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<DebitReply>, Status> {
        Err(Status::unimplemented("transfer"))
    }

    type BatchStream = tokio_stream::Empty<Result<DebitReply, Status>>;

    async fn batch(&self, _: Request<accounts::BatchRequest>) -> Result<Response<Self::BatchStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }

    type ExportStream = tokio_stream::Empty<Result<Entry, Status>>;

    async fn export(&self, _: Request<ExportRequest>) -> Result<Response<Self::ExportStream>, Status> {
        Err(Status::unimplemented("export"))
    }
}

fn ten_rows() -> impl Iterator<Item = ImportRow> {
    (1..=10).map(|amount| ImportRow { amount, is_last: amount == 10 })
}

/// Returns a call, and its producer, which stalls after three rows.
fn stalling_call() -> (Request<ReceiverStream<ImportRow>>, impl Future<Output = ()>) {
    let (sender, rows) = mpsc::channel(10);
    let producer = async move {
        for row in ten_rows().take(3) {
            let _ = sender.send(row).await; // fails if the deadline has passed already
        }
        pending().await
    };
    (Request::new(ReceiverStream::new(rows)), producer)
}

async fn give_up_after_a_timeout(client: &mut AccountsClient<Channel>, importer: &Importer) {
    let (call, producer) = stalling_call();
    let mut both = Box::pin(async { tokio::join!(client.import(call), producer) });
    // Starts the timeout only when the handler runs, so that a slow machine tests the same case.
    tokio::select! {
        _ = &mut both => unreachable!("the producer never ends"),
        started = timeout(NEVER_REACHED, importer.started.notified()) => started.unwrap(),
    }
    timeout(CLIENT_TIMEOUT, both).await.unwrap_err();
}

async fn give_up_at_the_deadline(client: &mut AccountsClient<Channel>, _: &Importer) {
    let (mut call, producer) = stalling_call();
    call.set_timeout(CLIENT_TIMEOUT);
    tokio::select! {
        reply = client.import(call) => drop(reply.unwrap_err()),
        () = producer => unreachable!("the producer never ends"),
    }
}

/// Abandons 100 calls to each of three handlers, and completes one.
async fn check(give_up: impl AsyncFn(&mut AccountsClient<Channel>, &Importer)) {
    let mut commits = Vec::new();
    for importer in [
        Importer::default(),
        Importer { before_reading: SLOW_STEP, ..Importer::default() },
        Importer { before_commit: SLOW_STEP, ..Importer::default() },
    ] {
        let (importer, locker) = (Arc::new(importer), Locker::new(MemoryStore::new(), "p:").unwrap());
        let locks = LockLayer::from_body_fn(locker.clone(), async |_, _| lock_key!("account"))
            .read_body_if(|_| false)
            .max_wait(NEVER_REACHED);
        let service = locks.named_layer(AccountsServer::from_arc(Arc::clone(&importer)));
        let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(Server::builder().add_service(service).serve_with_incoming(listener));
        let mut client = AccountsClient::connect(url.clone()).await.unwrap();
        for _ in 0..100 {
            give_up(&mut client, &importer).await;
            drop(locker.guard_within(&lock_key!("account").unwrap(), NEVER_REACHED).await.unwrap());
        }
        let mut client = AccountsClient::connect(url).await.unwrap();
        client.import(tokio_stream::iter(ten_rows())).await.unwrap();
        assert_eq!(locker.drain(NEVER_REACHED).await.stopped(), 0);
        commits.append(&mut importer.commits.lock().unwrap());
    }
    assert_eq!(commits, [10; 3], "{} commits", commits.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn none_of_300_imports_commits_a_part_if_the_client_drops_its_call_and_its_producer() {
    check(give_up_after_a_timeout).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn none_of_300_imports_commits_a_part_if_the_call_reaches_its_deadline() {
    check(give_up_at_the_deadline).await;
}

/// Starts an import on a connection of its own, and gives it up once its handler runs.
async fn give_up(way: &str, server: SocketAddr, importer: &Importer) {
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", relay.local_addr().unwrap());
    let is_reset = way == "reset connection";
    let relay = tokio::spawn(async move {
        let mut to_server = TcpStream::connect(server).await.unwrap();
        if is_reset {
            to_server.set_zero_linger().unwrap();
        }
        copy_bidirectional(&mut relay.accept().await.unwrap().0, &mut to_server).await
    });
    let (mut client, (mut call, producer)) = (AccountsClient::connect(url).await.unwrap(), stalling_call());
    if way == "deadline" {
        call.set_timeout(Duration::from_secs(3));
    }
    let (call, producer) = (tokio::spawn(async move { client.import(call).await }), tokio::spawn(producer));
    timeout(NEVER_REACHED, importer.started.notified()).await.unwrap();
    match way {
        "dropped call and rows" => {
            [call.abort_handle(), producer.abort_handle()].iter().for_each(|it| it.abort())
        }
        "dropped call" => call.abort(),
        "closed connection" | "reset connection" => relay.abort(),
        _ => {}
    }
    assert!(!matches!(call.await, Ok(Ok(_))), "{way}");
}

#[tokio::test]
async fn import_that_its_client_gives_up_in_any_way_frees_its_key() {
    let ways = ["dropped call and rows", "dropped call", "deadline", "closed connection", "reset connection"];
    let mut cases = JoinSet::new();
    for (way, has_layer) in ways.into_iter().flat_map(|way| [(way, true), (way, false)]) {
        cases.spawn(async move {
            // The wait ends before a lock expires, and before `all_amounts` gives up on a silent client.
            let settings = ttl_and_wait(NEVER_REACHED, Duration::from_secs(20));
            let locker = builder_on(MemoryStore::new(), "p:", settings).build().unwrap();
            let importer =
                Arc::new(Importer { locker: (!has_layer).then(|| locker.clone()), ..Importer::default() });
            let locks = LockLayer::from_body_fn(locker.clone(), async |_, _| lock_key!("account"));
            let (mut server, accounts) = (Server::builder(), AccountsServer::from_arc(Arc::clone(&importer)));
            let router = if has_layer {
                server.add_service(locks.read_body_if(|_| false).named_layer(accounts))
            } else {
                server.add_service(accounts)
            };
            let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
            let address = listener.local_addr().unwrap();
            tokio::spawn(router.serve_with_incoming(listener));
            give_up(way, address, &importer).await;
            (way, has_layer, locker.with_lock(&lock_key!("account").unwrap(), async |_| ()).await.is_ok())
        });
    }
    let cases = cases.join_all().await;
    assert!(cases.iter().all(|&(.., is_free)| is_free), "{cases:?}");
}
