//! The guide's recipe for `with_lock` in a handler. The recipe is meant for tonic 0.11, whose `http`
//! types differ from this crate's, so `Status::from_header_map` cannot replace it.

use tonic::{Code, Status};
use tower_redis_lock::Rejection;

pub fn to_status(error: impl Into<Rejection>) -> Status {
    let rejection = error.into();
    let code = Code::from_bytes(rejection.to_grpc_response().headers()["grpc-status"].as_bytes());
    Status::new(code, rejection.to_string())
}
