//! A TCP proxy that adds network faults to the connections of a Redis server.
//!
//! Delayed bytes arrive later, in their order, as after an interruption of the network. If a reply is swallowed,
//! everything after it on that connection is swallowed too: TCP never loses only a part, and a client could not
//! recognise which reply is missing.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::resp::{command_name, frame_len, is_push, words};

/// The current faults.
#[derive(Clone, Debug)]
struct Faults {
    target: SocketAddr,
    frozen: bool,
    refusing: bool,
    delay_commands: Duration,
    delay_replies: Duration,
    /// When the packets of connections from before that time are lost.
    packet_loss: Option<Range<Instant>>,
    /// Connections from before that time need a permit for each reply.
    rationed: Option<(std::time::Instant, Arc<Semaphore>)>,
    /// Connections of an older generation are closed.
    generation: u64,
}

/// The numbers of connections to be silenced, each with the command whose reply is the first to be swallowed. `None`:
/// any command.
type Swallows = Arc<Mutex<Vec<(Option<String>, usize)>>>;

/// How many times each of the next replies is delivered, the oldest first. Later replies are
/// delivered once.
type Copies = Arc<Mutex<VecDeque<usize>>>;

/// What happens to a connection from which a command is held back. No later command is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connection {
    Closes,
    StaysOpen,
}

/// The state for commands that arrive late.
#[derive(Debug, Default)]
struct Late {
    /// The next command with this word is held back.
    wanted: Option<(String, Connection)>,
    held_back: Vec<Vec<u8>>,
}

impl Late {
    /// `None` if the command is to be forwarded.
    fn hold_back(&mut self, frame: &[u8]) -> Option<Connection> {
        let has_word = |wanted: &str| words(frame).iter().any(|word| word == wanted.as_bytes());
        let (_word, connection) = self.wanted.take_if(|(wanted, _)| has_word(wanted))?;
        self.held_back.push(frame.to_vec());
        Some(connection)
    }
}

/// The proxy. Dropping it closes everything.
#[derive(Debug)]
pub struct Proxy {
    addr: SocketAddr,
    faults: watch::Sender<Faults>,
    swallows: Swallows,
    copies: Copies,
    late: Arc<Mutex<Late>>,
    accepting: AbortHandle,
}

impl Proxy {
    /// Listens on a free loopback port and passes everything on to `target`.
    pub async fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port for the proxy");
        let addr = listener.local_addr().expect("a bound address");
        let (faults, seen) = watch::channel(Faults {
            target,
            frozen: false,
            refusing: false,
            delay_commands: Duration::ZERO,
            delay_replies: Duration::ZERO,
            packet_loss: None,
            rationed: None,
            generation: 0,
        });
        let swallows = Swallows::default();
        let copies = Copies::default();
        let late = Arc::default();
        let accepting = accept(listener, seen, Arc::clone(&swallows), Arc::clone(&copies), Arc::clone(&late));
        let accepting = tokio::spawn(accepting).abort_handle();
        Self { addr, faults, swallows, copies, late, accepting }
    }

    /// Like [`to`](Self::to), on another thread, so that a busy test adds no delays.
    pub async fn on_another_thread_to(target: SocketAddr) -> Self {
        super::tunnel::RUNTIME.spawn(Self::to(target)).await.expect("the proxy starts")
    }

    /// The listening address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The URL that a Redis client uses to go through the proxy.
    pub fn url(&self) -> String {
        format!("redis://{}/", self.addr)
    }

    /// Forwards nothing, even on new connections, and keeps all sockets open.
    pub fn freeze(&self) {
        self.faults.send_modify(|faults| faults.frozen = true);
    }

    /// Delivers the delayed data and continues.
    pub fn unfreeze(&self) {
        self.faults.send_modify(|faults| faults.frozen = false);
    }

    /// Delays each command.
    pub fn delay_commands(&self, by: Duration) {
        self.faults.send_modify(|faults| faults.delay_commands = by);
    }

    /// Delays each reply.
    pub fn delay_replies(&self, by: Duration) {
        self.faults.send_modify(|faults| faults.delay_replies = by);
    }

    /// From now on, each reply on the open connections waits for a permit of the returned semaphore, like a reply
    /// behind a backlog. New connections work.
    pub fn ration_replies(&self) -> Arc<Semaphore> {
        let permits = Arc::new(Semaphore::new(0));
        self.faults
            .send_modify(|faults| faults.rationed = Some((std::time::Instant::now(), Arc::clone(&permits))));
        permits
    }

    /// Forwards the next command, and swallows its reply and all later ones, on `count`
    /// connections.
    pub fn swallow(&self, count: usize) {
        self.add_swallow(None, count);
    }

    /// Like [`swallow`](Self::swallow), beginning with a reply to this command.
    pub fn swallow_replies_to(&self, command: &str, count: usize) {
        self.add_swallow(Some(command.to_ascii_uppercase()), count);
    }

    /// Delivers the next reply `times` times. The connection continues, so later replies reach the wrong commands.
    pub fn repeat_reply(&self, times: usize) {
        self.copies.lock().expect("no pump panics here").push_back(times);
    }

    /// Whether all requested replies were swallowed.
    pub fn has_swallowed_all(&self) -> bool {
        let waiting = self.swallows.lock().expect("no pump panics here");
        waiting.iter().all(|(_command, left)| *left == 0)
    }

    /// Forwards new connections to another server. Open connections are not changed.
    pub fn repoint(&self, target: SocketAddr) {
        self.faults.send_modify(|faults| faults.target = target);
    }

    /// Closes every connection.
    pub fn close_all(&self) {
        self.faults.send_modify(|faults| faults.generation += 1);
    }

    /// Resets each new connection immediately.
    pub fn refuse(&self) {
        self.faults.send_modify(|faults| faults.refusing = true);
    }

    /// Accepts new connections again.
    pub fn accept_again(&self) {
        self.faults.send_modify(|faults| faults.refusing = false);
    }

    /// Keeps the next command that has this word until [`deliver_held_back`](Self::deliver_held_back).
    pub fn hold_back(&self, word: &str, connection: Connection) {
        self.late.lock().unwrap().wanted = Some((word.to_owned(), connection));
    }

    /// Undoes [`hold_back`](Self::hold_back), if no command has had its word yet.
    pub fn hold_back_nothing(&self) {
        self.late.lock().unwrap().wanted = None;
    }

    /// Lets the server execute the commands that were held back, and returns their words.
    pub async fn deliver_held_back(&self) -> Vec<Vec<String>> {
        let commands = std::mem::take(&mut self.late.lock().unwrap().held_back);
        let target = self.faults.borrow().target;
        for command in &commands {
            let mut server = TcpStream::connect(target).await.expect("the server listens");
            server.write_all(command).await.expect("the server reads");
            server.read_u8().await.expect("the server answers");
        }
        let text = |word: &Vec<u8>| String::from_utf8_lossy(word).into_owned();
        commands.iter().map(|command| words(command).iter().map(text).collect()).collect()
    }

    /// Imitates the loss of every packet that the clients of the open connections send during
    /// `span`. New connections work. A real packet filter would need root.
    ///
    /// The commands arrive after `span`, as if the client's kernel had retransmitted them. If the
    /// client has closed its socket by then, only the first command arrives: a kernel answers the
    /// reply to that command with a reset, and discards the rest.
    pub fn lose_packets(&self, span: Duration) -> impl Future<Output = ()> + use<> {
        let now = Instant::now();
        self.faults.send_modify(|faults| faults.packet_loss = Some(now..now + span));
        tokio::time::sleep_until(now + span)
    }

    fn add_swallow(&self, command: Option<String>, count: usize) {
        let mut waiting = self.swallows.lock().expect("no pump panics here");
        waiting.push((command, count));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(
    listener: TcpListener,
    faults: watch::Receiver<Faults>,
    swallows: Swallows,
    copies: Copies,
    late: Arc<Mutex<Late>>,
) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((client, _from)) = listener.accept().await else {
            continue;
        };
        while connections.try_join_next().is_some() {}
        if faults.borrow().refusing {
            let _reset = client.set_zero_linger();
            continue;
        }
        let (swallows, copies, late) = (Arc::clone(&swallows), Arc::clone(&copies), Arc::clone(&late));
        connections.spawn(forward(client, faults.clone(), swallows, copies, late));
    }
}

/// Forwards one connection until it is closed.
async fn forward(
    client: TcpStream,
    faults: watch::Receiver<Faults>,
    swallows: Swallows,
    copies: Copies,
    late: Arc<Mutex<Late>>,
) {
    let opened = Instant::now();
    let (target, born) = {
        let now = faults.borrow();
        (now.target, now.generation)
    };
    let Ok(server) = TcpStream::connect(target).await else {
        let _reset = client.set_zero_linger();
        return;
    };
    let _no_nagle = (client.set_nodelay(true), server.set_nodelay(true));
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    // The commands that wait for their reply on this connection, oldest first.
    let unanswered = Mutex::new(VecDeque::new());
    let silenced = AtomicBool::new(false);
    let (is_stuck, close) = (AtomicBool::new(false), Notify::new());

    let commands = |frame: &[u8], now: &Faults| {
        if is_stuck.load(Ordering::Relaxed) {
            return None;
        }
        if let Some(connection) = late.lock().unwrap().hold_back(frame) {
            is_stuck.store(true, Ordering::Relaxed);
            if connection == Connection::Closes {
                close.notify_one();
            }
            return None;
        }
        unanswered.lock().unwrap().push_back(command_name(frame));
        match &now.packet_loss {
            Some(loss) if opened < loss.start && loss.contains(&Instant::now()) => {
                Some(Delivery { times: 1, at: loss.end, is_retransmitted: true, permits: None })
            }
            _ => Some(Delivery::after(now.delay_commands, 1)),
        }
    };
    let replies = |frame: &[u8], now: &Faults| {
        if !is_push(frame) && !silenced.load(Ordering::Relaxed) {
            let command = unanswered.lock().unwrap().pop_front().unwrap_or_default();
            silenced.store(is_to_be_swallowed(&swallows, &command), Ordering::Relaxed);
        }
        let times = if is_push(frame) { None } else { copies.lock().unwrap().pop_front() };
        let permits =
            now.rationed.clone().filter(|(since, _)| opened.into_std() < *since).map(|(_, permits)| permits);
        (!silenced.load(Ordering::Relaxed))
            .then(|| Delivery { permits, ..Delivery::after(now.delay_replies, times.unwrap_or(1)) })
    };
    let traffic = async {
        tokio::join!(
            pump(from_client, to_server, faults.clone(), commands),
            pump(from_server, to_client, faults.clone(), replies),
        )
    };
    let mut closing = faults.clone();
    tokio::select! {
        _ended = traffic => {}
        () = close.notified() => {}
        _closed = closing.wait_for(|now| now.generation != born) => {}
    }
}

fn is_to_be_swallowed(swallows: &Swallows, command: &str) -> bool {
    let mut waiting = swallows.lock().expect("no pump panics here");
    let due = waiting
        .iter_mut()
        .find(|(wanted, left)| *left > 0 && wanted.as_deref().is_none_or(|wanted| wanted == command));
    due.map(|(_command, left)| *left -= 1).is_some()
}

/// How many times and when a frame is delivered.
struct Delivery {
    times: usize,
    at: Instant,
    is_retransmitted: bool,
    permits: Option<Arc<Semaphore>>,
}

impl Delivery {
    fn after(delay: Duration, times: usize) -> Self {
        Self { times, at: Instant::now() + delay, is_retransmitted: false, permits: None }
    }
}

/// Forwards one direction. `verdict` returns `None` to drop a frame.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    faults: watch::Receiver<Faults>,
    verdict: impl Fn(&[u8], &Faults) -> Option<Delivery>,
) {
    let (held_back, mut due) = mpsc::unbounded_channel::<(Vec<u8>, Delivery)>();
    let faults_now = faults.clone();
    let read = async move {
        let mut bytes = Vec::new();
        while let Ok(1..) = from.read_buf(&mut bytes).await {
            while let Some(length) = frame_len_of_nonempty(&bytes) {
                let frame: Vec<u8> = bytes.drain(..length).collect();
                let now = faults_now.borrow().clone();
                if let Some(delivery) = verdict(&frame, &now) {
                    let _closing = held_back.send((frame.repeat(delivery.times), delivery));
                }
            }
        }
    };
    let mut thaw = faults;
    let write = async move {
        while let Some((frame, delivery)) = due.recv().await {
            tokio::time::sleep_until(delivery.at).await;
            if let Some(permits) = &delivery.permits {
                permits.acquire().await.expect("an open semaphore").forget();
            }
            if thaw.wait_for(|now| !now.frozen).await.is_err() || to.write_all(&frame).await.is_err() {
                return;
            }
            if delivery.is_retransmitted && due.is_closed() {
                break;
            }
        }
        // The end of the stream is delivered after all bytes.
        let _open = thaw.wait_for(|now| !now.frozen).await.is_ok();
        let _shut = to.shutdown().await;
    };
    tokio::join!(read, write);
}

fn frame_len_of_nonempty(bytes: &[u8]) -> Option<usize> {
    (!bytes.is_empty()).then(|| frame_len(bytes)).flatten()
}
