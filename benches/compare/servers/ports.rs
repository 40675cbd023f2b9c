//! Free ports on loopback.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::Mutex;

/// Listens on a port that this process has not used before. So the clients of a crashed server
/// never reach another one, and the server can return to its port.
pub(crate) fn listener() -> (TcpListener, u16) {
    static USED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        if USED.lock().expect("no panic").insert(port) {
            return (listener, port);
        }
    }
}
