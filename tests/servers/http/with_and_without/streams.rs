//! HTTP/2 uploads with handlers that read late, deadlines, outages and outer layers.

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use http_body_util::BodyExt;
use test_support::doubles::locker;
use test_support::eventually::secs;
use test_support::lockers::{ttl_and_wait, waiting_locker};
use test_support::redis_server::free_port;
use test_support::running::{Running, ends};
use tower::util::MapRequestLayer;
use tower_http::timeout::{RequestBodyTimeoutLayer, TimeoutLayer};
use tower_redis_lock::{Clock, LockLayer, MemoryStore};

use super::app::{Events, serve_in_memory};
use super::client::{call, connect_grpc};
use super::*;

const QUIET_RESET: Wire = Wire::Http2Reset(Reason::NO_ERROR);

/// Grants a lock without yielding, so the server cannot drop a reset request in between.
fn in_memory() -> Locker {
    locker(MemoryStore::with_clock(Clock::tokio()), ttl_and_wait(secs(600), secs(60)))
}

fn to_the_end(wire: Wire, locker: Locker, keys: Keys) -> (App, Router) {
    let app = App::default();
    app.set(|events| events.may_commit = true);
    let locks = Locks { locker, key: key("k"), keys, on_disconnect: OnDisconnect::RunToEnd };
    let router = app.router(wire, Some(locks));
    (app, router)
}

/// Sends 400 bytes to a handler that does not read yet. Needs paused time.
async fn begin(
    app: &App,
    router: Router,
    wire: Wire,
    length: Option<usize>,
    deadline: &str,
) -> (Client, Running<()>) {
    app.set(|events| events.delays_reading = true);
    let (socket, server) = serve_in_memory(wire, router);
    let mut client = Client::start(wire, socket, length, deadline).await;
    client.send(&[7; 400]);
    app.until(|events| events.arrived).await;
    (client, server)
}

async fn read_after_the_request(app: &App) -> Events {
    app.until(|events| events.request_ended).await;
    app.set(|events| events.delays_reading = false);
    app.until(|events| events.started == events.handler_ended).await;
    app.events()
}

/// The body of this layer has no size hint, and never reports its end in advance.
fn opaque() -> RequestBodyTimeoutLayer {
    RequestBodyTimeoutLayer::new(secs(60))
}

#[tokio::test(start_paused = true)]
async fn handler_can_read_a_fully_sent_request_body_after_the_client_resets_the_stream() {
    for wire in [QUIET_RESET, Wire::Http2Reset(Reason::CANCEL), Wire::Grpc] {
        for (length, is_opaque) in [(None, false), (Some(400), false), (Some(400), wire != Wire::Grpc)] {
            let (app, router) = to_the_end(wire, in_memory(), Keys::Extractor);
            let router = if is_opaque { router.layer(opaque()) } else { router };
            let (mut client, _server) = begin(&app, router, wire, length, NO_DEADLINE).await;
            client.end_body();
            sleep(ms(20)).await; // a reset discards the frames that the client has not written yet
            client.leave();
            assert_eq!(read_after_the_request(&app).await.body, Some(vec![7; 400]), "{wire:?} {length:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handler_reads_a_complete_upload_without_error_if_an_outer_layer_wraps_the_body() {
    for wire in [QUIET_RESET, Wire::Grpc] {
        for keys in [Keys::Extractor, Keys::Function] {
            let (app, router) = to_the_end(wire, in_memory(), keys);
            let (mut client, _server) = begin(&app, router.layer(opaque()), wire, None, NO_DEADLINE).await;
            client.end_body();
            app.set(|events| events.delays_reading = false);
            assert_eq!(client.response().await.unwrap().text, "400 bytes");
        }
    }
}

#[tokio::test]
async fn truncated_upload_is_never_read_as_complete_behind_other_layers_or_without_a_lock() {
    let outer_layers: [fn(Router) -> Router; 4] = [
        |router| router,
        |router| router.layer(opaque()),
        |router| router.layer(LockLayer::from_fn(in_memory(), async || key("outer"))),
        |router| {
            router.layer(LockLayer::new(in_memory(), key("outer")).on_disconnect(OnDisconnect::RunToEnd))
        },
    ];
    let down = waiting_locker(&format!("redis://127.0.0.1:{}", free_port()), secs(0));
    for (wire, length) in [(QUIET_RESET, None), (QUIET_RESET, Some(1000)), (Wire::Grpc, None)] {
        for (row, outer) in outer_layers.iter().enumerate() {
            for locker in [in_memory(), down.clone()] {
                let (app, router) = to_the_end(wire, locker, Keys::FunctionWithoutBody);
                let (socket, _server) = serve(wire, outer(router)).await;
                let mut client = Client::start(wire, socket, length, NO_DEADLINE).await;
                client.send(&[7; 400]);
                let outer_reads_first = row == 2;
                if !outer_reads_first {
                    app.until(|events| events.started).await;
                }
                sleep(ms(20)).await;
                client.leave();
                sleep(ms(20)).await;
                app.until(|events| events.started == events.handler_ended).await;
                let Events { body, read_error, .. } = app.events();
                assert_eq!(
                    (body, read_error.is_none()),
                    (None, outer_reads_first),
                    "{wire:?} {length:?} {row}"
                );
            }
        }
    }
}

/// A tonic client that gets an error drops its sender, which ends the stream normally.
#[tokio::test(start_paused = true)]
async fn grpc_request_stream_that_ends_after_its_deadline_gives_the_handler_a_read_error() {
    for reads_late in [false, true] {
        let (app, router) = to_the_end(Wire::Grpc, in_memory(), Keys::FunctionWithoutBody);
        let (mut client, _server) = begin(&app, router, Wire::Grpc, None, "100m").await;
        app.set(|events| events.delays_reading = reads_late);
        assert_eq!(client.response().await.unwrap().text, "Cancelled");
        client.end_body();
        sleep(ms(20)).await;
        let events = read_after_the_request(&app).await;
        assert_eq!(events.body, None);
        assert!(events.read_error.unwrap().contains("request body was cut off"));
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_status_of_a_request_body_error_from_an_outer_layer_reaches_the_client() {
    let (app, router) = to_the_end(Wire::Grpc, in_memory(), Keys::Extractor);
    let limit = |body| {
        let limited = http_body_util::Limited::new(body, 100);
        Body::new(limited.map_err(|_| tonic::Status::resource_exhausted("too many rows")))
    };
    let router = router.layer(MapRequestLayer::new(move |call: Request| call.map(limit)));
    let (mut client, _server) = begin(&app, router, Wire::Grpc, None, NO_DEADLINE).await;
    app.set(|events| events.delays_reading = false);
    assert_eq!(client.response().await.unwrap().text, "ResourceExhausted");
}

#[tokio::test]
async fn concurrent_grpc_uploads_on_one_connection_succeed_if_the_key_function_skips_the_body() {
    let redis = RedisServer::start().await;
    // The first call holds the lock during 500 pauses, each of which a busy machine can stretch.
    let locker = waiting_locker(&redis.url(), secs(240));
    for (calls, rows, bytes) in [(6, 30, 10_000), (6, 500, 10)] {
        let (_, router) = to_the_end(Wire::Grpc, locker.clone(), Keys::FunctionWithoutBody);
        let (socket, _server) = serve(Wire::Grpc, router).await;
        let (client, _connection) = connect_grpc(socket).await;
        // The pause gives each row its own frame.
        let row = move |_| async move {
            sleep(ms(1)).await;
            vec![7; bytes]
        };
        let replies = (0..calls).map(|_| call(client.clone(), stream::iter(0..rows).then(row), NO_DEADLINE));
        let replies: Vec<_> = ends(replies.collect()).await.into_iter().map(|reply| reply.text).collect();
        assert_eq!(replies, vec![format!("{} bytes", rows * bytes); calls]);
    }
}

/// Since version 1.13, hyper reports a reset with `NO_ERROR` itself, and repeats that error at each read.
#[tokio::test]
async fn truncated_request_body_yields_an_error_and_at_most_one_cut_off_if_the_handler_keeps_reading() {
    for (wire, length) in [(Wire::Http1, Some(1000)), (QUIET_RESET, Some(1000)), (QUIET_RESET, None)] {
        let (sender, mut reports) = tokio::sync::mpsc::unbounded_channel();
        let handler = async move |body: Body| {
            sender.send(Vec::new()).unwrap();
            let frames: Vec<_> = body.into_data_stream().take(100).collect().await;
            let errors = frames.into_iter().filter_map(Result::err);
            sender.send(errors.map(|error| error.to_string()).collect()).unwrap();
        };
        let locks = LockLayer::new(in_memory(), key("k")).on_disconnect(OnDisconnect::RunToEnd);
        let (socket, _server) =
            serve(wire, Router::new().route("/", axum::routing::post(handler)).layer(locks)).await;
        let mut client = Client::start(wire, socket, length, NO_DEADLINE).await;
        client.send(&[7; 400]);
        reports.recv().await.expect("the handler starts");
        client.leave();
        let errors = reports.recv().await.unwrap();
        let cut_offs = errors.iter().filter(|error| error.contains("request body was cut off")).count();
        assert!(!errors.is_empty(), "{wire:?} {length:?}");
        assert!(cut_offs == 0 || errors.len() == 1, "{wire:?} {length:?}: {errors:?}");
    }
}

fn gateway_timeout() -> TimeoutLayer {
    TimeoutLayer::with_status_code(http::StatusCode::GATEWAY_TIMEOUT, secs(5))
}

/// `curl -T -` ends its body normally when it gets an error response.
#[tokio::test(start_paused = true)]
async fn http2_upload_without_a_length_that_ends_after_a_504_gives_the_handler_a_read_error() {
    for keys in [Keys::Extractor, Keys::FunctionWithoutBody] {
        for end in [Client::end_body, Client::end_with_trailers] {
            for reads_late in [false, true] {
                let (app, router) = to_the_end(QUIET_RESET, in_memory(), keys);
                let router = router.layer(gateway_timeout());
                let (mut client, _server) = begin(&app, router, QUIET_RESET, None, NO_DEADLINE).await;
                app.set(|events| events.delays_reading = reads_late);
                assert_eq!(client.response().await.unwrap().text, "504");
                end(&mut client);
                sleep(ms(20)).await;
                let events = read_after_the_request(&app).await;
                assert!(events.body.is_none(), "a part was saved: {keys:?} {reads_late}");
                assert!(events.read_error.unwrap().contains("request body was cut off"));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn http2_upload_is_saved_after_a_504_if_it_ended_before_or_reaches_its_declared_length() {
    for (length, is_opaque) in [(None, false), (Some(500), false), (Some(500), true)] {
        let (app, router) = to_the_end(QUIET_RESET, in_memory(), Keys::Extractor);
        let router = if is_opaque { router.layer(opaque()) } else { router }.layer(gateway_timeout());
        let (mut client, _server) = begin(&app, router, QUIET_RESET, length, NO_DEADLINE).await;
        if length.is_some() {
            app.until(|events| events.request_ended).await;
        }
        client.send(&[7; 100]);
        client.end_body();
        assert_eq!(client.response().await.unwrap().text, "504");
        assert_eq!(read_after_the_request(&app).await.body, Some(vec![7; 500]), "{length:?}");
    }
}

/// Decompression can turn the few bytes that have arrived into gigabytes.
#[tokio::test(start_paused = true)]
async fn at_most_8_mib_of_an_endless_body_are_buffered_after_a_504() {
    let (app, router) = to_the_end(QUIET_RESET, in_memory(), Keys::Extractor);
    let (sender, mebibytes) = std::sync::mpsc::channel();
    let expand = move |request: Request| {
        let sender = sender.clone();
        let chunks = stream::repeat_with(move || sender.send(()).map(|()| vec![0; 1 << 20]));
        request.map(|_| Body::from_stream(chunks.take(100)))
    };
    let router = router.layer(MapRequestLayer::new(expand)).layer(gateway_timeout());
    let _connection = begin(&app, router, QUIET_RESET, None, NO_DEADLINE).await;
    assert!(read_after_the_request(&app).await.read_error.is_some());
    assert_eq!(mebibytes.try_iter().count(), 8);
}
