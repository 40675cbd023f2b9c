use futures_util::FutureExt;
use tokio::io::{AsyncWriteExt, duplex};
use tokio::time::sleep;

use super::*;
use crate::store::redis::connection::failover::replacement::Replacements;
use crate::store::redis::protocol::request::Command;

#[tokio::test]
async fn reply_without_a_caller_counts_as_late_until_a_newer_command_is_answered_in_time() {
    let (client, mut server) = duplex(1024);
    let transport = Transport::Pipe(Pipe::new(client, None));
    let link = Arc::new(Link::new(transport, Replacements::default().server(String::new()), Duration::ZERO));
    let request = Request::new(Command::Queries(&[&["PING"]]));
    let ping = || Box::pin(Arc::clone(&link).request(&request, Duration::from_secs(1)));

    // One burst of replies, as from an overloaded server: only the newer command still has a caller.
    assert!(ping().now_or_never().is_none());
    let mut waiting = ping();
    assert!(waiting.as_mut().now_or_never().is_none());
    sleep(Duration::from_millis(1)).await;
    assert_eq!(link.late_reply_at(), None);
    server.write_all(b"+PONG\r\n+PONG\r\n").await.unwrap();
    waiting.await.unwrap();
    assert!(link.late_reply_at().is_some());

    let mut prompt = ping();
    assert!(prompt.as_mut().now_or_never().is_none());
    server.write_all(b"+PONG\r\n").await.unwrap();
    prompt.await.unwrap();
    assert_eq!(link.late_reply_at(), None);
}
