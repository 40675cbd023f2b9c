//! Layers with a key function.

mod guide;
#[cfg(target_os = "linux")]
mod memory;
mod outer_limit;
mod several;
mod streamed;
mod uploads;

use axum::extract::FromRequestParts;
use http::request::Parts;
use http::{Request, StatusCode};
use test_support::service::TestBody;

#[derive(Clone)]
struct User {
    tenant: String,
}

/// Removes the header, so that a second lookup fails.
impl<S: Sync> FromRequestParts<S> for User {
    type Rejection = (StatusCode, [(&'static str, &'static str); 1], &'static str);

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        let anonymous = (StatusCode::UNAUTHORIZED, [("www-authenticate", "Bearer")], "sign in");
        let tenant = head.headers.remove("authorization").ok_or(anonymous)?;
        Ok(Self { tenant: tenant.to_str().unwrap().to_owned() })
    }
}

/// A request of a user of the tenant `acme`.
fn json(path: &str, body: &str) -> Request<TestBody> {
    let request = Request::post(path).header("authorization", "acme");
    request.header("content-type", "application/json").body(body.to_owned().into()).unwrap()
}
