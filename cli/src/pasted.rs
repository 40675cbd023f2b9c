//! Finds a key or a digest that was copied together with the text around it.

use tower_redis_lock::LockKey;

use crate::escapes::{readings, unescaped};

/// The quotes of shells, Markdown, chat programs and word processors.
pub(crate) const QUOTES: [char; 10] = ['"', '\'', '`', '‘', '’', '“', '”', '„', '«', '»'];

/// How the field `key` begins in the usual, the JSON and the pretty format of a log.
const FIELDS: [&str; 3] = ["key=", "\"key\":", "key: "];

/// The different keys or digests in `text`, if it consists of log lines, of numbered replies of
/// `redis-cli`, or of a key in quotes. Each of them is shorter than `text`.
pub(crate) fn keys_in(text: &LockKey) -> Vec<LockKey> {
    let keys_of = |reading: &LockKey| {
        let reading = without_colours(str::from_utf8(reading.as_bytes()).ok()?);
        let mut keys: Vec<_> = reading.lines().flat_map(values_in).filter_map(as_key).collect();
        // `readings` removes plain double quotes, but also keeps the key that has them.
        keys.retain(|key| key.as_bytes() != unescaped(text.as_bytes()));
        keys.sort();
        keys.dedup();
        Some(keys).filter(|keys| !keys.is_empty())
    };
    readings(text).iter().find_map(keys_of).unwrap_or_default()
}

fn as_key(value: &str) -> Option<LockKey> {
    let bytes = if value.starts_with('"') { unescaped(value.as_bytes()) } else { value.into() };
    LockKey::exact(bytes).ok()
}

/// A value keeps its double quotes, because they show that it can have escapes.
fn values_in(line: &str) -> Vec<&str> {
    let line = line.trim();
    if let Some((number, reply)) = line.split_once(") ")
        && number.parse::<u32>().is_ok()
    {
        return vec![reply];
    }
    let fields = FIELDS.iter().map(|name| values_of(line, name)).find(|values| !values.is_empty());
    fields.unwrap_or_else(|| in_quotes(line).into_iter().collect())
}

fn in_quotes(line: &str) -> Option<&str> {
    let quoted = line.trim_end_matches([',', '.', ';']);
    let inner = quoted.strip_prefix(QUOTES)?.strip_suffix(QUOTES)?;
    Some(if quoted.starts_with('"') && quoted.ends_with('"') { quoted } else { inner })
}

fn values_of<'a>(line: &'a str, name: &str) -> Vec<&'a str> {
    // Neither `api_key=` nor the query `?key=` is the field.
    let begins_field = |at: usize| at == 0 || line[..at].ends_with([' ', '\t', '{', ',']);
    let fields = line.match_indices(name).filter(|(at, _)| begins_field(*at));
    fields.filter_map(|(at, _)| first_value(line[at + name.len()..].trim_start())).collect()
}

/// `None` if the value's quotes are escaped. The next of the line's `readings` then has the value.
fn first_value(text: &str) -> Option<&str> {
    if !text.starts_with('"') {
        return text.split([' ', '\t', ',', '}', '"', '\\']).next().filter(|value| !value.is_empty());
    }
    let mut characters = text.char_indices().skip(1);
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some(&text[..=at]),
            '\\' => _ = characters.next(),
            _ => {}
        }
    }
    None
}

/// A log file can have the terminal's colour codes between a field's name and its value.
fn without_colours(text: &str) -> String {
    let mut pieces = text.split("\x1b[");
    let first = pieces.next().unwrap_or_default();
    [first]
        .into_iter()
        .chain(pieces.map(|piece| piece.split_once('m').map_or(piece, |(_, rest)| rest)))
        .collect()
}
