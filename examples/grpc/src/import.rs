//! Reads a client stream, and makes sure that no row is missing.

use tonic::{Status, Streaming};

use crate::accounts::ImportRow;

/// Limits the memory that one call can use.
const MAX_ROWS: usize = 100_000;

/// A client that gives up can end its stream normally, so only `is_last` proves that the import is
/// complete.
pub async fn all_amounts(mut rows: Streaming<ImportRow>) -> Result<Vec<i64>, Status> {
    let mut amounts = Vec::new();
    while amounts.len() < MAX_ROWS {
        let row = rows.message().await?.ok_or_else(|| Status::invalid_argument("last row missing"))?;
        amounts.push(row.amount);
        if row.is_last {
            return Ok(amounts); // only now may the handler commit
        }
    }
    Err(Status::invalid_argument("too many rows"))
}
