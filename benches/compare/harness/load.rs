//! Sends HTTP requests to a server over a fixed number of connections.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use super::rounds::quantile;

/// The number of connections and the rate of their requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) connections: u32,
    /// Requests per second of all connections together. Without it, each connection sends the next request as soon as it
    /// has the answer to the last one.
    pub(crate) rate: Option<u32>,
}

impl Load {
    /// As an argument of a program. [`parse`](Self::parse) reads it.
    pub(crate) fn argument(self) -> String {
        format!("{}@{}", self.connections, self.rate.unwrap_or(0))
    }

    pub(crate) fn parse(argument: &str) -> Self {
        let (connections, rate) = argument.split_once('@').expect("connections@rate");
        let [connections, rate] = [connections, rate].map(|number| number.parse().expect("a number"));
        Self { connections, rate: (rate > 0).then_some(rate) }
    }

    /// Returns the number of requests, how many there were per second, and the median and p99 of their latencies in µs.
    ///
    /// With a fixed rate, the latency of a request counts from the time at which it should have been sent. So a server that
    /// pauses also delays the requests that it kept from being sent.
    pub(crate) fn run(self, address: &str, span: Duration) -> [f64; 4] {
        let between = self.rate.map(|rate| Duration::from_secs(1) / rate);
        let start = Instant::now() + Duration::from_millis(20);
        let connections: Vec<_> = (0..self.connections)
            .map(|index| {
                let mut connection = Connection::open(address);
                let first = start + between.unwrap_or_default() * index;
                let pause = between.map(|between| between * self.connections);
                thread::spawn(move || connection.send_all(first, start + span, pause))
            })
            .collect();
        let latencies = connections.into_iter().flat_map(|connection| connection.join().expect("it ends"));
        let latencies: Vec<f64> = latencies.collect();
        let requests = latencies.len() as f64;
        let per_second = requests / start.elapsed().as_secs_f64();
        [requests, per_second, quantile(latencies.clone(), 0.5), quantile(latencies, 0.99)]
    }
}

/// Sends a number of requests, one after the other.
pub(crate) fn send(address: &str, requests: u32, body: &str) {
    let mut connection = Connection::open(address);
    (0..requests).for_each(|_| connection.exchange(body));
}

struct Connection(TcpStream);

impl Connection {
    fn open(address: &str) -> Self {
        let socket = TcpStream::connect(address).expect("the server listens");
        socket.set_nodelay(true).expect("an option is set");
        Self(socket)
    }

    fn send_all(&mut self, first: Instant, end: Instant, pause: Option<Duration>) -> Vec<f64> {
        let mut latencies = Vec::with_capacity(4096);
        let mut due = first;
        while due < end {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            self.exchange("");
            let answered = Instant::now();
            latencies.push((answered - due).as_secs_f64() * 1e6);
            due = pause.map_or(answered, |pause| due + pause);
        }
        latencies
    }

    /// Each request is for another order, so the locks are free.
    fn exchange(&mut self, body: &str) {
        let (order, length) = (fastrand::u64(..), body.len());
        let request = format!(
            "POST /orders/{order}/ship HTTP/1.1\r\nhost: shop\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        self.0.write_all(request.as_bytes()).expect("sent");
        let (mut response, mut length) = ([0; 1024], 0);
        while !response[..length].ends_with(b"shipped") {
            let read = self.0.read(&mut response[length..]).expect("an answer");
            assert_ne!(read, 0, "unexpected answer: {}", String::from_utf8_lossy(&response[..length]));
            length += read;
        }
        assert!(response.starts_with(b"HTTP/1.1 200"), "the request succeeds");
    }
}
