//! A response stream whose work writes. The work runs in a task, because the stream ends with its client.

use tonic::{Response, Status};
use tower_redis_lock::{HeldLocks, LockedStream};

use crate::Bank;
use crate::accounts::DebitReply;

pub type Replies = LockedStream<DebitReply, Status>;

pub fn book_all(bank: Bank, locks: HeldLocks, account: u64, amounts: Vec<i64>) -> Response<Replies> {
    Response::new(locks.stream(async move |replies| {
        for amount in amounts {
            let balance = bank.book(account, amount).await?;
            let _ = replies.send(DebitReply { balance }); // continue after a disconnect
        }
        Ok(())
    }))
}
