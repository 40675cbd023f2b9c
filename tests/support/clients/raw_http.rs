//! HTTP clients that close, reset or half-close their TCP connections.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::checks::eventually::{secs, within};

/// A connection on which one HTTP/1.1 request was sent.
#[derive(Debug)]
pub struct RawRequest(TcpStream);

impl RawRequest {
    /// Sends the head of a request without a body.
    pub async fn send(server: SocketAddr, method: &str, path: &str) -> Self {
        Self::send_with(server, method, path, &[]).await
    }

    /// Sends the head of a request without a body, with more headers.
    pub async fn send_with(server: SocketAddr, method: &str, path: &str, headers: &[(&str, &str)]) -> Self {
        let mut stream = TcpStream::connect(server).await.expect("the server listens");
        let more: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let length = if more.contains("content-length") { "" } else { "content-length: 0\r\n" };
        let head = format!("{method} {path} HTTP/1.1\r\nhost: orders\r\n{length}{more}\r\n");
        stream.write_all(head.as_bytes()).await.expect("the server reads");
        Self(stream)
    }

    /// Closes the connection (FIN).
    pub fn hang_up(self) {
        drop(self.0);
    }

    /// Resets the connection (RST).
    pub fn reset(self) {
        self.0.set_zero_linger().expect("SO_LINGER can be set");
        drop(self.0);
    }

    /// Closes only the sending side. Returns what the server sends until it closes the connection.
    pub async fn close_sending_side(mut self) -> String {
        self.0.shutdown().await.expect("a connection to shut down");
        self.until_closed().await
    }

    /// Everything that the server sends until it closes, as with the header `connection: close`.
    pub async fn until_closed(mut self) -> String {
        let mut rest = Vec::new();
        let read = within("the server to close", secs(60), self.0.read_to_end(&mut rest)).await;
        read.expect("the server closes without a reset");
        String::from_utf8_lossy_owned(rest)
    }

    /// Reads until the server has sent this text, and leaves the connection open.
    pub async fn read_until(&mut self, text: &str) {
        let mut seen = Vec::new();
        let read = async {
            while !String::from_utf8_lossy(&seen).contains(text) {
                let more = self.0.read_buf(&mut seen).await.expect("a readable connection");
                assert_ne!(more, 0, "closed before {text:?} was received: {seen:?}");
            }
        };
        within("the server to send", secs(60), read).await;
    }
}
