//! Turns keys, tokens and times into text for a terminal.

use std::fmt::Write;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tower_redis_lock::{Holder, LockKey};

use crate::output::errln;

/// Stands for a value that could not be read from Redis.
pub(crate) const UNREAD: &str = "?";

/// Describes another program's string that cannot be passed to `force_release`.
pub(crate) const NO_TOKEN: &str = "not a token: it is empty, has over 128 bytes or is not UTF-8";

pub(crate) fn key_text(key: &LockKey) -> String {
    shown_key(key.as_bytes())
}

/// The one form in which the tool prints a key or a job's name. Unlike [`shown`], it also escapes
/// the whitespace at both ends, which an operator cannot tell from the padding of a table.
pub(crate) fn shown_key(bytes: &[u8]) -> String {
    let usual = shown(bytes);
    if usual.trim() == usual {
        return usual;
    }
    let text = escaped(bytes);
    let (leading, rest) = text.split_at(text.len() - text.trim_start().len());
    let (inner, trailing) = rest.split_at(rest.trim_end().len());
    format!("{}{inner}{}", leading.escape_unicode(), trailing.escape_unicode())
}

/// Names `key` in a note that sets it apart from the `given` text, even if both are printed alike.
pub(crate) fn other_key_text(given: &LockKey, key: &LockKey) -> String {
    let text = key_text(key);
    if text == key_text(given) { "the key that its escapes stand for".to_owned() } else { text }
}

/// A text as it is, or [`escaped`] if it could confuse a terminal.
pub(crate) fn shown(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(plain) if !plain.contains(changes_the_layout) => plain.to_owned(),
        _ => escaped(bytes),
    }
}

/// Escapes characters that could confuse a terminal, and bytes that are not UTF-8. Each backslash is
/// doubled too, or `unescaped` could take it for the start of another escape.
fn escaped(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if changes_the_layout(c) || c == '\\' { text.extend(c.escape_default()) } else { text.push(c) }
        }
        let _ = write!(text, "{}", chunk.invalid().escape_ascii());
    }
    text
}

/// Control characters, line separators, and characters that change the direction of text.
pub(crate) fn changes_the_layout(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether a terminal shows the character as a gap, or not at all.
fn is_invisible(c: char) -> bool {
    let has_no_width = matches!(c,
        '\u{ad}' | '\u{34f}' | '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200d}' | '\u{2060}'..='\u{206f}'
        | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{e0000}'..='\u{e0fff}');
    let is_filler = matches!(c, '\u{115f}' | '\u{1160}' | '\u{2800}' | '\u{3164}' | '\u{ffa0}');
    c.is_whitespace() || changes_the_layout(c) || has_no_width || is_filler
}

/// Points at the invisible characters of a key, which usually come from copying it. If there are
/// any, returns the key without them.
pub(crate) fn name_invisible(key: &LockKey) -> Option<LockKey> {
    let text = str::from_utf8(key.as_bytes()).ok()?;
    let (place, found) = match (text.chars().next()?, text.chars().next_back()?) {
        (_, last) if is_invisible(last) => ("ends with", last),
        (first, _) if is_invisible(first) => ("begins with", first),
        _ => ("contains", text.chars().find(|&c| is_invisible(c))?),
    };
    let name = match found {
        ' ' => "a space".to_owned(),
        '\t' => "a tab".to_owned(),
        '\n' | '\r' => "a line end".to_owned(),
        '\u{a0}' => "a no-break space".to_owned(),
        other => format!("the invisible character U+{:04X}", u32::from(other)),
    };
    let visible = |c: char| if is_invisible(c) { c.escape_default().to_string() } else { c.to_string() };
    let quoted: String = text.chars().map(visible).collect();
    errln!("The key \"{quoted}\" {place} {name}, which counts as a part of it.");
    LockKey::without_escaping(text.replace(is_invisible, "")).ok()
}

pub(crate) fn time_left(holder: &Holder) -> String {
    holder.remaining().map_or_else(|| "no expiry".to_owned(), seconds)
}

pub(crate) fn seconds(span: Duration) -> String {
    format!("{:.1} s", span.as_secs_f64())
}

/// An age in whole seconds, such as `2d 3h 20m 5s ago`.
pub(crate) fn ago(age: Duration) -> String {
    const DAY: u64 = 86_400;
    let (days, rest) = (age.as_secs() / DAY, SignedDuration::from_secs((age.as_secs() % DAY).cast_signed()));
    if days == 0 { format!("{rest:#} ago") } else { format!("{days}d {rest:#} ago") }
}

/// A tick, which is in milliseconds since 1970, as a date in UTC. After the year 9999, the tick is
/// shown as a number.
pub(crate) fn date(tick: u64) -> String {
    match i64::try_from(tick).map(Timestamp::from_millisecond) {
        Ok(Ok(time)) if tick.is_multiple_of(1000) => time.to_string(),
        Ok(Ok(time)) => format!("{time:.3}"),
        _ => tick.to_string(),
    }
}
