//! Runs the same application with and without the layer, on real sockets, and compares the results.
//!
//! Every difference must be one of [`INTENDED`]. Pauses and bodies are random. Set `UPLOAD_SEED`
//! to try other races.

mod app;
mod client;
mod streams;

use fastrand::Rng;
use futures_util::{StreamExt, stream};
use h2::Reason;
use test_support::doubles::{key, subscribe};
use test_support::eventually::ms;
use test_support::lockers::patient_locker;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{Locker, OnDisconnect};

use self::app::{App, Keys, Locks, serve};
use self::client::{Client, Fields, Reply, Wire};

const NO_DEADLINE: &str = "1H";

/// How the layer changes the result of the application.
type Difference = fn(&Case, &mut Seen);

const INTENDED: [Difference; 4] = [
    // If a client resets its upload or disconnects, the handler reads an error.
    |_, seen| {
        if seen.read == Read::PartAsIfWhole {
            seen.read = Read::Unfinished;
        }
    },
    // With `RunToEnd`, the handler finishes although its client has left.
    |case, seen| {
        if case.on_disconnect == OnDisconnect::RunToEnd && matches!(seen.read, Read::Whole(_)) {
            seen.committed_in = Some("request");
        }
    },
    // A request whose client leaves while it waits is cancelled.
    |case, seen| {
        if case.upload.leaves == Leaves::Waiting {
            (seen.read, seen.committed_in) = (Read::Unfinished, None);
        }
    },
    // A request for a key that stays busy is refused.
    |case, seen| {
        if case.key == Key::StaysBusy {
            let refusal = if case.upload.wire == Wire::Grpc { "Aborted" } else { "409" };
            *seen =
                Seen { read: Read::Unfinished, committed_in: None, response: Some(Reply::error(refusal)) };
        }
    },
];

/// What the client does.
#[derive(Clone, Copy, Debug)]
struct Upload {
    wire: Wire,
    /// Without a declared length, the client sends 50 kB.
    length: Option<usize>,
    has_trailers: bool,
    leaves: Leaves,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Leaves {
    Never,
    /// After sending the whole body, before the key is free.
    Waiting,
    /// After sending a part of the body, at about the time when the key becomes free.
    Uploading,
    /// After sending a part of the body, which is being read.
    UploadingToHandler,
    /// Between the end of the body and the commit.
    Served,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Key {
    Free,
    Busy,
    StaysBusy,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    upload: Upload,
    key: Key,
    keys: Keys,
    on_disconnect: OnDisconnect,
}

#[derive(Clone, Debug, PartialEq)]
struct Seen {
    read: Read,
    committed_in: Option<&'static str>,
    response: Option<Reply>,
}

#[derive(Clone, Debug, PartialEq)]
enum Read {
    Whole(Box<Fields>),
    PartAsIfWhole,
    /// The handler got an error, was dropped, or never started.
    Unfinished,
}

/// Ends before or after the layer begins to read ahead.
async fn pause(random: &mut Rng) {
    sleep(ms(random.u64(..12))).await;
}

async fn run(
    Upload { wire, length, has_trailers, leaves }: Upload,
    layer: Option<(&Locker, Case)>,
    random: &mut Rng,
) -> Seen {
    let (app, key) = (App::default(), key(&random.u64(..).to_string()));
    let (mut locks, mut rival, mut _lasting_rival) = (None, None, None);
    if let Some((locker, Case { key: state, keys, on_disconnect, .. })) = layer {
        let mut settings = locker.settings().to_builder();
        match state {
            Key::Free => {}
            Key::Busy => rival = Some(locker.acquire_unsupervised(&key).await.unwrap()),
            Key::StaysBusy => {
                _lasting_rival = Some(locker.acquire_unsupervised(&key).await.unwrap());
                settings = settings.max_wait(ms(random.u64(..12)));
            }
        }
        let locker = locker.with_settings(settings.build().unwrap());
        locks = Some(Locks { locker, key: key.clone(), keys, on_disconnect });
    }
    let (socket, _server) = serve(wire, app.router(wire, locks)).await;
    let mut body = vec![0; length.unwrap_or(50_000)];
    random.fill(&mut body);

    let mut client = Client::start(wire, socket, length, NO_DEADLINE).await;
    if matches!(leaves, Leaves::Uploading | Leaves::UploadingToHandler) {
        client.send(&body[..body.len() * 2 / 5]);
    } else {
        client.send(&body);
        if has_trailers { client.end_with_trailers() } else { client.end_body() }
    }
    app.until(|events| events.arrived).await;
    pause(random).await;
    if leaves != Leaves::Waiting {
        rival = None;
    }
    let reads_before_handler = layer.is_some_and(|(_, case)| case.keys == Keys::Function);
    match leaves {
        Leaves::UploadingToHandler if !reads_before_handler => app.until(|events| events.started).await,
        Leaves::Served => app.until(|events| events.body.is_some()).await,
        _ => {}
    }
    if leaves != Leaves::Never {
        client.leave();
        app.until(|events| events.request_ended).await;
    }
    drop(rival);
    app.set(|events| events.may_commit = true);
    let response = client.response().await;

    _lasting_rival = None;
    if let Some((locker, _)) = layer {
        drop(locker.acquire_unsupervised(&key).await.expect("the request releases its lock"));
    }
    let events = app.events();
    assert_eq!(events.started, events.handler_ended, "the handler outlives its lock: {layer:?}");
    let read = match events.body {
        Some(read) if read == body => Read::Whole(events.fields.into()),
        Some(_) => Read::PartAsIfWhole,
        None => Read::Unfinished,
    };
    Seen { read, committed_in: events.committed_in, response }
}

/// Returns the unintended differences that any kind of layer makes to this upload.
async fn differences(upload: Upload, locker: &Locker, mut random: Rng) -> Vec<String> {
    let without = run(upload, None, &mut random).await;
    assert_eq!(without.committed_in, (upload.leaves == Leaves::Never).then_some("request"), "{upload:?}");
    if let Some(reply) = &without.response {
        assert!(!reply.fields.headers.is_empty(), "{upload:?}: {reply:?}");
        assert_eq!(reply.fields.trailers.is_some(), upload.has_trailers, "{upload:?}");
    }
    let states: &[Key] = match upload.leaves {
        Leaves::Never => &[Key::Free, Key::Busy, Key::StaysBusy],
        Leaves::Waiting => &[Key::Busy],
        _ => &[Key::Free, Key::Busy],
    };
    let mut differences = Vec::new();
    for &key in states {
        for keys in [Keys::Extractor, Keys::Function, Keys::FunctionWithoutBody] {
            for on_disconnect in [OnDisconnect::Stop, OnDisconnect::RunToEnd] {
                let (case, mut expected) = (Case { upload, key, keys, on_disconnect }, without.clone());
                for apply in INTENDED {
                    apply(&case, &mut expected);
                }
                let with = run(upload, Some((locker, case)), &mut random).await;
                if with != expected {
                    differences.push(format!("{case:?}: {with:?} instead of {expected:?}"));
                }
            }
        }
    }
    differences
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_behave_the_same_with_and_without_the_lock_layer_except_as_documented() {
    // Enables spans on all threads.
    drop(subscribe(tracing_subscriber::registry()));
    let redis = RedisServer::start().await;
    let locker = patient_locker(&redis.url());
    let resets = [Reason::CANCEL, Reason::NO_ERROR].map(Wire::Http2Reset);
    let mut uploads = Vec::new();
    for wire in [Wire::Http1, Wire::Http2Close, Wire::Grpc].into_iter().chain(resets) {
        for length in [Some(0), Some(1000), Some(20_000), Some(300_000), None] {
            let mut moments = vec![Leaves::Never, Leaves::Waiting, Leaves::Served];
            if length != Some(0) {
                moments.extend([Leaves::Uploading, Leaves::UploadingToHandler]);
            }
            uploads.extend(moments.into_iter().map(|leaves| Upload {
                wire,
                length,
                has_trailers: false,
                leaves,
            }));
        }
        if wire != Wire::Grpc {
            let moments = [Leaves::Never, Leaves::Served];
            uploads.extend(moments.map(|leaves| Upload { wire, length: None, has_trailers: true, leaves }));
        }
    }
    let seed = std::env::var("UPLOAD_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut random = Rng::with_seed(seed);
    let found = stream::iter(uploads).map(|upload| differences(upload, &locker, random.fork()));
    let found = found.buffer_unordered(4).concat().await;
    assert!(found.is_empty(), "seed {seed}, {} differences:\n{}", found.len(), found.join("\n"));
}
