//! Measures how long a handshake takes, so that a slow server is not mistaken for a dead one.
//!
//! If a store starts during an outage, the time for its first connection includes that outage. A
//! service with only short requests opens no other connection, so it would keep that time. In the
//! next outage, the store would wait twice as long before it reports a failure or looks for a new
//! master. After a slow first connection, the store therefore times one more handshake.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::connector::{Connector, Shared};
use super::hello::Greeting;
use super::stage::Progress;
use crate::clock::Clock;
use crate::store::redis::connection::transport::task::spawn_to_end;

/// A first connection that took longer than this may have waited for an outage to end. A shorter
/// time makes `usual_handshake` at most 1 s, which is about how long detecting an outage takes anyway.
const SLOW_START: Duration = Duration::from_millis(500);

impl Connector {
    /// Records how long opening a connection `took`.
    pub(super) fn record_handshake(&self, took: Duration) {
        let earlier = self.shared.keep_fastest(took);
        if earlier.is_none() && took > SLOW_START && !self.shared.is_apart {
            self.time_another_handshake(took);
        }
    }

    /// Opens a connection in the background, records its time, and closes it. A failure is ignored:
    /// no command depends on this connection, and the server may merely be at its connection limit.
    fn time_another_handshake(&self, limit: Duration) {
        // A handshake records what it sees, such as a new address or a late TLS reply. With a state
        // of its own, this one cannot make the store suspect a failover or slow its reconnects.
        let connector = Self { shared: Arc::default(), changes: None, ..self.clone() };
        let shared = Arc::downgrade(&self.shared);
        let measure = async move {
            let (started, progress) = (Clock::system().now(), Progress::default());
            // Some proxies never answer `HELLO`, and the minimal greeting does not send it.
            let result = timeout(limit, connector.handshake(Greeting::Minimal, &progress)).await;
            if let (Ok(Ok(_link)), Some(shared)) = (result, shared.upgrade()) {
                shared.keep_fastest(Clock::system().now().since(started));
            }
        };
        // Dropping the store ends the task. Keeping the task's handle would do that too, but a
        // handle keeps the file descriptors of its runtime open after that runtime has ended.
        let mut store = self.shared.lifetime.subscribe();
        spawn_to_end(async move {
            tokio::select! {
                () = measure => {}
                _dropped = store.changed() => {}
            }
        });
    }
}

impl Shared {
    /// Lowers `fastest_handshake` to `took`, and returns its earlier value.
    fn keep_fastest(&self, took: Duration) -> Option<Duration> {
        let mut fastest = self.fastest_handshake.lock();
        let lowest = fastest.map_or(took, |fastest| fastest.min(took));
        fastest.replace(lowest)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use redis::IntoConnectionInfo;

    use super::*;
    use crate::store::redis::connection::config::settings::{Options, Settings};

    /// Counts the handshakes that follow connections which took these `millis`. Each hangs in the
    /// `credentials` callback, so none opens a socket.
    async fn handshakes_after(millis: &[u64], part: fn(&Connector) -> Connector) -> usize {
        let count = Arc::new(AtomicUsize::new(0));
        let calls = Arc::clone(&count);
        let options = Options {
            credentials: Some(Arc::new(move || {
                calls.fetch_add(1, Ordering::Relaxed);
                Box::pin(std::future::pending())
            })),
            ..Options::default()
        };
        let info = "redis://127.0.0.1:1".into_connection_info().expect("valid");
        let connector = part(&Connector::new(Settings::new(info, options), Arc::default()));
        for &took in millis {
            connector.record_handshake(Duration::from_millis(took));
            tokio::time::sleep(Duration::from_mins(1)).await;
        }
        count.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_first_connection_of_over_500_ms_causes_another_handshake() {
        assert_eq!(handshakes_after(&[500, 9000], Connector::clone).await, 0);
        assert_eq!(handshakes_after(&[501], Connector::clone).await, 1);
        assert_eq!(handshakes_after(&[9000, 3000, 800], Connector::clone).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_temporary_connection_causes_no_other_handshake() {
        assert_eq!(handshakes_after(&[9000], Connector::apart).await, 0);
    }
}
