use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::*;

/// The connection must give up on an endless reply before it has read this many bytes. No real
/// reply to our commands is as large.
const MAX_READ: usize = 64 * 1024 * 1024;

fn pipe() -> (Pipe, DuplexStream) {
    let (client, server) = duplex(64 * 1024);
    (Pipe::new(client, None), server)
}

fn ping(pipe: &Pipe) -> Replies {
    send(pipe, &redis::cmd("PING"))
}

fn send(pipe: &Pipe, command: &redis::Cmd) -> Replies {
    pipe.send(false, |commands| {
        command.write_packed_command(commands);
        1
    })
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

#[test]
fn commands_fail_immediately_when_the_runtime_of_the_connection_has_ended() {
    let first = runtime();
    let (pipe, _server) = first.block_on(async { pipe() });
    let earlier = ping(&pipe);
    drop(first);
    let later = ping(&pipe);
    for command in [earlier, later] {
        let result = runtime().block_on(async { timeout(Duration::from_secs(1), command).await });
        result.expect("an answer at once").expect_err("no connection");
    }
}

#[tokio::test]
async fn commands_to_a_server_that_never_answers_are_refused_when_too_many_wait() {
    let (pipe, _server) = pipe();
    let refused = (0..10_000_000).find_map(|_| ping(&pipe).now_or_never());
    let error = refused.expect("a limit").expect_err("no reply");
    assert!(error.is_timeout(), "{error}");
}

#[tokio::test]
async fn endless_reply_closes_the_connection() {
    for (start, rest) in [("*500000000\r\n", ":1\r\n"), ("*1\r\n*1\r\n", "*1\r\n"), ("+", "x")] {
        let (pipe, mut server) = pipe();
        let command = ping(&pipe);
        server.write_all(start.as_bytes()).await.expect("an open connection");
        let rest = rest.repeat(16 * 1024);
        let mut written = 0;
        while server.write_all(rest.as_bytes()).await.is_ok() {
            written += rest.len();
            assert!(written < MAX_READ, "{start:?}: {written} bytes were read");
        }
        command.await.expect_err("no reply");
    }
}

#[tokio::test]
async fn replies_that_arrive_byte_by_byte_are_matched_to_their_commands() {
    let (pipe, mut server) = pipe();
    let replies = "$5\r\na\r\nb\n\r\n:7\r\n*2\r\n+OK\r\n$-1\r\n+OK\r\n";
    let commands = ["a", "b", "c", "d"].map(|_| ping(&pipe));
    let serve = async {
        for byte in replies.as_bytes() {
            server.write_all(&[*byte]).await.expect("an open connection");
            tokio::task::yield_now().await;
        }
    };
    let (received, ()) = tokio::join!(join_all(commands), serve);
    let received: Vec<_> = received.into_iter().map(|reply| reply.expect("a reply")).collect();
    let expected = [
        Value::BulkString(b"a\r\nb\n".to_vec()),
        Value::Int(7),
        Value::Array(vec![Value::Okay, Value::Nil]),
        Value::Okay,
    ];
    assert_eq!(received, expected);
}

#[tokio::test]
async fn replies_are_still_read_while_a_large_write_is_blocked() {
    let (pipe, mut server) = pipe();
    let first = ping(&pipe);
    let large = vec![b'x'; 1024 * 1024];
    let blocked = send(&pipe, redis::cmd("ECHO").arg(&large));
    tokio::task::yield_now().await;
    server.write_all(b"+PONG\r\n").await.expect("an open connection");
    first.await.expect("a reply");
    let mut read = vec![0; large.len()];
    server.read_exact(&mut read).await.expect("the rest of the commands");
    server.write_all(b"+OK\r\n").await.expect("an open connection");
    blocked.await.expect("a reply");
}

#[tokio::test]
async fn command_on_a_closed_connection_fails_with_the_last_error_that_the_server_sent() {
    let (pipe, mut server) = pipe();
    server.write_all(b"-ERR max number of clients reached\r\n").await.expect("an open connection");
    drop(server);
    tokio::task::yield_now().await;
    let error = ping(&pipe).await.expect_err("a closed connection");
    assert!(error.to_string().contains("max number of clients"), "{error}");
}

#[tokio::test]
async fn received_reply_is_delivered_even_if_writing_the_next_command_fails() {
    let (pipe, mut server) = pipe();
    let first = ping(&pipe);
    tokio::task::yield_now().await;
    server.write_all(b"+PONG\r\n").await.expect("an open connection");
    drop(server);
    let second = ping(&pipe);
    first.await.expect("a reply");
    second.await.expect_err("a closed connection");
}

#[tokio::test(start_paused = true)]
async fn command_written_to_a_buffered_stream_is_flushed_to_the_server() {
    let (client, mut server) = duplex(4);
    let pipe = Pipe::new(tokio::io::BufWriter::new(client), None);
    let _reply = ping(&pipe);
    let mut read = [0; 14];
    timeout(Duration::from_secs(1), server.read_exact(&mut read)).await.expect("a flush").expect("a command");
    assert_eq!(&read, b"*1\r\n$4\r\nPING\r\n");
}

#[tokio::test(start_paused = true)]
async fn failed_socket_write_fails_the_command_and_is_not_retried() {
    /// A stream whose first write fails, as a socket's write does while the system is out of
    /// buffers.
    struct FailsOnce(bool);

    impl AsyncWrite for FailsOnce {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let has_failed = std::mem::replace(&mut self.0, true);
            Poll::Ready(if has_failed { Ok(bytes.len()) } else { Err(io::Error::other("no buffers")) })
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    let (client, _server) = duplex(4);
    let pipe = Pipe::new(tokio::io::join(client, FailsOnce(false)), None);
    tokio::task::yield_now().await;
    let error = timeout(Duration::from_secs(1), ping(&pipe)).await.expect("an end").expect_err("no reply");
    assert!(error.to_string().contains("no buffers"), "{error}");
}

#[tokio::test]
async fn command_on_an_idle_connection_is_written_before_its_caller_yields() {
    let (pipe, mut server) = pipe();
    tokio::task::yield_now().await;
    let _reply = ping(&pipe);
    let mut read = [0; 14];
    server.read_exact(&mut read).now_or_never().expect("no wait for the driver").expect("a command");
    assert_eq!(&read, b"*1\r\n$4\r\nPING\r\n");
}

#[tokio::test]
async fn large_batch_is_written_in_order_and_mostly_before_its_caller_yields() {
    let (pipe, mut server) = pipe();
    tokio::task::yield_now().await;
    let commands: Vec<_> = (0..1000).map(|number| redis::cmd("ECHO").arg(number).clone()).collect();
    let _replies: Vec<_> = commands.iter().map(|command| send(&pipe, command)).collect();
    let expected: Vec<_> = commands.iter().flat_map(redis::Cmd::get_packed_command).collect();
    let mut read = vec![0; expected.len()];
    let (early, rest) = read.split_at_mut(expected.len() - FULL);
    server.read_exact(early).now_or_never().expect("no wait for the driver").expect("the commands");
    server.read_exact(rest).await.expect("the last commands");
    assert_eq!(read, expected);
}
