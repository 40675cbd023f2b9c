//! Middlewares that wait for their lock, and survive the failure of their server: a hand-written
//! one, and one that uses rslock.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use redis::aio::MultiplexedConnection;
use redis::{Client, Cmd, FromRedisValue, RedisResult};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::peers::{COMPARE_AND_DELETE, Peer, Rslock, TTL, TTL_MS, poll_pause};

const MAX_WAIT: Duration = Duration::from_secs(1);

/// A connection that is replaced after an error. With Sentinel, it then asks for the master again.
pub(crate) struct Reconnecting {
    url: String,
    connection: Mutex<Option<MultiplexedConnection>>,
}

impl Reconnecting {
    pub(crate) fn new(url: &str) -> Arc<Self> {
        Arc::new(Self { url: url.to_owned(), connection: Mutex::default() })
    }

    async fn run<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        let mut connection = match &mut *self.connection.lock().await {
            Some(open) => open.clone(),
            closed => closed.insert(self.connect().await?).clone(),
        };
        let result = command.query_async(&mut connection).await;
        if result.is_err() {
            *self.connection.lock().await = None;
        }
        result
    }

    async fn connect(&self) -> RedisResult<MultiplexedConnection> {
        let open = async |url: &str| Client::open(url)?.get_multiplexed_async_connection().await;
        let Some(sentinels) = self.url.strip_prefix("redis+sentinel://") else {
            return open(&self.url).await;
        };
        let (hosts, group) = sentinels.split_once('/').expect("the name of a group");
        // No event stops a sentinel, so the first one is enough.
        let mut sentinel = open(&format!("redis://{}/", hosts.split(',').next().expect("a host"))).await?;
        let mut question = redis::cmd("SENTINEL");
        question.arg("GET-MASTER-ADDR-BY-NAME").arg(group);
        let (host, port): (String, u16) = question.query_async(&mut sentinel).await?;
        open(&format!("redis://{host}:{port}/")).await
    }
}

pub(crate) async fn lock(
    State(redis): State<Arc<Reconnecting>>,
    Path(name): Path<String>,
    request: Request,
    next: Next,
) -> Response {
    let (key, token) = (format!("handwritten:{name}"), Uuid::new_v4().to_string());
    let (mut set, end) = (redis::cmd("SET"), Instant::now() + MAX_WAIT);
    set.arg(&key).arg(&token).arg("NX").arg("PX").arg(TTL_MS);
    loop {
        match redis.run::<Option<String>>(&set).await {
            Ok(Some(_)) => break,
            Ok(None) if Instant::now() >= end => return StatusCode::CONFLICT.into_response(),
            Err(_) if Instant::now() >= end => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
            _ => sleep(poll_pause()).await,
        }
    }
    let response = next.run(request).await;
    let mut release = redis::cmd("EVAL");
    release.arg(COMPARE_AND_DELETE).arg(1).arg(key).arg(token);
    let _otherwise_expires = redis.run::<()>(&release).await;
    response
}

/// rslock reports a held lock and a failed server with the same error, so both get 409.
pub(crate) async fn lock_with_rslock(
    State(rslock): State<Rslock>,
    Path(name): Path<String>,
    request: Request,
    next: Next,
) -> Response {
    let (key, end) = (rslock.key(&name), Instant::now() + MAX_WAIT);
    // Each call of `lock` makes several attempts, and pauses between them.
    let lock = loop {
        match rslock.0.lock(key.as_str(), TTL).await {
            Ok(lock) => break lock,
            Err(_) if Instant::now() >= end => return StatusCode::CONFLICT.into_response(),
            Err(_) => {}
        }
    };
    let response = next.run(request).await;
    rslock.0.unlock(&lock).await;
    response
}
