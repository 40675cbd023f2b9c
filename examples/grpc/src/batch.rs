//! A response stream whose work writes. The work runs in a task, because the stream ends with its client.

#![allow(clippy::disallowed_methods, reason = "a program has tasks of its own")]

use std::pin::Pin;

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;
use tokio_stream::{Stream, StreamExt, wrappers::UnboundedReceiverStream};
use tonic::{Response, Status};
use tower_redis_lock::{HeldLocks, OnDisconnect};

use crate::Bank;
use crate::accounts::DebitReply;

pub type Replies = Pin<Box<dyn Stream<Item = Result<DebitReply, Status>> + Send>>;

pub fn book_all(bank: Bank, locks: HeldLocks, account: u64, amounts: Vec<i64>) -> Response<Replies> {
    let (sender, replies) = unbounded_channel(); // a slow client must not stall the work
    let work = async move {
        for amount in amounts {
            let balance = bank.book(account, amount).await?;
            let _ = sender.send(DebitReply { balance }); // continue after a disconnect
        }
        Ok(())
    };
    respond(replies, tokio::spawn(async move { locks.run(work).await }))
}

pub fn respond(
    replies: UnboundedReceiver<DebitReply>,
    task: JoinHandle<Result<Result<(), Status>, impl Into<Status> + Send + 'static>>,
) -> Response<Replies> {
    let failure = tokio_stream::once(task).then(|task| task).filter_map(|end| match end {
        Ok(Ok(result)) => result.err(),
        Ok(Err(lost)) => Some(lost.into()),
        Err(_) => Some(Status::internal("the work panicked")),
    });
    let replies = UnboundedReceiverStream::new(replies).map(Ok).chain(failure.map(Err));
    let mut response = Response::<Replies>::new(Box::pin(replies));
    response.extensions_mut().insert(OnDisconnect::Stop); // the stream itself writes nothing
    response
}
