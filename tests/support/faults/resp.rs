//! Finds the end of a command or reply in the Redis protocol.

/// The length of the first complete value in `bytes`, or `None` while part of it is missing.
///
/// Supports RESP2 and RESP3.
pub fn frame_len(bytes: &[u8]) -> Option<usize> {
    let line = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let body = line + 2;
    let number = || -> i64 {
        let text = std::str::from_utf8(&bytes[1..line]).unwrap_or_default();
        text.parse().unwrap_or_else(|_| panic!("not a RESP length: {text:?}"))
    };
    match bytes[0] {
        b'+' | b'-' | b':' | b',' | b'#' | b'_' | b'(' => Some(body),
        b'$' | b'=' | b'!' => match usize::try_from(number()) {
            Ok(length) => Some(body + length + 2).filter(|end| *end <= bytes.len()),
            Err(_null) => Some(body),
        },
        b'*' | b'~' | b'>' => elements(bytes, body, number()),
        b'%' => elements(bytes, body, 2 * number()),
        // An attribute precedes the value that it describes.
        b'|' => elements(bytes, body, 2 * number() + 1),
        other => panic!("not the start of a RESP value: {:?}", char::from(other)),
    }
}

fn elements(bytes: &[u8], mut at: usize, count: i64) -> Option<usize> {
    for _ in 0..count {
        at += frame_len(bytes.get(at..).filter(|rest| !rest.is_empty())?)?;
    }
    Some(at)
}

/// Whether a reply is a RESP3 push, which answers no command.
pub fn is_push(frame: &[u8]) -> bool {
    frame.first() == Some(&b'>')
}

/// The upper-case name of a command: the first bulk string of its array.
pub fn command_name(frame: &[u8]) -> String {
    let mut lines = frame.split(|byte| *byte == b'\n');
    let name = lines.nth(2).unwrap_or_default();
    String::from_utf8_lossy(name).trim_end().to_ascii_uppercase()
}

/// The words of a command, which is an array of bulk strings.
pub fn words(frame: &[u8]) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut rest = after_line(frame);
    while let Some(length) = (!rest.is_empty()).then(|| frame_len(rest)).flatten() {
        let word = after_line(&rest[..length]);
        words.push(word[..word.len() - 2].to_vec());
        rest = &rest[length..];
    }
    words
}

fn after_line(bytes: &[u8]) -> &[u8] {
    let line = bytes.windows(2).position(|pair| pair == b"\r\n").expect("a whole line");
    &bytes[line + 2..]
}
