//! The recipes of `guide/hyper_and_tonic.md`, with a tonic server and client.

#![allow(clippy::disallowed_methods, reason = "the rules of the crate's own code")]

#[path = "../../src/accounts.rs"]
mod accounts;
mod faults;
#[path = "../../src/import.rs"]
mod import;
mod in_handler;
mod key_from_message;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use accounts::accounts_client::AccountsClient;
use accounts::accounts_server::Accounts;
use accounts::{DebitReply, DebitRequest, Entry, ExportRequest, ImportRow, TransferRequest};
use test_support::doubles::gate::Gate;
use test_support::guards::Guards;
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::AxumBody;
use tonic::transport::Channel;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};
use tower_redis_lock::{LockSettings, Locker, MemoryStore, lock_key};

const TOKEN: &str = "Bearer test";
const NEVER_REACHED: Duration = Duration::from_secs(30);

/// What the handler of `Transfer` records.
#[derive(Default)]
struct Transfers {
    started: AtomicUsize,
    running: AtomicUsize,
    most_running: AtomicUsize,
    /// If set, each handler waits here for the other handlers.
    barrier: Option<Barrier>,
    /// If set, each handler waits here for the test.
    gate: Option<Gate>,
    panics: bool,
}

struct Bank(Arc<Transfers>);

#[tonic::async_trait]
impl Accounts for Bank {
    async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<DebitReply>, Status> {
        let transfers = &self.0;
        transfers.started.fetch_add(1, SeqCst);
        let running = transfers.running.fetch_add(1, SeqCst) + 1;
        transfers.most_running.fetch_max(running, SeqCst);
        if let Some(barrier) = &transfers.barrier {
            barrier.wait().await;
        }
        if let Some(gate) = &transfers.gate {
            gate.pass().await;
        }
        assert!(!transfers.panics, "the handler has a bug");
        sleep(Duration::from_millis(20)).await; // the work
        transfers.running.fetch_sub(1, SeqCst);
        Ok(Response::new(DebitReply::default()))
    }

    async fn debit(&self, _: Request<DebitRequest>) -> Result<Response<DebitReply>, Status> {
        Ok(Response::new(DebitReply::default()))
    }

    async fn import(&self, _: Request<Streaming<ImportRow>>) -> Result<Response<DebitReply>, Status> {
        Ok(Response::new(DebitReply::default()))
    }

    type BatchStream = tokio_stream::Empty<Result<DebitReply, Status>>;

    async fn batch(&self, _: Request<accounts::BatchRequest>) -> Result<Response<Self::BatchStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }

    type ExportStream = tokio_stream::Empty<Result<Entry, Status>>;

    async fn export(&self, _: Request<ExportRequest>) -> Result<Response<Self::ExportStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }
}

fn locker(max_wait: Duration) -> Locker {
    let settings = LockSettings::builder().max_wait(max_wait).build().unwrap();
    Locker::builder(MemoryStore::new(), "p:").settings(settings).build().unwrap()
}

/// Serves the recipe until the test ends.
async fn serve(locker: &Locker, transfers: Transfers) -> (Channel, Arc<Transfers>) {
    let transfers = Arc::new(transfers);
    let router = key_from_message::router(locker.clone(), Bank(Arc::clone(&transfers)));
    let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(router.serve_with_incoming(listener));
    (Channel::from_shared(url).unwrap().connect().await.unwrap(), transfers)
}

fn signed_in<T>(message: T) -> Request<T> {
    let mut call = Request::new(message);
    call.metadata_mut().insert("authorization", TOKEN.parse().unwrap());
    call
}

async fn transfer(channel: Channel, from: u64, to: u64) -> Result<(), Status> {
    AccountsClient::new(channel).transfer(signed_in(TransferRequest { from, to, amount: 1 })).await.map(drop)
}

#[tokio::test]
async fn concurrent_calls_for_one_account_do_not_overlap() {
    let (channel, transfers) = serve(&locker(NEVER_REACHED), Transfers::default()).await;
    let accounts = (10..14).flat_map(|other| [(7, other), (other + 10, 7)]);
    let calls: JoinSet<_> = accounts.map(|(from, to)| transfer(channel.clone(), from, to)).collect();
    for reply in calls.join_all().await {
        reply.unwrap();
    }
    assert_eq!((transfers.started.load(SeqCst), transfers.most_running.load(SeqCst)), (8, 1));
}

#[tokio::test]
async fn calls_for_different_accounts_run_concurrently() {
    let transfers = Transfers { barrier: Some(Barrier::new(2)), ..Transfers::default() };
    let (channel, _) = serve(&locker(Duration::ZERO), transfers).await;
    let both = async { tokio::try_join!(transfer(channel.clone(), 1, 2), transfer(channel.clone(), 3, 4)) };
    timeout(NEVER_REACHED, both).await.unwrap().unwrap();
}

#[tokio::test]
async fn anonymous_call_gets_unauthenticated_without_reaching_the_lock() {
    let locker = locker(Duration::ZERO);
    let (channel, transfers) = serve(&locker, Transfers::default()).await;
    let anonymous = async || {
        let call = TransferRequest { from: 7, to: 8, amount: 1 };
        AccountsClient::new(channel.clone()).transfer(call).await.unwrap_err().code()
    };
    assert_eq!(anonymous().await, Code::Unauthenticated);

    let busy = locker.guard_within(&lock_key!("account", 7).unwrap(), NEVER_REACHED).await.unwrap();
    assert_eq!(transfer(channel.clone(), 7, 8).await.unwrap_err().code(), Code::Aborted);
    assert_eq!(anonymous().await, Code::Unauthenticated);
    drop(busy);

    // A drained locker refuses every call that reaches it, even for a free key.
    assert_eq!(locker.drain(NEVER_REACHED).await.stopped(), 0);
    assert_eq!(transfer(channel.clone(), 7, 8).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(anonymous().await, Code::Unauthenticated);
    assert_eq!(transfers.started.load(SeqCst), 0);
}

#[tokio::test]
async fn compressed_call_gets_invalid_argument_and_does_not_run() {
    /// `TransferRequest { from: 7, to: 8, amount: 1 }`, compressed with gzip.
    const MESSAGE: &[u8] =
        &[31, 139, 8, 0, 0, 0, 0, 0, 2, 3, 227, 96, 23, 224, 144, 96, 4, 0, 54, 81, 167, 68, 6, 0, 0, 0];
    let (mut channel, transfers) = serve(&locker(NEVER_REACHED), Transfers::default()).await;
    let is_compressed = [1];
    let frame = [&is_compressed[..], &(MESSAGE.len() as u32).to_be_bytes(), MESSAGE].concat();
    let call = http::Request::post("/accounts.Accounts/Transfer")
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip")
        .header("authorization", TOKEN)
        .body(Body::new(AxumBody::from(frame)))
        .unwrap();
    poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let status = Status::from_header_map(channel.call(call).await.unwrap().headers()).unwrap();
    // The text shows that the recipe's decoder refused the call, and not tonic or prost.
    assert_eq!(status.message(), "expected one message without compression");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_eq!(transfers.started.load(SeqCst), 0);
}

#[tokio::test]
async fn method_runs_without_a_lock_only_if_the_key_function_lists_it() {
    let (channel, _) = serve(&locker(NEVER_REACHED), Transfers::default()).await;
    let mut client = AccountsClient::new(channel);
    client.export(signed_in(ExportRequest {})).await.unwrap();
    let status = client.debit(signed_in(DebitRequest { amount: 1 })).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}
