//! Stops handlers until the test lets them continue.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::checks::eventually::{secs, within};

/// Clones share the gate.
#[derive(Clone, Debug)]
pub struct Gate(Arc<Sides>);

#[derive(Debug)]
struct Sides {
    arrived: Semaphore,
    open: Semaphore,
}

impl Gate {
    /// A closed gate.
    pub fn new() -> Self {
        Self(Arc::new(Sides { arrived: Semaphore::new(0), open: Semaphore::new(0) }))
    }

    /// Reports that the handler has started, and waits.
    pub async fn pass(&self) {
        self.0.arrived.add_permits(1);
        self.0.open.acquire().await.unwrap().forget();
    }

    /// Waits until `number` more handlers have started.
    pub async fn until_started(&self, number: u32) {
        let arrived = within("handlers to start", secs(60), self.0.arrived.acquire_many(number));
        arrived.await.unwrap().forget();
    }

    /// Lets `number` handlers continue.
    pub fn open_for(&self, number: usize) {
        self.0.open.add_permits(number);
    }

    /// Number of handlers that have started and were not waited for.
    pub fn arrived(&self) -> usize {
        self.0.arrived.available_permits()
    }
}
