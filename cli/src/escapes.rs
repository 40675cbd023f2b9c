//! Reads a key that was printed with escapes: by this tool, in a log, by `redis-cli`, or in a URL.

use std::iter::successors;

use percent_encoding::percent_decode;
use tower_redis_lock::LockKey;

/// `text` itself, and then `text` without its quotes and escapes, if it has any. A third reading
/// removes them again, because JSON adds its own to those of a log line or of `/debug/locks`.
pub(crate) fn readings(text: &LockKey) -> Vec<LockKey> {
    let next = |text: &LockKey| LockKey::exact(unescaped(text.as_bytes())).ok().filter(|next| next != text);
    successors(Some(text.clone()), next).take(3).collect()
}

/// The key that a service builds if the parts of `text` come from a URL, such as `m%C3%BCller`.
/// `None` if `text` has no such escapes, or is that key already.
pub(crate) fn from_url(text: &LockKey) -> Option<LockKey> {
    let parts = text.as_bytes().split(|byte| *byte == b':');
    let decoded: Vec<Vec<u8>> = parts.map(|part| percent_decode(part).collect()).collect();
    let has_escapes = decoded.join(&b':') != text.as_bytes();
    LockKey::from_parts(decoded).ok().filter(|key| has_escapes && key != text)
}

/// Removes a pair of double quotes around `text`, and replaces its escapes. A backslash that begins
/// no escape stays.
pub(crate) fn unescaped(text: &[u8]) -> Vec<u8> {
    let mut rest = if let [b'"', inner @ .., b'"'] = text { inner } else { text };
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
        // Only `redis-cli` writes these two, for the bell and the backspace.
        [b'a', after @ ..] => (0x07, after),
        [b'b', after @ ..] => (0x08, after),
        [b'x', high, low, after @ ..] => (u8::try_from(hexadecimal(&[*high, *low])?).ok()?, after),
        [b'u', b'{', rest @ ..] => {
            let end = rest.iter().position(|byte| *byte == b'}')?;
            let character = char::from_u32(hexadecimal(&rest[..end])?)?;
            return Some((character.to_string().into_bytes(), &rest[end + 1..]));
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
