//! A small HTTP client, and the responses of `orders`.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;

use crate::checks::eventually::within;
use crate::checks::history::Holding;

/// A request that takes longer fails its test, unless the client has another bound.
const BOUND: Duration = Duration::from_secs(60);

/// The protocol of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    H1,
    /// HTTP/2 by prior knowledge: all requests share one connection.
    H2,
}

/// A client of one server. Clones share their connections.
#[derive(Clone, Debug)]
pub struct HttpClient {
    client: Client<HttpConnector, Full<Bytes>>,
    server: SocketAddr,
    bound: Duration,
}

impl HttpClient {
    /// A client that has no connection yet.
    pub fn new(server: SocketAddr, version: Version) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.http2_only(version == Version::H2);
        Self { client: builder.build_http(), server, bound: BOUND }
    }

    /// A client with the same connections, whose requests may take up to `bound`.
    pub fn with_bound(&self, bound: Duration) -> Self {
        Self { bound, ..self.clone() }
    }

    /// Sends a GET and waits for the whole answer.
    pub async fn get(&self, path: &str) -> Answer {
        self.must_answer(Method::GET, path).await
    }

    /// Sends a POST without a body and waits for the whole answer.
    pub async fn post(&self, path: &str) -> Answer {
        self.must_answer(Method::POST, path).await
    }

    /// Sends a request. Returns an error if the response is incomplete.
    pub async fn send(&self, method: Method, path: &str) -> Result<Answer, String> {
        self.exchange(Request::builder().method(method), path, "").await
    }

    /// Sends a POST with JSON and a bearer token, and waits for the whole answer.
    pub async fn post_json(&self, path: &str, token: &str, body: &str) -> Answer {
        let head = Request::builder().method(Method::POST).header("content-type", "application/json");
        self.exchange(head.header("authorization", format!("Bearer {token}")), path, body).await.unwrap()
    }

    async fn exchange(&self, head: http::request::Builder, path: &str, body: &str) -> Result<Answer, String> {
        let head = head.uri(format!("http://{}{path}", self.server));
        let request = head.body(body.to_owned().into()).expect("a valid request");
        let what = format!("{} {path}", request.method());
        let exchange = async {
            let answer = self.client.request(request).await;
            let (head, body) = answer.map_err(|error| format!("{error:?}"))?.into_parts();
            let body = body.collect().await.map_err(|error| format!("{error:?}"))?;
            Ok(Answer { status: head.status, headers: head.headers, body: body.to_bytes() })
        };
        within(&what, self.bound, exchange).await
    }

    async fn must_answer(&self, method: Method, path: &str) -> Answer {
        let answer = self.send(method, path).await;
        answer.unwrap_or_else(|error| panic!("no answer to {path}: {error}"))
    }
}

/// A complete response.
#[derive(Clone, Debug)]
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("a body of text")
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error} in the body of {self:?}"))
    }

    /// The hold that a successful shipment reports.
    ///
    /// # Panics
    ///
    /// If the shipment failed.
    pub fn shipped(&self) -> Holding {
        assert_eq!(self.status, StatusCode::OK, "not shipped: {self:?}");
        let json = self.json();
        holding(&json, &json["order"], &json["fencing_token"])
    }

    /// The holds that a successful request reports: one for a shipment, and up to two for a transfer.
    pub fn holdings(&self) -> Vec<Holding> {
        if self.status != StatusCode::OK {
            return Vec::new();
        }
        let json = self.json();
        let Some(orders) = json["orders"].as_array() else { return vec![self.shipped()] };
        let fencing_tokens = json["fencing_tokens"].as_array().expect("one for each order");
        let mut holdings: Vec<_> =
            orders.iter().zip(fencing_tokens).map(|(order, token)| holding(&json, order, token)).collect();
        // A transfer from an order to itself has one lock.
        holdings.dedup();
        holdings
    }

    /// Whether a request for a free key got 200. A test that waits for a recovery retries only a 503,
    /// so any other status panics.
    #[track_caller]
    pub fn is_served(&self) -> bool {
        assert!(matches!(self.status, StatusCode::OK | StatusCode::SERVICE_UNAVAILABLE), "{self:?}");
        self.status == StatusCode::OK
    }

    /// Asserts that the lock layer refused the request with this response.
    pub fn refused(&self, refusal: Refusal) {
        assert_eq!(self.status, refusal.status(), "{self:?}");
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{self:?}");
        assert_eq!(self.header("cache-control"), Some("no-store"), "{self:?}");
        let json = self.json();
        assert_eq!(json["type"], refusal.problem_type(), "{self:?}");
        if matches!(refusal, Refusal::LockLost) {
            return;
        }
        let seconds: u64 = self
            .header("retry-after")
            .and_then(|value| value.parse().ok())
            .unwrap_or_else(|| panic!("no whole seconds in Retry-After: {self:?}"));
        assert!(seconds >= 1, "Retry-After too early: {self:?}");
    }
}

/// The holds that handlers have reported in the log of `orders`, whether their requests got a response or not.
pub fn logged_holdings(log: &[String]) -> impl Iterator<Item = Holding> {
    log.iter().filter_map(|line| {
        // The last line of a killed process can be incomplete.
        let json: serde_json::Value = serde_json::from_str(line.split_once(" shipping ")?.1).ok()?;
        Some(holding(&json, &json["order"], &json["fencing_token"]))
    })
}

fn holding(run: &serde_json::Value, order: &serde_json::Value, fencing_token: &serde_json::Value) -> Holding {
    let number = |value: &serde_json::Value| value.as_u64().unwrap_or_else(|| panic!("no number in {run}"));
    Holding {
        key: order.to_string(),
        instance: run["instance"].to_string(),
        start_us: number(&run["started_at_us"]),
        end_us: number(&run["finished_at_us"]),
        fencing_token: number(fencing_token),
    }
}

/// How the layer refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Another request holds the lock.
    Contended,
    /// As many requests run as the limit allows.
    LimitReached,
    /// Redis cannot be used.
    StoreUnavailable,
    /// The lock was lost while the handler ran.
    LockLost,
}

impl Refusal {
    fn status(self) -> StatusCode {
        match self {
            Self::Contended => StatusCode::CONFLICT,
            Self::LimitReached => StatusCode::TOO_MANY_REQUESTS,
            Self::StoreUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::LockLost => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    fn problem_type(self) -> &'static str {
        match self {
            Self::Contended => "urn:tower-redis-lock:contended",
            Self::LimitReached => "urn:tower-redis-lock:limit-reached",
            Self::StoreUnavailable => "urn:tower-redis-lock:store-unavailable",
            Self::LockLost => "urn:tower-redis-lock:lock-lost",
        }
    }
}
