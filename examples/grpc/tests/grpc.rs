//! A tonic client of the running service.

#[path = "../src/accounts.rs"]
mod accounts;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use accounts::accounts_client::AccountsClient;
use accounts::{BatchRequest, DebitReply, DebitRequest, Entry, ExportRequest, ImportRow, TransferRequest};
use tokio_stream::Stream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

struct Service(Child, String);

impl Service {
    fn start() -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_grpc"));
        command.env_remove("REDIS_URL").env("LISTEN", "localhost:0").stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let line = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Self(process, line.trim_start_matches("listening on ").to_owned())
    }

    async fn client(&self) -> AccountsClient<Channel> {
        AccountsClient::connect(self.1.clone()).await.unwrap()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn for_account<T>(account: &'static str, message: T) -> Request<T> {
    let mut call = Request::new(message);
    call.metadata_mut().insert("account", account.parse().unwrap());
    call
}

async fn debit(client: &AccountsClient<Channel>, account: &'static str) -> Result<i64, Status> {
    let call = client.clone().debit(for_account(account, DebitRequest { amount: 1 })).await;
    call.map(|reply| reply.into_inner().balance)
}

#[tokio::test]
async fn calls_for_an_account_run_one_after_the_other() {
    let service = Service::start();
    let client = service.client().await;
    let debit = async |account| debit(&client, account).await.unwrap();
    // Three spellings of one number.
    let (a, b, c) = tokio::join!(debit("7"), debit("07"), debit("+7"));
    let mut balances = [a, b, c];
    balances.sort();
    assert_eq!(balances, [-3, -2, -1]);
}

#[tokio::test]
async fn concurrent_grpc_transfers_lock_both_accounts_and_lose_no_update() {
    let service = Service::start();
    let client = service.client().await;
    let transfer =
        async |from, to, amount| client.clone().transfer(TransferRequest { from, to, amount }).await;
    tokio::try_join!(transfer(7, 8, 100), transfer(8, 7, 10), debit(&client, "8")).unwrap();
    // No entry was overwritten.
    assert_eq!(tokio::try_join!(debit(&client, "7"), debit(&client, "8")).unwrap(), (-91, 88));
}

#[tokio::test]
async fn stream_holds_the_lock_until_it_ends() {
    let service = Service::start();
    let mut client = service.client().await;
    for _ in 0..15 {
        debit(&client, "7").await.unwrap();
    }
    let mut entries = client.export(for_account("7", ExportRequest {})).await.unwrap().into_inner();
    assert_eq!(entries.message().await.unwrap().unwrap().amount, -1);

    assert_eq!(debit(&client, "7").await.unwrap_err().code(), Code::Aborted); // after max_wait, 1 s
    assert_eq!(debit(&client, "8").await.unwrap(), -1);

    while entries.message().await.unwrap().is_some() {}
    assert_eq!(debit(&client, "7").await.unwrap(), -16);
}

#[tokio::test]
async fn batch_whose_client_leaves_finishes_under_its_lock_and_then_frees_the_account() {
    let service = Service::start();
    let mut client = service.client().await;
    let mut replies =
        client.batch(for_account("7", BatchRequest { amounts: vec![10; 5] })).await.unwrap().into_inner();
    assert_eq!(replies.message().await.unwrap().unwrap().balance, 10);
    drop(replies);
    // Each refusal takes 1 s, so a lock that was left to expire would outlast these calls.
    for _ in 0..15 {
        match debit(&client, "7").await {
            Ok(balance) => return assert_eq!(balance, 49),
            Err(status) => assert_eq!(status.code(), Code::Aborted),
        }
    }
    panic!("the account stays locked");
}

#[tokio::test]
async fn batch_whose_second_amount_overflows_ends_with_out_of_range() {
    let service = Service::start();
    let call = for_account("7", BatchRequest { amounts: vec![i64::MAX, 1] });
    let mut replies = service.client().await.batch(call).await.unwrap().into_inner();
    assert_eq!(replies.message().await.unwrap().unwrap().balance, i64::MAX);
    assert_eq!(replies.message().await.unwrap_err().code(), Code::OutOfRange);
}

#[tokio::test]
async fn call_waits_no_longer_than_its_deadline() {
    let service = Service::start();
    let mut client = service.client().await;
    debit(&client, "7").await.unwrap();
    debit(&client, "7").await.unwrap();
    let entries = client.export(for_account("7", ExportRequest {})).await.unwrap();

    let mut call = for_account("7", DebitRequest { amount: 1 });
    call.set_timeout(Duration::from_millis(50));
    let status = tokio::time::timeout(Duration::from_secs(1), client.debit(call)).await.unwrap().unwrap_err();
    assert!([Code::Aborted, Code::Cancelled, Code::DeadlineExceeded].contains(&status.code()), "{status}");

    // The server counts the deadline from the call's arrival, so it can still be waiting after the
    // client gave up. Another call on the same connection shows that the first one has arrived.
    debit(&client, "8").await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;

    // The call was not handled later.
    drop(entries);
    assert_eq!(debit(&client, "7").await.unwrap(), -3);
}

#[tokio::test]
async fn health_check_without_an_account_id_bypasses_the_lock() {
    let service = Service::start();
    let mut client = Grpc::new(Channel::from_shared(service.1.clone()).unwrap().connect().await.unwrap());
    client.ready().await.unwrap();
    let codec = ProstCodec::<DebitRequest, DebitReply>::default();
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let status = client.unary(Request::new(DebitRequest { amount: 1 }), path, codec).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented); // this server has no such service
}

#[tokio::test]
async fn call_without_an_account_id_fails_with_invalid_argument() {
    let service = Service::start();
    let status = service.client().await.debit(DebitRequest { amount: 1 }).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}

/// A `DebitRequest` with a field that the service skips.
#[derive(Clone, PartialEq, prost::Message)]
struct Padded {
    #[prost(bytes = "vec", tag = "15")]
    padding: Vec<u8>,
}

#[tokio::test]
async fn grpc_message_of_4_mib_is_accepted_through_the_lock_layer() {
    let service = Service::start();
    let mut client = Grpc::new(Channel::from_shared(service.1.clone()).unwrap().connect().await.unwrap());
    client.ready().await.unwrap();
    let message = Padded { padding: vec![0; 4 * 1024 * 1024 - 5] };
    assert_eq!(prost::Message::encoded_len(&message), 4 * 1024 * 1024);
    let path = PathAndQuery::from_static("/accounts.Accounts/Debit");
    let codec = ProstCodec::<Padded, DebitReply>::default();
    client.unary(for_account("7", message), path, codec).await.unwrap();
}

#[tokio::test]
async fn import_is_committed_only_if_its_last_row_arrives() {
    let service = Service::start();
    let mut client = service.client().await;
    let rows = |count| tokio_stream::iter((1..=count).map(|row| ImportRow { amount: 1, is_last: row == 10 }));
    for count in [0, 3] {
        let status = client.import(for_account("7", rows(count))).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
    }
    assert_eq!(client.import(for_account("7", rows(10))).await.unwrap().into_inner().balance, 10);
}

/// Calls a method that the service lacks, and returns the status code.
async fn call_refund(service: &Service, call: Request<impl Stream<Item = Entry> + Send + 'static>) -> Code {
    let mut client = Grpc::new(Channel::from_shared(service.1.clone()).unwrap().connect().await.unwrap());
    client.ready().await.unwrap();
    let path = PathAndQuery::from_static("/accounts.Accounts/Refund");
    let codec = ProstCodec::<Entry, DebitReply>::default();
    client.client_streaming(call, path, codec).await.unwrap_err().code()
}

#[tokio::test]
async fn unknown_method_without_metadata_gets_unimplemented() {
    let call = Request::new(tokio_stream::once(Entry { amount: 1 }));
    assert_eq!(call_refund(&Service::start(), call).await, Code::Unimplemented);
}

#[tokio::test]
async fn unknown_method_with_an_open_stream_gets_unimplemented() {
    let call = for_account("7", tokio_stream::pending());
    assert_eq!(call_refund(&Service::start(), call).await, Code::Unimplemented);
}

#[tokio::test]
async fn unknown_method_gets_unimplemented_while_its_account_is_busy() {
    let service = Service::start();
    let client = service.client().await;
    // An import holds the lock while it waits for its rows.
    let mut importer = client.clone();
    let import = importer.import(for_account("7", tokio_stream::pending()));
    let refund = async {
        let busy = loop {
            if let Err(status) = debit(&client, "7").await {
                break status;
            }
        };
        assert_eq!(busy.code(), Code::Aborted);
        call_refund(&service, for_account("7", tokio_stream::once(Entry { amount: 1 }))).await
    };
    tokio::select! {
        reply = import => panic!("the import ended: {reply:?}"),
        code = refund => assert_eq!(code, Code::Unimplemented),
    }
}
