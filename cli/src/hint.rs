//! Writes the command that a message recommends, so that an operator can paste it into a shell.

use clap::CommandFactory;
use clap::parser::ValueSource;
use tower_redis_lock::LockKey;

use crate::digest::Digest;
use crate::length::is_too_long;
use crate::options::Options;
use crate::redis::Redis;
use crate::text::key_text;

pub(crate) fn show_command(redis: &Redis, key: &LockKey) -> String {
    let text = if is_too_long(key) { Digest::of(redis, key).to_string() } else { key_text(key) };
    let (word, options) = (quoted(&text), given_options());
    if text.starts_with('-') {
        format!("locks show{options} -- {word}")
    } else {
        format!("locks show {word}{options}")
    }
}

pub(crate) fn list_command() -> String {
    format!("locks list{}", given_options())
}

/// The options on this process's command line that select the server and the prefix, each after a
/// space. Without them, the recommended command would find the lock free.
fn given_options() -> String {
    let mut command = Options::command().mut_args(|option| option.env(None));
    let matches = command.get_matches_mut();
    let mut words = String::new();
    for option in command.get_arguments().filter(|option| option.is_global_set()) {
        let id = option.get_id().as_str();
        if matches.value_source(id) == Some(ValueSource::CommandLine)
            && let Some(name) = option.get_long()
            && let Some(value) = matches.get_raw(id).and_then(Iterator::last)
        {
            let value = value.to_string_lossy();
            let may_have_password = id == "redis_url" && value.contains(['@', '?']);
            let value = if may_have_password { "YOUR_URL".to_owned() } else { quoted(&value) };
            words += &format!(" --{name}={value}");
        }
    }
    words
}

/// One word for a POSIX shell.
fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "%+,-./:@_".contains(c);
    if text.chars().all(is_plain) { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
