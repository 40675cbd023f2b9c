//! A proxy in front of a real Redis. With a profile, it imitates a service that cannot run in a
//! test.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::resp::{frame_len, words};
use super::tunnel::{connect, listen};
use crate::servers::redis_server::RedisServer;

/// What the front does with a command.
#[derive(Clone)]
pub enum Verdict {
    Pass,
    Replace(&'static [&'static str]),
    /// As `Replace`, with words that are computed.
    Send(Vec<String>),
    Refuse(String),
    Close,
    /// No reply, to this command and to all later ones.
    Hang,
}

/// The URL of a new front. `profile` gets the words of each command, and the number of its connection.
pub fn front(
    redis: &RedisServer,
    profile: impl Fn(&[&str], usize) -> Verdict + Send + Sync + 'static,
) -> String {
    let (server, profile, connections) = (redis.addr(), Arc::new(profile), AtomicUsize::new(0));
    let port = listen(move |mut client| {
        let (profile, number) = (Arc::clone(&profile), connections.fetch_add(1, Ordering::Relaxed));
        async move {
            let mut server = connect(server).await?;
            let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
                (client.split(), server.split());
            let commands = async {
                let mut bytes = Vec::new();
                while from_client.read_buf(&mut bytes).await? > 0 {
                    while let Some(length) = frame_len(&bytes) {
                        let frame: Vec<u8> = bytes.drain(..length).collect();
                        let words = words(&frame);
                        let words: Vec<_> = words.iter().map(|word| str::from_utf8(word).unwrap()).collect();
                        let packed = |words: &[&str]| redis::Cmd::new().arg(words).get_packed_command();
                        let frame = match profile(&words, number) {
                            Verdict::Pass => frame,
                            Verdict::Replace(words) => packed(words),
                            Verdict::Send(words) => redis::Cmd::new().arg(words).get_packed_command(),
                            // Redis sends the error, so that the replies stay in order.
                            Verdict::Refuse(error) => {
                                packed(&["EVAL", "return {err = ARGV[1]}", "0", &error])
                            }
                            Verdict::Hang => packed(&["BLPOP", "never", "0"]),
                            Verdict::Close => return Ok(()),
                        };
                        to_server.write_all(&frame).await?;
                    }
                }
                Ok(())
            };
            tokio::select! {
                ended = commands => ended,
                ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
            }
        }
    });
    format!("redis://127.0.0.1:{port}/")
}
