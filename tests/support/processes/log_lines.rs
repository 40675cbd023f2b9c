//! The lines that a child process writes, readable while it runs.

use std::io::{BufRead, BufReader, Read};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use crate::checks::eventually::{eventually, secs};

/// Collects lines on a thread, which ends when the process closes its output.
#[derive(Clone, Debug, Default)]
pub struct LogLines {
    lines: Arc<Mutex<Vec<String>>>,
    /// Dropped when the process has closed its output.
    reading: Weak<()>,
}

impl LogLines {
    /// Starts to read `source`.
    pub fn follow(source: impl Read + Send + 'static) -> Self {
        let reading = Arc::new(());
        let lines = Self { lines: Arc::default(), reading: Arc::downgrade(&reading) };
        let writer = lines.clone();
        std::thread::spawn(move || {
            let _reading = reading;
            for line in BufReader::new(source).split(b'\n') {
                let Ok(line) = line else { break };
                writer.lock().push(plain(&String::from_utf8_lossy(&line)));
            }
        });
        lines
    }

    pub fn all(&self) -> Vec<String> {
        self.lock().clone()
    }

    /// All lines of a process that has ended. Its last lines may be read later than its status.
    pub async fn to_end(&self) -> Vec<String> {
        eventually("the end of the output", secs(60), async || self.reading.strong_count() == 0).await;
        self.all()
    }

    /// The first line that contains `needle`.
    pub fn find(&self, needle: &str) -> Option<String> {
        self.lock().iter().find(|line| line.contains(needle)).cloned()
    }

    /// Waits for the first line that contains `needle`. A process may respond to a request before its log line is
    /// read.
    pub async fn until(&self, needle: &str) -> String {
        eventually(needle, secs(60), async || self.find(needle).is_some()).await;
        self.find(needle).expect("lines are never removed")
    }

    /// The lines of a `tracing` level and above, recognised by the name of the level.
    pub fn at_least(&self, level: Level) -> Vec<String> {
        let words = level.and_worse();
        let has_level = |line: &&String| line.split_whitespace().take(3).any(|word| words.contains(&word));
        self.lock().iter().filter(has_level).cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.lines.lock().expect("no reader panics while it holds the lines")
    }
}

/// When a line was logged, µs since 1970, by the time that `tracing` writes first.
pub fn logged_at_us(line: &str) -> u64 {
    let time = line.split_whitespace().next().unwrap_or_default();
    let time: jiff::Timestamp =
        time.parse().unwrap_or_else(|error| panic!("{error}: no time at the start of {line:?}"));
    u64::try_from(time.as_microsecond()).expect("a time after 1970")
}

/// The lowest level of the lines that a test needs.
#[derive(Clone, Copy, Debug)]
pub enum Level {
    /// `WARN` and `ERROR`.
    Warn,
    /// `ERROR` alone.
    Error,
}

impl Level {
    fn and_worse(self) -> &'static [&'static str] {
        match self {
            Self::Warn => &["WARN", "ERROR"],
            Self::Error => &["ERROR"],
        }
    }
}

/// The line without its terminal colours.
fn plain(line: &str) -> String {
    let mut text = String::with_capacity(line.len());
    let mut rest = line.trim_end();
    while let Some((before, after)) = rest.split_once("\u{1b}[") {
        text.push_str(before);
        rest = after.split_once('m').map_or("", |(_colour, tail)| tail);
    }
    text.push_str(rest);
    text
}
