//! Reads a key that was printed with escapes: by this tool, in a log, by `redis-cli`, or in a URL.

use percent_encoding::percent_decode;
use tower_redis_lock::LockKey;

use crate::text::shown_key;

/// `text` itself, and then `text` without its quotes and escapes, up to twice, because JSON adds its own.
/// The quotes can also belong to a key, if `list` would print that key in just this way.
pub(crate) fn readings(text: &LockKey) -> Vec<LockKey> {
    let listed = |text: &[u8]| Some(unescaped(text)).filter(|key| shown_key(key).as_bytes() == text);
    let (text, once) = (text.as_bytes(), unquoted(text.as_bytes()));
    let all = [Some(text.to_vec()), listed(text), Some(once.clone()), listed(&once), Some(unquoted(&once))];
    let mut all: Vec<_> = all.into_iter().flatten().flat_map(LockKey::exact).collect();
    all.dedup();
    all
}

/// The key that a service builds if the parts of `text` come from a URL, such as `m%C3%BCller`.
/// `None` if `text` has no such escapes, or is that key already.
pub(crate) fn from_url(text: &LockKey) -> Option<LockKey> {
    let parts = text.as_bytes().split(|byte| *byte == b':');
    let decoded: Vec<Vec<u8>> = parts.map(|part| percent_decode(part).collect()).collect();
    let has_escapes = decoded.join(&b':') != text.as_bytes();
    LockKey::from_parts(decoded).ok().filter(|key| has_escapes && key != text)
}

/// Removes a pair of double quotes around `text`, and replaces its escapes.
pub(crate) fn unquoted(text: &[u8]) -> Vec<u8> {
    unescaped(text.strip_circumfix(b"\"", b"\"").unwrap_or(text))
}

/// Replaces the escapes in a text. A backslash that begins no escape stays.
pub(crate) fn unescaped(mut rest: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let [first, after @ ..] = rest {
        let (meaning, after) = escape_at(rest).unwrap_or((vec![*first], after));
        bytes.extend(meaning);
        rest = after;
    }
    bytes
}

/// If `text` begins with an escape, returns the bytes that it stands for, and the text after it.
fn escape_at(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (byte, after) = match text.strip_prefix(b"\\")? {
        [same @ (b'\\' | b'\'' | b'"'), after @ ..] => (*same, after),
        [b'n', after @ ..] => (b'\n', after),
        [b'r', after @ ..] => (b'\r', after),
        [b't', after @ ..] => (b'\t', after),
        // `redis-cli` and JSON write the bell, the backspace and the form feed in this way.
        [b'a', after @ ..] => (0x07, after),
        [b'b', after @ ..] => (0x08, after),
        [b'f', after @ ..] => (0x0c, after),
        [b'x', high, low, after @ ..] => (u8::try_from(hexadecimal(&[*high, *low])?).ok()?, after),
        [b'u', rest @ ..] => {
            let (digits, after) = match rest.strip_prefix(b"{") {
                Some(rest) => {
                    rest.iter().position(|byte| *byte == b'}').map(|end| (&rest[..end], &rest[end + 1..]))?
                }
                None => rest.split_at_checked(4)?,
            };
            return Some((char::from_u32(hexadecimal(digits)?)?.to_string().into_bytes(), after));
        }
        _ => return None,
    };
    Some((vec![byte], after))
}

fn hexadecimal(digits: &[u8]) -> Option<u32> {
    // `from_str_radix` would also accept a plus sign.
    let digits = str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?;
    u32::from_str_radix(digits, 16).ok()
}
