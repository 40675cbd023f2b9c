//! A response stream whose work writes. The work runs in a task, because the stream ends with its client.

#![allow(clippy::disallowed_methods, reason = "a program has tasks of its own")]

use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Response, Status};
use tower_redis_lock::{HeldLocks, OnDisconnect};

use crate::Bank;
use crate::accounts::DebitReply;

pub type Replies = UnboundedReceiverStream<Result<DebitReply, Status>>;

pub fn book_all(bank: Bank, locks: HeldLocks, account: u64, amounts: Vec<i64>) -> Response<Replies> {
    let (sender, replies) = tokio::sync::mpsc::unbounded_channel(); // a slow client must not stall the work
    tokio::spawn(async move {
        let work = async {
            for amount in amounts {
                let balance = bank.book(account, amount).await;
                let _ = sender.send(Ok(DebitReply { balance })); // continue after a disconnect
            }
        };
        if let Err(lost) = locks.run(work).await {
            let _ = sender.send(Err(lost.into()));
        }
    });
    let mut response = Response::new(Replies::new(replies));
    response.extensions_mut().insert(OnDisconnect::Stop); // the stream itself writes nothing
    response
}
