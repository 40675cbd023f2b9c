//! Records the commands of a Redis server, and the remaining time of a key.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use super::redis_server::RedisServer;
use crate::checks::eventually::{eventually, secs};

/// One command as MONITOR shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    /// The server's clock, µs since 1970.
    pub at_us: u64,
    /// The client's address, or `lua` for a command that a script ran.
    pub from: String,
    /// The command and its arguments; the command in upper case.
    pub words: Vec<String>,
}

/// Records every command until it is dropped.
#[derive(Debug)]
pub struct Monitor {
    seen: Arc<Mutex<Vec<Command>>>,
    reading: AbortHandle,
}

impl Monitor {
    /// Returns when the server sends its commands to this monitor.
    pub async fn start(server: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(server).await.expect("redis-server listens");
        stream.write_all(b"MONITOR\r\n").await.expect("redis-server reads");
        let mut lines = BufReader::new(stream).lines();
        let ok = lines.next_line().await.expect("redis-server answers");
        assert_eq!(ok.as_deref(), Some("+OK"), "MONITOR was refused");
        let seen = Arc::new(Mutex::new(Vec::new()));
        let record = Arc::clone(&seen);
        let reading = tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                record.lock().unwrap().extend(parse(&line));
            }
        });
        Self { seen, reading: reading.abort_handle() }
    }

    /// All commands with this name that came from a client, so far.
    pub fn commands(&self, name: &str) -> Vec<Command> {
        self.pick(|command| command.from != "lua" && command.words[0] == name)
    }

    /// All commands with this name and the first argument `key`, including those of scripts.
    pub fn commands_on(&self, name: &str, key: &str) -> Vec<Command> {
        self.pick(|command| command.words[0] == name && command.words.get(1).is_some_and(|word| word == key))
    }

    /// All commands from clients with the argument `text`, so far.
    pub fn naming(&self, text: &str) -> Vec<Command> {
        self.pick(|command| command.from != "lua" && command.words.iter().any(|word| word == text))
    }

    /// All commands with this name, including those of scripts, so far.
    pub fn all(&self, name: &str) -> Vec<Command> {
        self.pick(|command| command.words[0] == name)
    }

    /// Waits until all commands that were executed before this call are recorded.
    pub async fn catch_up(&self, redis: &RedisServer) {
        let mark = uuid::Uuid::new_v4().to_string();
        let _same: String = redis.command(&["ECHO", &mark]).await;
        eventually("the MONITOR record to catch up", secs(20), async || {
            !self.commands_on("ECHO", &mark).is_empty()
        })
        .await;
    }

    fn pick(&self, wanted: impl Fn(&Command) -> bool) -> Vec<Command> {
        let seen = self.seen.lock().unwrap();
        seen.iter().filter(|command| wanted(command)).cloned().collect()
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

/// `+1339518083.107412 [0 127.0.0.1:60866] "set" "a key" "\x00"`
pub fn parse(line: &str) -> Option<Command> {
    let (time, rest) = line.strip_prefix('+')?.split_once(" [")?;
    let (origin, rest) = rest.split_once("] ")?;
    let (seconds, micros) = time.split_once('.')?;
    let at_us = seconds.parse::<u64>().ok()? * 1_000_000 + micros.parse::<u64>().ok()?;
    let mut words = words(rest);
    words.first_mut()?.make_ascii_uppercase();
    Some(Command { at_us, from: origin.split_once(' ')?.1.to_owned(), words })
}

/// Parses quoted words. Only the escape of the quote is decoded.
fn words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (letter, &mut word) {
            ('"', None) => word = Some(String::new()),
            ('"', Some(_)) => words.extend(word.take()),
            ('\\', Some(open)) => match letters.next() {
                Some('"') => open.push('"'),
                Some(other) => open.extend(['\\', other]),
                None => {}
            },
            (_, Some(open)) => open.push(letter),
            (_, None) => {}
        }
    }
    words
}

/// Reads the remaining time of a key repeatedly until it is dropped.
#[derive(Debug)]
pub struct PttlSamples {
    seen: Arc<Mutex<Vec<i64>>>,
    looking: AbortHandle,
}

impl PttlSamples {
    /// Reads `key` every `pause`, on one connection.
    pub async fn of(server: &RedisServer, key: &str, pause: Duration) -> Self {
        let mut connection = server.connection().await;
        let seen = Arc::new(Mutex::new(Vec::new()));
        let record = Arc::clone(&seen);
        let mut command = redis::cmd("PTTL");
        command.arg(key);
        let looking = tokio::spawn(async move {
            loop {
                if let Ok(left) = command.query_async(&mut connection).await {
                    record.lock().unwrap().push(left);
                }
                tokio::time::sleep(pause).await;
            }
        });
        Self { seen, looking: looking.abort_handle() }
    }

    /// The values since the last call, in ms; -1 without expiry, -2 without key.
    pub fn take(&self) -> Vec<i64> {
        std::mem::take(&mut *self.seen.lock().unwrap())
    }
}

impl Drop for PttlSamples {
    fn drop(&mut self) {
        self.looking.abort();
    }
}
