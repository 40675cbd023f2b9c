//! Reads a client stream, and makes sure that no row is missing.

use std::time::Duration;

use tonic::{Status, Streaming};

use crate::accounts::ImportRow;

/// Limits the memory that one call can use.
const MAX_ROWS: usize = 100_000;

/// A client that gives up can end its stream normally, so only `is_last` proves that the import is
/// complete.
pub async fn all_amounts(mut rows: Streaming<ImportRow>) -> Result<Vec<i64>, Status> {
    let mut amounts = Vec::new();
    while amounts.len() < MAX_ROWS {
        // A silent client would otherwise hold the lock until `max_hold`.
        let next = tokio::time::timeout(Duration::from_secs(30), rows.message()).await;
        // Nothing is written yet. `CANCELLED` or `DEADLINE_EXCEEDED` would keep the key busy for a TTL.
        let row = next.map_err(|_| Status::aborted("no row for 30 s"))??;
        let row = row.ok_or_else(|| Status::invalid_argument("last row missing"))?;
        amounts.push(row.amount);
        if row.is_last {
            return Ok(amounts); // only now may the handler commit
        }
    }
    Err(Status::invalid_argument("too many rows"))
}
