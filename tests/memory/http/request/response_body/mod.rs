//! Responses with a body: how long the lock is held, and what the client gets.

mod complete;
mod fed_by_task;
mod hyper;
mod loss;
mod ready_frames;
mod seen_by_client;
mod sized;
mod stream;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{eventually, secs};
use test_support::service::{TestBody, by_path, post};
use tokio::sync::mpsc;
use tower::{BoxError, Layer, ServiceExt, service_fn};
use tower_redis_lock::{LockLayer, LockSettingsBuilder, LockedBody};

type Part = Result<Frame<Bytes>, BrokenOff>;

#[derive(Debug)]
struct BrokenOff;

impl std::fmt::Display for BrokenOff {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("broken off")
    }
}

impl std::error::Error for BrokenOff {}

/// A body whose frames the test sends. It panics if it is polled after its end.
struct SentBody {
    parts: mpsc::UnboundedReceiver<Part>,
    /// Bytes to come, if that is known.
    size: Option<u64>,
    knows_its_end: bool,
    ended: bool,
    dropped: Arc<AtomicUsize>,
}

#[derive(Clone)]
struct Sender {
    parts: mpsc::UnboundedSender<Part>,
    dropped: Arc<AtomicUsize>,
}

fn sent_body() -> (Sender, SentBody) {
    let (sender, parts) = mpsc::unbounded_channel();
    let dropped = Arc::<AtomicUsize>::default();
    let sender = Sender { parts: sender, dropped: Arc::clone(&dropped) };
    (sender, SentBody { parts, size: None, knows_its_end: false, ended: false, dropped })
}

fn trailers() -> HeaderMap {
    HeaderMap::from_iter([("x-sum".parse().unwrap(), "7".parse().unwrap())])
}

impl Sender {
    fn data(&self, text: &'static str) {
        self.parts.send(Ok(Frame::data(Bytes::from_static(text.as_bytes())))).unwrap();
    }

    fn trailers(&self) {
        self.parts.send(Ok(Frame::trailers(trailers()))).unwrap();
    }

    fn fail(&self) {
        self.parts.send(Err(BrokenOff)).unwrap();
    }

    fn is_dropped(&self) -> bool {
        self.dropped.load(Ordering::Relaxed) > 0
    }
}

impl Body for SentBody {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Part>> {
        assert!(!self.ended, "polled after its end");
        let part = ready!(self.parts.poll_recv(cx));
        match &part {
            Some(Ok(frame)) => {
                let bytes = frame.data_ref().map_or(0, |data| data.len() as u64);
                self.size = self.size.map(|size| size - bytes);
                assert_ne!(frame.data_ref().map(|data| &data[..]), Some(&b"panic"[..]), "in the body");
            }
            _ => self.ended = true,
        }
        Poll::Ready(part)
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.knows_its_end && self.parts.is_closed() && self.parts.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        self.size.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for SentBody {
    fn drop(&mut self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

/// The response of a locked handler that returns `body`.
async fn respond<B>(
    store: &ScriptedStore,
    settings: LockSettingsBuilder,
    body: B,
) -> Response<Pin<Box<LockedBody<B>>>>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    respond_through(LockLayer::new(locker(store.clone(), settings), by_path), body).await
}

/// As [`respond`], with another layer.
async fn respond_through<B>(layer: LockLayer, body: B) -> Response<Pin<Box<LockedBody<B>>>>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    respond_to(post("/k"), layer, body).await
}

async fn respond_to<B>(
    request: Request<TestBody>,
    layer: LockLayer,
    body: B,
) -> Response<Pin<Box<LockedBody<B>>>>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let body = Arc::new(parking_lot::Mutex::new(Some(body)));
    let service = layer.layer(service_fn(move |_: Request<TestBody>| {
        let body = body.lock().take().expect("one request");
        async move { Ok::<_, Infallible>(Response::new(body)) }
    }));
    service.oneshot(request).await.unwrap().map(Box::pin)
}

/// A locked response whose frames the test sends.
struct Stream {
    store: ScriptedStore,
    recorded: Recorded,
    sender: Sender,
    body: Pin<Box<LockedBody<SentBody>>>,
}

async fn stream(settings: LockSettingsBuilder) -> Stream {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (sender, body) = sent_body();
    let body = respond(&store, settings, body).await.into_body();
    Stream { store, recorded, sender, body }
}

async fn next<B: Body<Data = Bytes> + Unpin>(body: &mut B) -> String
where
    B::Error: std::fmt::Debug,
{
    let frame = body.frame().await.expect("a frame").expect("no error");
    match frame.into_data() {
        Ok(data) => String::from_utf8(data.to_vec()).unwrap(),
        Err(frame) => format!("{:?}", frame.into_trailers().unwrap()),
    }
}

/// Whether the next frame is not available yet.
fn waits<B: Body + Unpin>(body: &mut B) -> bool {
    futures_util::FutureExt::now_or_never(body.frame()).is_none()
}

async fn until_released(store: &ScriptedStore, recorded: &Recorded) {
    eventually("the lock to be free", secs(5), async || !is_locked(store)).await;
    recorded.check_settled(1).await;
}

fn is_locked(store: &ScriptedStore) -> bool {
    !store.is_free(&key("/k"))
}
