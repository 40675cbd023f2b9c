//! Finds the keys and the words in a text that was copied from a log or a table.

use std::collections::BTreeSet;

use tower_redis_lock::LockKey;

use crate::escapes::{readings, unquoted};

/// The quotes of shells, Markdown, chat programs and word processors.
pub(crate) const QUOTES: [char; 10] = ['"', '\'', '`', '‘', '’', '“', '”', '„', '«', '»'];

/// How the field `key` begins in the usual, the JSON and the pretty format of a log.
const FIELDS: [&str; 3] = ["key=", "\"key\":", "key: "];

/// The words of each reading of `text`. The characters that join the parts of a key, a path or an id
/// end no word, so that such a key is not taken for a digest.
pub(crate) fn words_in(text: &LockKey) -> Vec<String> {
    let text = readings(text).iter().map(LockKey::as_bytes).collect::<Vec<_>>().join(&b' ');
    let text = without_colours(&String::from_utf8_lossy_owned(text));
    // Beside a key, the field `holding` lists other locks, which are not the subject of the line.
    let is_holding = |name: &&str| {
        name.trim_end_matches(['=', '"', ':', ' ', '\\']).ends_with("holding") && text.contains("key")
    };
    let without_list = |part| Some(str::rsplit_once(part, '[')?.0).filter(is_holding);
    let text: String = text.split_inclusive(']').map(|part| without_list(part).unwrap_or(part)).collect();
    let words = text.split(|c: char| !c.is_alphanumeric() && !":/-_.%@{".contains(c));
    words.map(|word| word.trim_matches(['-', '_', '.']).to_owned()).collect()
}

/// The different keys in `text`, if it consists of log lines, of rows, of numbered replies of
/// `redis-cli`, or of a key in quotes. Each of them is shorter than `text`.
pub(crate) fn keys_in(text: &LockKey, prefix: &str) -> Vec<LockKey> {
    let readings = readings(text);
    let keys_of = |reading: &LockKey| {
        let reading = without_colours(str::from_utf8(reading.as_bytes()).ok()?);
        let values = reading.lines().flat_map(|line| values_in(line.trim(), prefix));
        let bytes = values
            .map(|value| if value.starts_with('"') { unquoted(value.as_bytes()) } else { value.into() });
        let keys = bytes.flat_map(LockKey::exact).filter(|key| !readings.contains(key));
        Some(Vec::from_iter(BTreeSet::from_iter(keys))).filter(|keys| !keys.is_empty())
    };
    readings.iter().find_map(keys_of).unwrap_or_default()
}

/// A value keeps its double quotes, because they show that it can have escapes.
fn values_in<'a>(line: &'a str, prefix: &str) -> Vec<&'a str> {
    let reply = line.split_once(") ").and_then(|(number, reply)| number.parse::<u32>().ok().and(Some(reply)));
    let quoted = line.trim_end_matches([',', '.', ';']);
    let inner = quoted.strip_circumfix(QUOTES, QUOTES);
    let inner = if quoted.starts_with('"') { inner.and(Some(quoted)) } else { inner };
    let fields = FIELDS.iter().flat_map(|name| values_of(line, name)).collect();
    let choices = [Vec::from_iter(reply), fields, with_prefix(line, prefix), Vec::from_iter(inner)];
    choices.into_iter().find(|values| !values.is_empty()).unwrap_or_default()
}

fn values_of<'a>(line: &'a str, name: &str) -> Vec<&'a str> {
    // Neither `api_key=` nor the query `?key=` is the field.
    let begins_field = |at: usize| at == 0 || line[..at].ends_with([' ', '\t', '{', ',']);
    let fields = line.match_indices(name).filter(|(at, _)| begins_field(*at));
    fields.filter_map(|(at, _)| first_value(line[at + name.len()..].trim_start())).collect()
}

/// An instance shows a plain key with the prefix, which identifies it in any field or column.
fn with_prefix<'a>(line: &'a str, prefix: &str) -> Vec<&'a str> {
    let value = |(at, _): (usize, _)| match &line.as_bytes()[..at] {
        [.., b'=' | b':' | b'[' | b' ', b'"'] => first_value(&line[at - 1..]),
        [.., b'='] => first_value(&line[at..]),
        [] | [.., b' ', b' '] => line[at..].split_once("  ").map(|(cell, _)| cell),
        _ => None,
    };
    line.match_indices(prefix).filter(|_| !prefix.is_empty()).filter_map(value).collect()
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
    let first = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(first, |text, piece| text + piece.split_once('m').map_or(piece, |(_, rest)| rest))
}
