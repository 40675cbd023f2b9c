//! Models of the protocol, explored state by state. `cargo test -p lock-model` runs them.
//!
//! A model describes the steps of the processes and of Redis. It does not run the code of the crate, so change it
//! together with the protocol. To show that a property can fail, other tests remove one safeguard from the model and
//! expect that its property is violated.

mod fencing;
mod lock;

use std::fmt::Debug;
use std::hash::Hash;
use std::io::Write;

use stateright::{Checker, HasDiscoveries, Model};

/// Explores all states. If one of them violates a property, fails with the shortest path to it.
fn check_all<M>(name: &str, model: M)
where
    M: Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>,
    M: Send + Sync + 'static,
{
    let checker = model.checker().threads(2).spawn_bfs().join();
    // Write to stderr directly, because the test harness hides the `eprintln` output of a passing
    // test.
    let _ = writeln!(std::io::stderr(), "{name}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

/// Whether any reachable state violates the property.
fn is_broken<M>(property: &'static str, model: M) -> bool
where
    M: Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>,
    M: Send + Sync + 'static,
{
    let found = HasDiscoveries::AnyOf([property].into());
    model.checker().threads(2).finish_when(found).spawn_bfs().join().discovery(property).is_some()
}
