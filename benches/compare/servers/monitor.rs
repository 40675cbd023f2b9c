//! Counts the commands of clients for a key, with `MONITOR`. Commands inside scripts are not counted.

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::server::Server;

/// Runs `work` and counts the commands that mention `key`, or another place of it, meanwhile.
pub(crate) async fn counting<T>(server: &Server, key: &str, work: impl Future<Output = T>) -> (T, f64) {
    let mut socket = TcpStream::connect(("127.0.0.1", server.port())).await.expect("a connection");
    socket.write_all(b"MONITOR\r\n").await.expect("sent");
    let mut lines = BufReader::new(socket).lines();
    lines.next_line().await.expect("an answer");
    let end = format!("end-{}", uuid::Uuid::new_v4());
    let (keys, last) = ([format!("\"{key}\""), format!("{{{key}}}")], end.clone());
    let counter = tokio::spawn(async move {
        let mut commands = 0.0;
        while let Ok(Some(line)) = lines.next_line().await {
            if line.contains(&last) {
                break;
            }
            if keys.iter().any(|key| line.contains(key)) && !line.contains(" lua] ") {
                commands += 1.0;
            }
        }
        commands
    });
    let result = work.await;
    let mut connection = server.connection().await;
    redis::cmd("ECHO").arg(end).exec_async(&mut connection).await.expect("ECHO");
    (result, counter.await.expect("the counter ends"))
}
