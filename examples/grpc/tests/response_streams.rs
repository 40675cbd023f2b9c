//! The recipe for response streams, with a tonic client and a real Redis.

#![allow(clippy::disallowed_methods, reason = "the rules of the crate's own code")]

#[path = "../src/accounts.rs"]
mod accounts;
#[path = "../src/batch.rs"]
mod batch;

use std::pin::Pin;

use accounts::accounts_client::AccountsClient;
use accounts::accounts_server::{Accounts, AccountsServer};
use accounts::{BatchRequest, DebitReply, DebitRequest, Entry, ExportRequest, ImportRow, TransferRequest};
use batch::book_all;
use test_support::doubles::gate::Gate;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tokio_stream::{Stream, StreamExt};
use tonic::service::LayerExt;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};
use tower_redis_lock::{LockLayer, LockSettingsBuilder, Locker, lock_key};

const KEY: &str = "bank:account";

// The amounts that `Bank::book` does not simply book.
const WAITS: i64 = -1;
const PANICS: i64 = -2;
const TIMES_OUT: i64 = -3;
const IS_REFUSED: i64 = -4;

#[derive(Clone)]
struct Bank {
    locker: Locker,
    gate: Gate,
}

impl Bank {
    async fn book(&self, _account: u64, amount: i64) -> Result<i64, Status> {
        if amount < 0 {
            self.gate.pass().await;
        }
        match amount {
            PANICS => std::panic::resume_unwind(Box::new("a row is broken")),
            TIMES_OUT => Err(Status::deadline_exceeded("the ledger did not answer")),
            IS_REFUSED => Err(Status::failed_precondition("the account is closed")),
            _ => Ok(amount),
        }
    }
}

#[tonic::async_trait]
impl Accounts for Bank {
    type BatchStream = batch::Replies;

    async fn batch(&self, call: Request<BatchRequest>) -> Result<Response<batch::Replies>, Status> {
        let (bank, locks) = (self.clone(), call.extensions().get().cloned());
        let amounts = call.into_inner().amounts;
        if let Some(locks) = locks {
            return Ok(book_all(bank, locks, 7, amounts));
        }
        let (locker, key, account) = (&self.locker, lock_key!("account")?, 7);
        Ok(locker.with_locks(&[key], async move |locks| book_all(bank, locks, account, amounts)).await?)
    }

    async fn debit(&self, _: Request<DebitRequest>) -> Result<Response<DebitReply>, Status> {
        Err(Status::unimplemented("debit"))
    }

    async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<DebitReply>, Status> {
        Err(Status::unimplemented("transfer"))
    }

    async fn import(&self, _: Request<Streaming<ImportRow>>) -> Result<Response<DebitReply>, Status> {
        Err(Status::unimplemented("import"))
    }

    type ExportStream = Pin<Box<dyn Stream<Item = Result<Entry, Status>> + Send>>;

    /// An ordinary stream, whose only entry waits at the gate.
    async fn export(&self, _: Request<ExportRequest>) -> Result<Response<Self::ExportStream>, Status> {
        let entries = tokio_stream::once(self.gate.clone()).then(async |gate| {
            gate.pass().await;
            Ok(Entry { amount: 1 })
        });
        Ok(Response::new(Box::pin(entries)))
    }
}

#[derive(Clone, Copy, Debug)]
enum Lock {
    Layer,
    InHandler,
}

/// A batch of three rows, whose second row waits at the gate.
struct Batch {
    redis: RedisServer,
    bank: Bank,
    replies: Streaming<DebitReply>,
}

/// A lock that was left to expire outlasts the test.
fn settings() -> LockSettingsBuilder {
    ttl_and_wait(secs(600), secs(30))
}

impl Batch {
    async fn start(lock: Lock, settings: LockSettingsBuilder, second_row: i64) -> Self {
        let redis = RedisServer::start().await;
        let bank = Bank { locker: redis_locker(&redis.url(), "bank:", settings), gate: Gate::new() };
        let locks = LockLayer::from_body_fn(bank.locker.clone(), async |_, _| lock_key!("account"));
        let (mut server, accounts) = (Server::builder(), AccountsServer::new(bank.clone()));
        let router = match lock {
            Lock::Layer => server.add_service(locks.named_layer(accounts)),
            Lock::InHandler => server.add_service(accounts),
        };
        let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(router.serve_with_incoming(listener));
        let mut client = AccountsClient::connect(url).await.unwrap();
        let call = client.batch(BatchRequest { amounts: vec![1, second_row, 3] });
        let mut replies = call.await.unwrap().into_inner();
        assert_eq!(replies.message().await.unwrap().unwrap().balance, 1);
        bank.gate.until_started(1).await;
        Self { redis, bank, replies }
    }

    /// The number of remaining replies, and the status.
    async fn end(&mut self) -> (usize, Code) {
        let mut rows = 0;
        loop {
            match within("the end of the stream", secs(60), self.replies.message()).await {
                Ok(Some(_)) => rows += 1,
                Ok(None) => return (rows, Code::Ok),
                Err(status) => return (rows, status.code()),
            }
        }
    }
}

#[tokio::test]
async fn stream_ends_with_internal_after_a_lost_lock_max_hold_or_a_drain_and_is_reset_after_a_panic() {
    let mut ends = Vec::new();
    for lock in [Lock::Layer, Lock::InHandler] {
        for cut in ["restart of Redis", "max_hold", "drain", "panic"] {
            let settings = if cut == "max_hold" { settings().max_hold(secs(3)) } else { settings() };
            let mut batch = Batch::start(lock, settings, PANICS).await;
            match cut {
                "restart of Redis" => batch.redis.restart().await,
                "drain" => assert_eq!(batch.bank.locker.drain(secs(0)).await.stopped(), 1),
                "panic" => batch.bank.gate.open_for(1),
                _ => {}
            }
            ends.push((lock, cut, batch.end().await));
        }
    }
    let code_after = |cut| if cut == "panic" { Code::Cancelled } else { Code::Internal };
    assert!(ends.iter().all(|(_, cut, end)| *end == (0, code_after(*cut))), "{ends:?}");
}

#[tokio::test]
async fn stream_ends_with_the_result_of_its_work_and_frees_the_key() {
    for lock in [Lock::Layer, Lock::InHandler] {
        for (row, end) in [(WAITS, (2, Code::Ok)), (IS_REFUSED, (0, Code::FailedPrecondition))] {
            let mut batch = Batch::start(lock, settings(), row).await;
            batch.bank.gate.open_for(1);
            assert_eq!(batch.end().await, end, "{lock:?}");
            batch.redis.until_no_key(KEY, secs(60)).await;
        }
    }
}

#[tokio::test]
async fn stream_behind_the_layer_that_passes_on_deadline_exceeded_keeps_its_key_busy() {
    let mut batch = Batch::start(Lock::Layer, settings(), TIMES_OUT).await;
    batch.bank.gate.open_for(1);
    assert_eq!(batch.end().await, (0, Code::DeadlineExceeded));
    batch.bank.locker.drain(secs(60)).await; // waits for any release
    assert!(batch.redis.get(KEY).await.is_some());
}

#[tokio::test]
async fn work_continues_under_its_lock_after_its_client_has_left_and_then_frees_the_key() {
    for lock in [Lock::Layer, Lock::InHandler] {
        let Batch { redis, bank, replies } = Batch::start(lock, settings(), WAITS).await;
        drop(replies);
        tokio::time::sleep(secs(1)).await; // time for the server to notice
        assert_eq!(bank.locker.inspect().held().len(), 1, "{lock:?}");
        bank.gate.open_for(1);
        redis.until_no_key(KEY, secs(60)).await;
    }
}

#[tokio::test]
async fn keys_of_nested_layers_are_freed_if_the_client_leaves_at_the_last_message_and_before_the_status() {
    for (layers, reads_status) in [(2, false), (3, false), (2, true), (3, true)] {
        let redis = RedisServer::start().await;
        let proxy = Proxy::to(redis.addr()).await;
        let bank = Bank { locker: redis_locker(&proxy.url(), "bank:", settings()), gate: Gate::new() };
        let locks = |name| {
            LockLayer::from_body_fn(bank.locker.clone(), move |_, _| async move { lock_key!("key", name) })
        };
        let two = locks(2).named_layer(locks(1).named_layer(AccountsServer::new(bank.clone())));
        let mut server = Server::builder();
        let router =
            if layers == 2 { server.add_service(two) } else { server.add_service(locks(3).named_layer(two)) };
        let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(router.serve_with_incoming(listener));
        let mut client = AccountsClient::connect(url).await.unwrap();
        let mut entries = client.export(ExportRequest::default()).await.unwrap().into_inner();
        assert_eq!(redis.keys("bank:*").await.len(), layers);
        proxy.delay_commands(ms(300));
        bank.gate.open_for(1);
        assert!(entries.message().await.unwrap().is_some());
        if reads_status {
            assert!(entries.message().await.unwrap().is_none());
            assert_eq!(redis.keys("bank:*").await, []);
        }
        drop(entries);
        eventually("free keys", secs(20), async || redis.keys("bank:*").await.is_empty()).await;
    }
}
