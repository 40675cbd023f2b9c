//! The guide's recipe for an id in the message.

use prost::Message;
use tonic::service::{LayerExt, interceptor::InterceptedService};
use tonic::transport::{Server, server::Router};
use tonic::{Request, Status, body::Body};
use tower_redis_lock::{Keys, LockLayer, Locker, lock_key};

use crate::accounts::TransferRequest;
use crate::accounts::accounts_server::{Accounts, AccountsServer};

pub fn router(locker: Locker, bank: impl Accounts) -> Router {
    let locks = LockLayer::from_body_fn(locker, async |head, body| {
        keys(head.uri.path(), &body).map_err(Status::into_http::<Body>)
    })
    .body_limit(4 * 1024 * 1024 + 5); // tonic's default limit, plus the message's header
    let accounts = locks.named_layer(AccountsServer::new(bank));
    Server::builder().add_service(InterceptedService::new(accounts, authenticate))
}

fn keys(path: &str, body: &[u8]) -> Result<Keys, Status> {
    match path {
        "/accounts.Accounts/Transfer" => {
            let TransferRequest { from, to, .. } = message(body)?;
            Ok(Keys::new([lock_key!("account", from), lock_key!("account", to)]))
        }
        "/accounts.Accounts/Export" => Ok(Keys::unlocked()), // only reads
        _ => Err(Status::unimplemented("unknown method")),
    }
}

/// Decodes the only message of a call. A compression flag and the length precede it.
fn message<T: Message + Default>(body: &[u8]) -> Result<T, Status> {
    match body.split_first_chunk::<5>() {
        Some(([0, length @ ..], message)) if u32::from_be_bytes(*length) as usize == message.len() => {
            T::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
        }
        _ => Err(Status::invalid_argument("expected one message without compression")),
    }
}

fn authenticate(call: Request<()>) -> Result<Request<()>, Status> {
    match call.metadata().get("authorization") {
        Some(token) if token == crate::TOKEN => Ok(call),
        _ => Err(Status::unauthenticated("no valid token")),
    }
}
