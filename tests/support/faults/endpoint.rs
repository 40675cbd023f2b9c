//! One address for a changing server, whose handshakes can be slow. The endpoint forwards bytes, so
//! it also works for TLS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::tunnel::{connect, listen_until};

/// Dropping the endpoint closes its port and its connections.
pub struct Endpoint {
    port: u16,
    _open: oneshot::Sender<()>,
    state: Arc<Mutex<State>>,
}

struct State {
    server: SocketAddr,
    handshake: Duration,
    trickles: bool,
    counts: Counts,
    /// The value of `counts.accepted` at which a connection is closed immediately.
    refused: Option<usize>,
}

/// The connections of the endpoint's clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub accepted: usize,
    pub open: usize,
}

impl Endpoint {
    pub fn to(server: SocketAddr) -> Self {
        let counts = Counts::default();
        let state = State { server, handshake: Duration::ZERO, trickles: false, counts, refused: None };
        let state = Arc::new(Mutex::new(state));
        let shared = Arc::clone(&state);
        let (_open, closed) = oneshot::channel();
        let port = listen_until(closed, move |client| {
            let mut state = shared.lock();
            state.counts.accepted += 1;
            state.counts.open += 1;
            let (server, handshake, shared) = (state.server, state.handshake, Arc::clone(&shared));
            let is_refused = state.refused == Some(state.counts.accepted);
            async move {
                let forwarding = forward(client, server, handshake, || shared.lock().trickles);
                let result = if is_refused { Ok(()) } else { forwarding.await };
                shared.lock().counts.open -= 1;
                result
            }
        });
        Self { port, _open, state }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn url(&self, tls: bool) -> String {
        format!("{}:{}/", if tls { "rediss://localhost" } else { "redis://127.0.0.1" }, self.port)
    }

    /// Sends new connections to `server`. Each waits for `handshake` before its first byte is passed on.
    pub fn switch(&self, server: SocketAddr, handshake: Duration) {
        let mut state = self.state.lock();
        (state.server, state.handshake) = (server, handshake);
    }

    /// From now on, each connection passes on at most 500 bytes of replies a second.
    pub fn trickle_replies(&self) {
        self.state.lock().trickles = true;
    }

    /// Closes the `nth` connection from now immediately. The next one is the first.
    pub fn refuse(&self, nth: usize) {
        let mut state = self.state.lock();
        state.refused = Some(state.counts.accepted + nth);
    }

    pub fn counts(&self) -> Counts {
        self.state.lock().counts
    }
}

/// Ends as soon as either side closes, even during the wait.
async fn forward(
    mut client: TcpStream,
    server: SocketAddr,
    wait: Duration,
    trickles: impl Fn() -> bool,
) -> std::io::Result<()> {
    let mut server = connect(server).await?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let commands = async {
        let mut early = Vec::new();
        let until_closed = async { while let Ok(1..) = from_client.read_buf(&mut early).await {} };
        if timeout(wait, until_closed).await.is_ok() {
            return Ok(0);
        }
        to_server.write_all(&early).await?;
        copy(&mut from_client, &mut to_server).await
    };
    let replies = async {
        let mut received = Vec::with_capacity(8192);
        while from_server.read_buf(&mut received).await? > 0 {
            if trickles() {
                for piece in received.chunks(25) {
                    to_client.write_all(piece).await?;
                    sleep(Duration::from_millis(50)).await;
                }
            } else {
                to_client.write_all(&received).await?;
            }
            received.clear();
        }
        Ok(())
    };
    tokio::select! {
        biased;
        ended = replies => ended,
        ended = commands => ended.map(drop),
    }
}
