//! A network in front of Redis, in which everything takes a while.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::ports;

/// Connects each client of a free port with `server`. Returns the port.
pub(crate) fn listen(server: &str, one_way: Duration) -> u16 {
    Network::to(server, one_way).port
}

/// Controls a network, which lasts until the process ends.
#[derive(Clone)]
pub(crate) struct Network {
    port: u16,
    one_way: Duration,
    server: Arc<Mutex<String>>,
    is_cut: Arc<AtomicBool>,
}

impl Network {
    pub(crate) fn to(server: &str, one_way: Duration) -> Self {
        let (listener, port) = ports::listener();
        let network =
            Self { port, one_way, server: Arc::new(server.to_owned().into()), is_cut: Arc::default() };
        let own = network.clone();
        thread::spawn(move || listener.incoming().for_each(|client| own.connect(client.expect("a client"))));
        network
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// New clients reach this server.
    pub(crate) fn lead_to(&self, server: &str) {
        server.clone_into(&mut self.server.lock().expect("no panic"));
    }

    /// Loses all packets from now on, including those that are in flight.
    pub(crate) fn cut(&self) {
        self.is_cut.store(true, Ordering::Relaxed);
    }

    /// Closes the client's connection if the server is down, as a load balancer does.
    fn connect(&self, client: TcpStream) {
        let Ok(server) = TcpStream::connect(&*self.server.lock().expect("no panic")) else { return };
        for socket in [&client, &server] {
            // The clients' own sockets may still wait for an answer before they send more.
            socket.set_nodelay(true).expect("an option is set");
        }
        for (from, to) in [(copy(&client), copy(&server)), (server, client)] {
            let (one_way, is_cut) = (self.one_way, Arc::clone(&self.is_cut));
            thread::spawn(move || pass_on(from, to, one_way, is_cut));
        }
    }
}

fn copy(socket: &TcpStream) -> TcpStream {
    socket.try_clone().expect("a copy of the socket")
}

/// Many packets can be in flight at the same time.
fn pass_on(mut from: TcpStream, mut to: TcpStream, one_way: Duration, is_cut: Arc<AtomicBool>) {
    let (packets, under_way) = channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (arrives, packet) in under_way {
            thread::sleep(arrives.saturating_duration_since(Instant::now()));
            if !is_cut.load(Ordering::Relaxed) && to.write_all(&packet).is_err() {
                break;
            }
        }
        let _already_closed = to.shutdown(Shutdown::Both);
    });
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        if packets.send((Instant::now() + one_way, buffer[..length].to_vec())).is_err() {
            break;
        }
    }
}
