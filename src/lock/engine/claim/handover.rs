//! Transfers a lock directly to the next waiter in this process, using a single store command.
//!
//! `table/handover.rs` chooses the receiver. This file sends the command, and reports its result.

use std::mem::DropGuard;

use super::End;
use super::cleanup::Cleanup;
use crate::clock::Moment;
use crate::lock::engine::LockContext;
use crate::lock::engine::outage::MeteredStore;
use crate::lock::engine::table::{Handover, Recipient};
use crate::store::{Owned, Release, StoreError};

/// Tells the request that receives a lock whether the handover worked.
fn report(context: &LockContext, receiver: &Recipient, result: Handover) {
    let LockContext { engine, metrics, .. } = context;
    let follow_up = engine.table.handed_over(receiver, result, engine.clock.now());
    // If the receiving request was dropped while the command was in flight, its token may now
    // hold the lock and must be removed.
    if let Some(leftover) = follow_up.leftover {
        Cleanup::new(engine, metrics, leftover, &receiver.options, None).start(End::MaybeStored);
    }
}

/// Hands the lock over. If the store refuses the command, the lock is released instead.
pub(crate) async fn hand_over(
    context: &LockContext,
    store: &dyn MeteredStore,
    owned: Owned<'_>,
    receiver: Box<Recipient>,
    sent: Moment,
) -> Result<Release, StoreError> {
    // The receiver gets a result even if the releasing request is dropped or panics.
    let mut result = DropGuard::new(Handover::Unanswered, |result| report(context, &receiver, result));
    match store.hand_over(owned, &receiver.token, receiver.options.ttl).await {
        Ok(Release::Released) => {
            *result = Handover::Done { sent };
            drop(result);
            context.metrics.handed_over();
            context.metrics.log().debug(owned.key, format_args!("lock handed over within this process"));
            Ok(Release::Released)
        }
        Err(error) if error.is_unresolved() => Err(error),
        Err(_) => {
            *result = Handover::Refused;
            store.release(owned).await
        }
        Ok(release) => {
            *result = Handover::Refused;
            Ok(release)
        }
    }
}
