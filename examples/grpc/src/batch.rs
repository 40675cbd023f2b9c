//! A response stream whose work writes. The work runs in a task, because the stream ends with its client.

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use tower_redis_lock::{HeldLocks, OnDisconnect};

use crate::Bank;
use crate::accounts::DebitReply;

pub type Replies = ReceiverStream<Result<DebitReply, Status>>;

pub fn book_all(bank: Bank, locks: HeldLocks, account: u64, amounts: Vec<i64>) -> Response<Replies> {
    let (sender, replies) = tokio::sync::mpsc::channel(16);
    tokio::spawn(async move {
        let work = async {
            for amount in amounts {
                let balance = bank.book(account, amount).await;
                let _ = sender.send(Ok(DebitReply { balance })).await; // continue after a disconnect
            }
        };
        if let Err(lost) = locks.run(work).await {
            let _ = sender.send(Err(lost.into())).await;
        }
    });
    let mut response = Response::new(Replies::new(replies));
    response.extensions_mut().insert(OnDisconnect::Stop); // the stream itself writes nothing
    response
}
