//! What a key function returns: [`Keys`] and [`IntoKeys`].

use std::collections::{BTreeSet, HashMap, HashSet};
use std::iter::Map;
use std::time::Duration;

use http::Extensions;
use smallvec::SmallVec;

use crate::http::rejection::Rejection;
use crate::http::rejection::custom::{IntoErrorResponse, Refusal};
use crate::key::{KeyError, LockKey};

/// The maximum number of keys that a key function may return, including duplicates. Collecting
/// stops at this number, so that a client cannot make an iterator build an unbounded number of
/// keys.
pub(crate) const MAX_LISTED: usize = 10_000;

/// What the key function of [`LockLayer::from_fn`](crate::LockLayer::from_fn) may return.
///
/// | returned | effect |
/// |---|---|
/// | a [`LockKey`], or the result of [`lock_key!`](crate::lock_key) | the handler runs with this lock |
/// | an array, a `Vec`, a set, or `ids.into_iter().map(…)` | the handler runs with all these locks |
/// | `Err` | the client gets the error, see [`IntoErrorResponse`] |
/// | `None`, or an empty list | adds no key. A request without any key gets 400 |
/// | [`Keys`] | passes values to the handler, or lets it run without a lock |
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a lock key or a list of lock keys",
    note = "return `lock_key!(\"order\", id)`, or an array, `Vec`, `Option` or `Result` of such keys"
)]
pub trait IntoKeys {
    /// Converts the value.
    fn into_keys(self) -> Keys;
}

/// A request's lock keys, plus optional values to pass to its handler.
///
/// A key function needs this type only for [`with`](Self::with) and [`unlocked`](Self::unlocked),
/// or to `collect` keys from an iterator.
///
/// A [`KeyExtractor`](crate::KeyExtractor), such as a closure in [`LockLayer::new`](crate::LockLayer::new),
/// can return `Keys` too, with one key or `unlocked`. If it returns several keys, values, or an error
/// other than a [`KeyError`], the client gets 500.
#[derive(Debug)]
#[must_use]
pub struct Keys(Content);

/// An extractor usually returns one of the first two variants. They keep `Keys` as cheap as
/// an `Option<LockKey>`, whereas checking and dropping a `List` adds up to 10 ns.
#[derive(Debug)]
enum Content {
    One(LockKey),
    Unlocked,
    List(List),
}

#[derive(Debug)]
struct List {
    keys: Result<SmallVec<LockKey, 1>, Refusal>,
    may_be_empty: bool,
    values: Extensions,
}

impl List {
    fn of(keys: Result<SmallVec<LockKey, 1>, Refusal>) -> Self {
        Self { keys, may_be_empty: false, values: Extensions::new() }
    }

    fn into_keys(self) -> Keys {
        Keys(Content::List(self))
    }

    /// Returns the only key, or `None` if the request needs no lock.
    fn into_only_key(self) -> Result<Option<LockKey>, KeyError> {
        match self.keys {
            Ok(mut keys) if keys.len() <= 1 && self.values.is_empty() => match keys.pop() {
                None if !self.may_be_empty => Err(KeyError::Missing),
                key => Ok(key),
            },
            Err(Refusal::Layer(Rejection::NoKey(error))) => Err(error),
            _ => Err(KeyError::Application(
                "a KeyExtractor, such as a closure in LockLayer::new, can return only one key, Keys::unlocked() \
                 or a KeyError: for several keys, Keys::with or another error, use LockLayer::from_fn or \
                 from_body_fn"
                    .into(),
            )),
        }
    }
}

/// The deduplicated keys of a request.
pub(crate) struct DistinctKeys {
    pub(crate) keys: SmallVec<LockKey, 1>,
    /// Details of the list returned by a key function. `None` if the key came from an extractor.
    pub(crate) listed: Option<Box<Listed>>,
}

/// What the layer remembers about the list that a key function returned.
pub(crate) struct Listed {
    /// For each entry of the list, the index of its key in [`DistinctKeys::keys`]. The handler gets
    /// its `HeldLocks` in this order, including duplicates.
    pub(crate) order: Vec<usize>,
    /// How long the key function and the upload took. The layer subtracts this from the client's
    /// timeout, because the client has been waiting meanwhile.
    pub(crate) spent: Duration,
}

impl DistinctKeys {
    pub(crate) fn one(key: LockKey) -> Self {
        Self { keys: [key].into(), listed: None }
    }
}

impl Keys {
    /// Creates `Keys` from a single key or a collection of keys.
    #[inline]
    pub fn new(keys: impl IntoKeys) -> Self {
        keys.into_keys()
    }

    /// Lets the handler run **without a lock**. Such requests are counted in
    /// `tower_lock_bypassed_total{reason="no_key"}`.
    ///
    /// In this example, a note is served as `/notes/7` and `/notes/7.txt`, and some notes may be read
    /// only once. The key function parses the id, and locks only those notes, so other readers never
    /// wait:
    ///
    /// ```rs
    /// async fn note_key(State(db): State<Db>, Path(name): Path<String>) -> Result<Keys, StatusCode> {
    ///     let id = name.trim_suffix(".txt");
    ///     let id: u64 = id.parse().map_err(|_| StatusCode::NOT_FOUND)?;
    ///     let note = db.note(id).await.ok_or(StatusCode::NOT_FOUND)?;
    ///     let keys = if note.is_read_once { Keys::new(lock_key!("note", id)) } else { Keys::unlocked() };
    ///     Ok(keys.with(NoteId(id)))
    /// }
    /// let locks = LockLayer::from_fn_with_state(locker, db.clone(), note_key);
    /// let app = Router::new().route("/notes/{name}", get(read_note).route_layer(locks)).with_state(db);
    /// ```
    ///
    /// The handler cannot take a `HeldLock`, because some requests run unlocked. Reload the note in the
    /// handler, because the previous request may have deleted it.
    ///
    /// If only unlocked requests arrive for ten minutes, the alert `TowerLockNotLocking` can fire.
    /// `dashboards/RUNBOOK.md` shows how to prevent that.
    #[inline]
    pub fn unlocked() -> Self {
        Self(Content::Unlocked)
    }

    /// Passes `value`, such as the authenticated user's ID, to the handler through the request
    /// extensions. An axum handler extracts it with `Extension<T>`.
    ///
    /// The key function runs before the lock is acquired, so data that it reads may be stale when
    /// the handler starts. Pass only identifiers, and load protected data, such as a balance, in
    /// the handler.
    pub fn with<T: Clone + Send + Sync + 'static>(self, value: T) -> Self {
        let mut list = self.into_list();
        list.values.insert(value);
        list.into_keys()
    }

    /// Returns the key that a [`KeyExtractor`](crate::KeyExtractor) has derived, or `None` for
    /// [`unlocked`](Self::unlocked). Use it to test an extractor, or to wrap it in another one.
    ///
    /// # Errors
    ///
    /// The [`KeyError`] that `self` contains, or [`KeyError::Missing`] for an empty list. Several keys,
    /// values and other errors give [`KeyError::Application`].
    #[inline]
    pub fn into_key(self) -> Result<Option<LockKey>, KeyError> {
        match self.0 {
            Content::One(key) => Ok(Some(key)),
            Content::Unlocked => Ok(None),
            Content::List(list) => list.into_only_key(),
        }
    }

    #[cold]
    fn refused(refusal: Refusal) -> Self {
        List::of(Err(refusal)).into_keys()
    }

    #[inline]
    fn into_list(self) -> List {
        match self.0 {
            Content::One(key) => List::of(Ok([key].into())),
            Content::Unlocked => List { may_be_empty: true, ..List::of(Ok(SmallVec::new())) },
            Content::List(list) => list,
        }
    }

    /// Moves the values added by [`with`](Self::with) into the request extensions, deduplicates the
    /// keys, and enforces `max_keys`. Returns `None` if the request needs no lock.
    pub(crate) fn apply(
        self,
        request: &mut Extensions,
        max_keys: usize,
    ) -> Result<Option<DistinctKeys>, Refusal> {
        let list = self.into_list();
        let given = list.keys?;
        request.extend(list.values);
        if given.is_empty() {
            return if list.may_be_empty { Ok(None) } else { Err(KeyError::Missing.into()) };
        }
        let (mut keys, mut order) = (SmallVec::new(), Vec::with_capacity(given.len()));
        let mut indices = HashMap::new();
        for key in &given {
            order.push(*indices.entry((key, key.limit())).or_insert_with(|| {
                keys.push(key.clone());
                keys.len() - 1
            }));
            if keys.len() > max_keys {
                return Err(Rejection::TooManyKeys.into());
            }
        }
        Ok(Some(DistinctKeys { keys, listed: Some(Box::new(Listed { order, spent: Duration::ZERO })) }))
    }
}

/// Merges the keys and extension values of all items, or keeps the first error.
impl<T: IntoKeys> FromIterator<T> for Keys {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let (mut keys, mut may_be_empty, mut values) = (SmallVec::new(), false, Extensions::new());
        let mut items = items.into_iter().map(T::into_keys);
        while let Some(item) = items.next() {
            let earlier = keys.len();
            match item.0 {
                Content::One(key) => keys.push(key),
                Content::Unlocked => may_be_empty = true,
                Content::List(List { keys: Err(refusal), .. }) => return Self::refused(refusal),
                Content::List(List { keys: Ok(more), may_be_empty: is_optional, values: more_values }) => {
                    keys.extend(more);
                    may_be_empty |= is_optional;
                    values.extend(more_values);
                }
            }
            // Building a long key is slow, because it is hashed. Once a long key appears, count the
            // remaining items too, so that an oversized list is rejected before they are built.
            let is_long = keys.iter().skip(earlier).any(LockKey::is_shortened);
            let expected = if is_long { items.size_hint().0 } else { 0 };
            if keys.len().saturating_add(expected) > MAX_LISTED {
                return Self::refused(Rejection::TooManyKeys.into());
            }
        }
        List { keys: Ok(keys), may_be_empty, values }.into_keys()
    }
}

impl IntoKeys for Keys {
    fn into_keys(self) -> Keys {
        self
    }
}

impl IntoKeys for LockKey {
    #[inline]
    fn into_keys(self) -> Keys {
        Keys(Content::One(self))
    }
}

impl<T: IntoKeys, E: IntoErrorResponse> IntoKeys for Result<T, E> {
    fn into_keys(self) -> Keys {
        self.map_or_else(|error| Keys::refused(error.into_refusal()), T::into_keys)
    }
}

macro_rules! lists_of_keys {
    ($([$($generics:tt)*] $list:ty;)*) => {$(
        impl<T: IntoKeys, $($generics)*> IntoKeys for $list {
            fn into_keys(self) -> Keys {
                Keys::from_iter(self)
            }
        }
    )*};
}

lists_of_keys! {
    [] Option<T>;
    [] Vec<T>;
    [] BTreeSet<T>;
    [S] HashSet<T, S>;
    [const N: usize] [T; N];
    [I: Iterator, F: FnMut(I::Item) -> T] Map<I, F>;
}
