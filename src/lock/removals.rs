//! Tokens that this process is removing from the store while their requests have moved on:
//! releases in the background, and clean-ups. No acquisition is refused because of one of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use crate::clock::Moment;
use crate::key::LockKey;
use crate::store::OwnerToken;

/// More than a key has places. After an outage, it can have many more clean-ups.
const MAX_OF_KEY: usize = 256;

#[derive(Default)]
pub(super) struct Removals(Mutex<State>);

#[derive(Default)]
struct State {
    tokens: BTreeMap<(LockKey, u64), Arc<Leaving>>,
    last_id: u64,
}

/// A token that is being removed.
pub(super) struct Leaving {
    pub(super) token: OwnerToken,
    pub(super) by: RemovedBy,
    ended: SetOnce<()>,
    removals: Arc<Removals>,
    /// The whole key, also if the token has one of its places, and a number.
    id: (LockKey, u64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovedBy {
    /// The holder has returned at this time.
    Release(Moment),
    CleanUp,
}

/// Lists a token until it is dropped.
pub(super) struct Removal(Arc<Leaving>);

impl Removals {
    pub(super) fn start(self: &Arc<Self>, key: &LockKey, token: &OwnerToken, by: RemovedBy) -> Removal {
        let mut state = self.0.lock();
        state.last_id += 1;
        let leaving = Arc::new(Leaving {
            token: token.clone(),
            by,
            ended: SetOnce::new(),
            removals: Arc::clone(self),
            id: (key.whole().clone(), state.last_id),
        });
        state.tokens.insert(leaving.id.clone(), Arc::clone(&leaving));
        Removal(leaving)
    }

    /// The latest ones on all places of `key`.
    pub(super) fn of(&self, key: &LockKey) -> Vec<Arc<Leaving>> {
        let (state, key) = (self.0.lock(), key.whole());
        if state.tokens.is_empty() {
            return Vec::new();
        }
        let latest = state.tokens.range(..(key.clone(), u64::MAX)).rev().take(MAX_OF_KEY);
        latest.take_while(|((other, _), _)| other == key).map(|(_, leaving)| Arc::clone(leaving)).collect()
    }
}

impl Leaving {
    /// Waits until the token is removed, or that was given up.
    pub(super) async fn ended(&self) {
        self.ended.wait().await;
    }
}

impl Removal {
    /// When the holder has returned, if this is its release.
    pub(super) fn left(&self) -> Option<Moment> {
        match self.0.by {
            RemovedBy::Release(left) => Some(left),
            RemovedBy::CleanUp => None,
        }
    }
}

impl Drop for Removal {
    fn drop(&mut self) {
        self.0.removals.0.lock().tokens.remove(&self.0.id);
        let _ = self.0.ended.set(());
    }
}
