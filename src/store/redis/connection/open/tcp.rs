//! Opens TCP streams.

use std::io;
use std::net::{IpAddr, SocketAddr};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::io::tcp::TcpSettings;
use redis::io::tcp::socket2::SockRef;
use tokio::net::{TcpStream, lookup_host};

use super::stage::{Progress, Stage};
use crate::store::redis::connection::failover::replacement::Server;

pub(crate) async fn connect(
    host: &str,
    port: u16,
    settings: &TcpSettings,
    server: &Server,
    progress: &Progress,
) -> io::Result<TcpStream> {
    // An IP address needs no lookup, so its handshake gets no extra time for one.
    if host.parse::<IpAddr>().is_err() {
        progress.reach(Stage::Dns);
    }
    let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    server.resolved(&addresses);
    progress.reach(Stage::Socket);
    let stream = first_of(addresses.into_iter()).await?;
    stream.set_nodelay(settings.nodelay())?;
    let socket = SockRef::from(&stream);
    if let Some(keepalive) = settings.keepalive() {
        socket.set_tcp_keepalive(keepalive)?;
    }
    #[cfg(target_os = "linux")]
    if settings.user_timeout().is_some() {
        socket.set_tcp_user_timeout(settings.user_timeout())?;
    }
    Ok(stream)
}

/// Connects to all addresses concurrently, and returns the first connection that succeeds. Trying
/// them in turn could hang on a dead address, which neither accepts nor refuses.
async fn first_of(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts: FuturesUnordered<_> = addresses.map(TcpStream::connect).collect();
    let mut result = Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    while result.is_err()
        && let Some(attempt) = attempts.next().await
    {
        result = attempt;
    }
    result
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;
    use crate::store::redis::connection::failover::replacement::Replacements;

    #[tokio::test]
    async fn only_a_host_name_counts_as_a_wait_for_dns() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        for (host, has_waited) in [("127.0.0.1", false), ("localhost", true)] {
            let (server, progress) = (Replacements::default().server(host.to_owned()), Progress::default());
            connect(host, port, &TcpSettings::default(), &server, &progress).await.expect("a connection");
            assert_eq!(progress.preparation().is_some(), has_waited, "{host}");
        }
    }

    #[tokio::test]
    async fn unresponsive_ip_address_does_not_delay_connecting_to_the_other_addresses() {
        let silent = tokio::net::TcpSocket::new_v4().expect("a socket");
        silent.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let silent = silent.listen(0).expect("a listener");
        let address = silent.local_addr().expect("an address");
        // The listener never accepts. Fill its backlog, so that additional connections to it hang.
        let mut queued = Vec::new();
        while let Ok(connected) = timeout(Duration::from_millis(100), TcpStream::connect(address)).await {
            queued.push(connected.expect("a connection"));
        }
        let server = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let server = server.local_addr().expect("an address");
        let connected = timeout(Duration::from_secs(5), first_of([address, server].into_iter())).await;
        assert_eq!(
            connected.expect("in time").expect("a connection").peer_addr().expect("an address"),
            server
        );
        first_of(std::iter::empty()).await.expect_err("no address");
    }
}
