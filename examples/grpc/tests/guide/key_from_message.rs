//! The guide's recipe for an id in the message.

use crate::accounts::TransferRequest;
use crate::accounts::accounts_server::{Accounts, AccountsServer};

test_support::recipe!("guide/hyper_and_tonic.md", "fn router");

fn authenticate(call: Request<()>) -> Result<Request<()>, Status> {
    match call.metadata().get("authorization") {
        Some(token) if token == crate::TOKEN => Ok(call),
        _ => Err(Status::unauthenticated("no valid token")),
    }
}
