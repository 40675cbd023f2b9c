//! Ports that forward bytes to a server: with TLS added, or with a delay.
//!
//! Each port has a thread of its own until the tests end, because some tests block their runtime. On
//! a shared thread, the traffic of one test would delay the handshakes of all others.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::servers::tls::Certificates;

pub(crate) static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

/// Calls `forward` for each client of a new port, which this returns.
pub fn listen<F>(forward: impl Fn(TcpStream) -> F + Send + 'static) -> u16
where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    listen_until(std::future::pending::<()>(), forward)
}

/// Like [`listen`], but frees the port, its connections and its thread when `end` completes.
pub fn listen_until<F>(
    end: impl Future + Send + 'static,
    forward: impl Fn(TcpStream) -> F + Send + 'static,
) -> u16
where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    listener.set_nonblocking(true).unwrap();
    let accept = async move {
        let listener = TcpListener::from_std(listener).unwrap();
        while let Ok((client, _)) = listener.accept().await {
            let _closed = client.set_nodelay(true);
            tokio::spawn(forward(client));
        }
    };
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! { () = accept => {}, _ = end => {} }
        })
    });
    port
}

pub async fn connect(server: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A `rediss://` URL for the server of a `redis://` URL. So a proxy behind it can read the commands.
pub fn with_tls(url: &str) -> String {
    accept_tls(url, |mut client, mut server| async move {
        if copy_bidirectional(&mut client, &mut server).await.is_err() {
            // What the server has said before it closed the connection.
            server.shutdown().await.ok();
            tokio::io::copy(&mut server, &mut client).await?;
        }
        Ok(())
    })
}

/// Like [`with_tls`], but the client gets a fatal alert when the server closes the connection.
pub fn with_tls_alerts(url: &str) -> String {
    accept_tls(url, |mut client, mut server| async move {
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
            (tokio::io::split(&mut client), server.split());
        tokio::select! {
            _closed = tokio::io::copy(&mut from_client, &mut to_server) => return Ok(()),
            _closed = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
        // rustls has no method to send an alert, but answers a record that it cannot decrypt with one.
        let record = [&[23, 3, 3, 0, 32][..], &[0; 32]].concat();
        let (mut socket, mut tls) = client.into_inner();
        tls.read_tls(&mut &record[..])?;
        tls.process_new_packets().unwrap_err();
        let mut alert = Vec::new();
        tls.write_tls(&mut alert)?;
        socket.write_all(&alert).await?;
        // Closing a socket with unread data resets it, and the client could then miss the alert.
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
    })
}

/// The `rediss://` URL of a new port, which calls `forward` with each client and its connection to `url`.
fn accept_tls<F>(url: &str, forward: fn(TlsStream<TcpStream>, TcpStream) -> F) -> String
where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    let mut url = url::Url::parse(url).unwrap();
    let server = SocketAddr::from(([127, 0, 0, 1], url.port().unwrap()));
    let certificate = CertificateDer::from_pem_slice(&Certificates::shared().read("server.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_slice(&Certificates::shared().read("server.key")).unwrap();
    #[allow(deprecated, reason = "aws-lc is slow to build")]
    let provider = rustls::crypto::ring::default_provider();
    let _installed_already = provider.clone().install_default();
    let builder = rustls::ServerConfig::builder_with_provider(provider.into());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let config = builder.with_no_client_auth().with_single_cert(vec![certificate], key);
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let port = listen(move |client| {
        let accepting = acceptor.accept(client);
        async move { forward(accepting.await?, connect(server).await?).await }
    });
    url.set_scheme("rediss").unwrap();
    url.set_host(Some("localhost")).unwrap();
    url.set_port(Some(port)).unwrap();
    url.into()
}

/// A port behind which `server` is one `round_trip` away, also for the handshake of TCP.
pub fn distant(server: SocketAddr, round_trip: Duration) -> u16 {
    listen(move |mut client| async move {
        sleep(round_trip).await;
        let mut server = connect(server).await?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        tokio::join!(
            delay(from_client, to_server, round_trip / 2),
            delay(from_server, to_client, round_trip / 2)
        );
        Ok(())
    })
}

async fn delay(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, by: Duration) {
    let (delayed, mut due) = tokio::sync::mpsc::unbounded_channel();
    let read = async move {
        let mut bytes = vec![0; 16 * 1024];
        while let Ok(length @ 1..) = from.read(&mut bytes).await {
            let _closed = delayed.send((Instant::now() + by, bytes[..length].to_vec()));
        }
    };
    let write = async move {
        while let Some((at, bytes)) = due.recv().await {
            sleep_until(at).await;
            let _closed = to.write_all(&bytes).await;
        }
        let _closed = to.shutdown().await;
    };
    tokio::join!(read, write);
}
