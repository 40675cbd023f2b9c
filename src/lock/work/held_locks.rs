//! [`HeldLocks`]: the handles of all locks of some work.

use std::ops::Deref;
use std::slice;
use std::sync::Arc;

use super::held_lock::HeldLock;
use super::hold::Hold;

/// The locks of a request or a call: a slice with one [`HeldLock`] per key, in the order in which
/// the keys were listed. Duplicate keys refer to the same lock.
///
/// [`Locker::with_locks`](crate::Locker::with_locks) passes this to its work. In axum, it is an
/// extractor. In hyper and tonic, it is in the extensions of every locked request. Like a `HeldLock`,
/// it keeps its locks until it and its clones are dropped.
///
/// With nested layers, the slice has only the locks of the innermost layer. The value also keeps those of
/// the outer layers, and [`run`](Self::run) and [`stream`](Self::stream) watch them.
///
/// ```
/// use tower_redis_lock::{HeldLocks, Rejection};
///
/// async fn transfer(locks: HeldLocks) -> Result<String, Rejection> {
///     let (from, to) = (locks[0].fencing_token().await?, locks[1].fencing_token().await?);
///     Ok(format!("transferred with the fencing tokens {from} and {to}"))
/// }
/// ```
#[derive(Clone, Debug)]
pub struct HeldLocks(Handles);

#[derive(Clone, Debug)]
enum Handles {
    /// Most requests have one lock, which is stored without an allocation.
    One(HeldLock),
    /// The application sees the first `listed` handles. The rest keep the locks of outer layers.
    Many { all: Arc<[HeldLock]>, listed: usize },
}

impl HeldLocks {
    /// Returns handles that keep the `listed` locks, and the `outer` ones.
    pub(crate) fn keeping(listed: &[&Arc<Hold>], outer: &[&Arc<Hold>]) -> Self {
        Self(match (listed, outer) {
            ([hold], []) => Handles::One(HeldLock::keeping(hold)),
            _ => {
                let all = listed.iter().chain(outer).map(|hold| HeldLock::keeping(hold)).collect();
                Handles::Many { all, listed: listed.len() }
            }
        })
    }

    /// Returns handles for the same locks, but these handles do not keep them.
    pub(crate) fn watch(&self) -> Self {
        Self(Handles::Many {
            all: self.with_outer().iter().map(HeldLock::watch).collect(),
            listed: self.len(),
        })
    }

    pub(super) fn with_outer(&self) -> &[HeldLock] {
        match &self.0 {
            Handles::One(held) => slice::from_ref(held),
            Handles::Many { all, .. } => all,
        }
    }
}

impl Deref for HeldLocks {
    type Target = [HeldLock];

    fn deref(&self) -> &[HeldLock] {
        match &self.0 {
            Handles::One(held) => slice::from_ref(held),
            Handles::Many { all, listed } => &all[..*listed],
        }
    }
}

impl<'a> IntoIterator for &'a HeldLocks {
    type Item = &'a HeldLock;
    type IntoIter = slice::Iter<'a, HeldLock>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Builds `HeldLocks` from the handles of guards, for a test that calls a handler directly.
impl FromIterator<HeldLock> for HeldLocks {
    fn from_iter<I: IntoIterator<Item = HeldLock>>(locks: I) -> Self {
        let all: Arc<[_]> = locks.into_iter().collect();
        Self(Handles::Many { listed: all.len(), all })
    }
}
