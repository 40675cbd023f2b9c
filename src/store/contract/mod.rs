//! Tests that every [`LockStore`] has to pass, including your own.
//!
//! [`store_contract!`](crate::store_contract) generates one `#[tokio::test]` for each function in
//! this module. Your crate needs `tokio` with the `macros`, `rt` and `time` features. Pass the
//! macro an async function or closure that creates a [`LockStore`] for each test. To keep a server
//! or directory alive until the test ends, return a `(store, guard)` pair instead. Tests may share
//! a database, because each uses its own keys.
//!
//! ```
//! mod in_memory {
//!     use tower_redis_lock::store::MemoryStore;
//!
//!     tower_redis_lock::store_contract!(|| async { MemoryStore::new() });
//! }
//! # fn main() {}
//! ```
//!
//! With a server that is stopped after each test:
//!
//! ```no_run
//! # struct Server;
//! # impl Server { async fn start() -> Self { Self } fn url(&self) -> &str { "redis://127.0.0.1/" } }
//! mod on_a_server {
//! #   use super::Server;
//!     use tower_redis_lock::RedisStore;
//!
//!     async fn make_store() -> (RedisStore, Server) {
//!         let server = Server::start().await;
//!         let store = RedisStore::new(server.url()).expect("a valid URL");
//!         (store, server)
//!     }
//!
//!     tower_redis_lock::store_contract!(make_store);
//! }
//! # fn main() {}
//! ```
//!
//! The expiry tests use the real clock and take about one second in total. The contract does not
//! cover failures such as timeouts and lost replies, so test those yourself.
//!
//! # Panics
//!
//! Each function panics if the store violates its requirement, with a message describing the
//! violation.

mod claim;
mod cleanup;
mod exclusion;
mod expiry;
mod fencing;
mod holders;
mod places;
mod release;

pub use self::cleanup::*;
pub use self::exclusion::*;
pub use self::expiry::*;
pub use self::fencing::*;
pub use self::holders::*;
pub use self::places::*;
pub use self::release::*;
use super::LockStore;

/// Generates a `#[tokio::test]` for each function of the [contract](crate::store::contract). Use one module for
/// each store.
#[macro_export]
macro_rules! store_contract {
    ($make_store:expr) => {
        $crate::store_contract! { @tests $make_store;
            other_tokens_are_refused_until_the_lock_is_released
            a_refusal_names_the_holder
            of_concurrent_attempts_exactly_one_wins
            a_token_that_holds_the_lock_acquires_it_again_with_a_fresh_ttl
            every_lock_has_an_expiry_from_its_first_moment
            a_lock_expires_after_its_ttl_and_not_before
            a_renewal_replaces_the_ttl
            a_renewal_never_creates_a_lock
            a_renewal_never_extends_the_lock_of_another
            a_release_never_frees_the_lock_of_another
            a_release_frees_the_lock_once
            a_hand_over_gives_the_lock_to_the_next_holder_in_one_step
            fencing_tokens_grow_strictly_over_all_holders
            fencing_tokens_grow_over_an_expiry
            only_the_holder_gets_a_fencing_token
            keys_are_kept_apart_byte_by_byte
            a_clean_up_releases_a_lock_that_was_acquired
            a_clean_up_covers_an_acquire_that_was_dropped
            a_clean_up_covers_an_acquire_that_timed_out
            a_clean_up_of_an_unknown_token_does_not_free_the_lock
            holder_returns_the_token_and_the_remaining_time
            holder_does_not_change_the_lock
            a_future_dropped_at_any_poll_leaves_the_store_usable
            an_isolated_store_sees_the_same_locks
            a_watch_returns_the_owner_and_reports_the_next_change
            a_limited_key_has_as_many_holders_as_places
            of_concurrent_attempts_as_many_succeed_as_there_are_places
            a_token_that_holds_a_place_gets_the_same_place_again
            a_place_is_free_when_its_lock_has_expired
            the_first_place_is_the_key_without_its_limit
            a_hand_over_that_is_sent_again_succeeds_again
        }
    };
    (@tests $make_store:expr; $($clause:ident)+) => {
        $(
            #[tokio::test]
            async fn $clause() {
                let fixture = ($make_store)().await;
                $crate::store::contract::$clause($crate::store::contract::Fixture::store(&fixture)).await;
            }
        )+
    };
}

/// A test fixture: either a store, or a store paired with a guard that is dropped after the test.
pub trait Fixture {
    /// The store to be tested.
    type Store: LockStore;

    /// The store to be tested.
    fn store(&self) -> &Self::Store;
}

impl<S: LockStore> Fixture for S {
    type Store = S;

    fn store(&self) -> &S {
        self
    }
}

impl<S: LockStore, L> Fixture for (S, L) {
    type Store = S;

    fn store(&self) -> &S {
        &self.0
    }
}
