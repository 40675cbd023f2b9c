//! The output of `--json`. `locks --help` documents its fields, and scripts rely on them.

use std::fmt::Write;
use std::time::Duration;

use serde::Serialize;
use tower_redis_lock::{Holder, LockKey};

use crate::digest::Digest;
use crate::job_keys::name_of;
use crate::job_record::State;
use crate::job_state::Job;
use crate::kind::Kind;
use crate::output::outln;
use crate::redis::Redis;
use crate::text::{changes_the_layout, date, key_text};
use crate::{Result, Status};

#[derive(Default, Serialize)]
pub(crate) struct LockFields {
    key: Option<String>,
    key_hex: Option<String>,
    digest: String,
    holder: Option<String>,
    label: Option<String>,
    kind: Option<&'static str>,
    ttl_ms: Option<i128>,
}

impl LockFields {
    pub(crate) fn new(redis: &Redis, key: &LockKey, holder: Option<&Holder>) -> Self {
        let text = str::from_utf8(key.as_bytes()).ok();
        let hex = || key.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        Self {
            key: Some(text.map_or_else(|| key_text(key), str::to_owned)),
            key_hex: text.is_none().then(hex),
            digest: Digest::of(redis, key).to_string(),
            holder: holder.map(Holder::to_string),
            label: holder.and_then(Holder::label).map(str::to_owned),
            kind: holder.map(|holder| Kind::of(redis, key, holder).as_str()),
            ttl_ms: holder.map(|holder| holder.remaining().map_or(-1, millis)),
        }
    }

    pub(crate) fn without_key(digest: &Digest) -> Self {
        Self { digest: digest.to_string(), ..Self::default() }
    }
}

#[derive(Serialize)]
pub(crate) struct JobFields {
    name: Option<String>,
    state: Option<&'static str>,
    tick: Option<String>,
    tries: Option<u32>,
    since_ms: Option<i128>,
    last_success: Option<String>,
    complete: bool,
}

impl JobFields {
    pub(crate) fn new(key: &LockKey, job: &Job) -> Self {
        Self {
            name: name_of(key.as_bytes()).map(|name| String::from_utf8_lossy(name).into_owned()),
            state: job.state.map(State::as_str),
            tick: job.tick.map(date),
            tries: job.tries,
            since_ms: job.since.map(millis),
            last_success: job.success.map(date),
            complete: job.is_complete(),
        }
    }
}

pub(crate) fn millis(span: Duration) -> i128 {
    span.as_millis().cast_signed()
}

/// Prints the fields of `result`, after those that say whether it is complete.
pub(crate) fn print(redis: &Redis, status: Status, result: impl Serialize) -> Result<()> {
    #[derive(Serialize)]
    struct Output<T> {
        complete: bool,
        failed_masters: Vec<String>,
        #[serde(flatten)]
        result: T,
    }
    let complete = status == Status::Complete;
    let failed_masters = if complete { Vec::new() } else { redis.failed_masters() };
    let output = Output { complete, failed_masters, result };
    let mut text = String::new();
    // JSON allows some characters that confuse a terminal. They can occur only in a string, where
    // their escapes mean the same.
    for c in serde_json::to_string(&output)?.chars() {
        if changes_the_layout(c) { write!(text, "\\u{:04x}", u32::from(c))? } else { text.push(c) }
    }
    outln!("{text}");
    Ok(())
}
