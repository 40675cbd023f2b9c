//! Parses Redis replies: all of RESP2, and the subset of RESP3 that this crate's commands need.

use bytes::{Buf, BytesMut};
use redis::{ErrorKind, PushKind, RedisError, RedisResult, Value, parse_redis_value};

/// The deepest nesting of arrays that the parser accepts. No reply to our commands is nested as
/// deeply, so a deeper one counts as malformed.
const MAX_DEPTH: usize = 8;
/// The maximum number of values in one reply, so that an endless reply cannot exhaust memory. Even
/// for the largest possible cluster, the `CLUSTER SLOTS` reply reaches only a third of this limit.
const MAX_VALUES: usize = 1 << 20;
/// The maximum number of elements to preallocate for an array. The length in the array's header is
/// not trusted, because the elements may never arrive.
const MAX_RESERVED: usize = 8;
/// The limit on the size of a reply, in bytes. This is the length of the longest string that Redis
/// stores.
const MAX_REPLY_BYTES: usize = 512 * 1024 * 1024;

/// The longest line that the parser accepts, in bytes. It is generous, because an error message can
/// repeat the arguments of its command.
const LONGEST_LINE: usize = 64 * 1024;

/// Parses replies from the bytes that a connection receives. It keeps its progress between reads,
/// so a reply that arrives in many small pieces is not parsed from the start each time.
#[derive(Default)]
pub(crate) struct Parser {
    /// The stack of partially parsed arrays, outermost first. Each entry contains the array's
    /// constructor, the number of elements still expected, and the elements parsed so far.
    arrays: Vec<(Shape, usize, Vec<Value>)>,
    /// How many values of the current reply were read so far, to enforce `MAX_VALUES`.
    values: usize,
    bytes: usize,
}

impl Parser {
    /// Takes the next reply out of `input`. `None` if it is incomplete.
    pub(crate) fn next(&mut self, input: &mut BytesMut) -> RedisResult<Option<Value>> {
        loop {
            let mut rest = &input[..];
            let Some(item) = item(&mut rest)? else { return Ok(None) };
            let length = input.len() - rest.len();
            input.advance(length);
            self.values += 1;
            self.bytes += length;
            let reply = match item {
                Item::Value(value) => self.add(value),
                Item::Array(shape, 0) => self.add(shape(Vec::new())),
                Item::Array(shape, length) if self.arrays.len() < MAX_DEPTH => {
                    self.arrays.push((shape, length, Vec::with_capacity(length.min(MAX_RESERVED))));
                    None
                }
                Item::Array(..) => return Err(malformed()),
            };
            if reply.is_some() {
                (self.values, self.bytes) = (0, 0);
                return Ok(reply);
            }
            if self.values > MAX_VALUES || self.bytes > MAX_REPLY_BYTES {
                return Err(malformed());
            }
        }
    }

    /// Adds a value to the innermost unfinished array, and closes each array that this completes.
    /// Returns the whole reply once no unfinished array is left.
    fn add(&mut self, mut value: Value) -> Option<Value> {
        while let Some((shape, missing, mut values)) = self.arrays.pop() {
            values.push(value);
            if missing > 1 {
                self.arrays.push((shape, missing - 1, values));
                return None;
            }
            value = shape(values);
        }
        Some(value)
    }
}

enum Item {
    Value(Value),
    /// The header of an array, a map or a push message, with the number of values that follow.
    Array(Shape, usize),
}

/// A constructor that turns the collected values into an array, a map or a push message.
type Shape = fn(Vec<Value>) -> Value;

fn map(values: Vec<Value>) -> Value {
    let mut values = values.into_iter();
    Value::Map(std::iter::from_fn(|| values.next().zip(values.next())).collect())
}

fn push(values: Vec<Value>) -> Value {
    let mut values = values.into_iter();
    let name: String = values.next().and_then(|name| redis::from_redis_value(name).ok()).unwrap_or_default();
    let kind = if name == "invalidate" { PushKind::Invalidate } else { PushKind::Other(name) };
    Value::Push { kind, data: values.collect() }
}

fn item(rest: &mut &[u8]) -> RedisResult<Option<Item>> {
    let Some(line) = line(rest)? else { return Ok(None) };
    let Some((kind, text)) = line.split_first() else { return Err(malformed()) };
    Ok(Some(Item::Value(match kind {
        b'+' if text == b"OK" => Value::Okay,
        b'+' => Value::SimpleString(String::from_utf8_lossy(text).into_owned()),
        // An error message can quote a part of a binary key. Replace invalid UTF-8, or the reply
        // would count as malformed.
        b'-' => parse_redis_value(format!("{}\r\n", String::from_utf8_lossy(line)).as_bytes())?,
        b':' => Value::Int(number(text)?),
        b'$' | b'*' if text == b"-1" => Value::Nil,
        b'_' => Value::Nil,
        b'#' | b',' => parse_redis_value(&[line, b"\r\n"].concat())?,
        // A verbatim string (`=`) is read like a bulk string, so its format prefix such as `txt:`
        // stays in the text. That is harmless, because only commands like `INFO` return one.
        b'$' | b'=' => {
            let length = length(text)?;
            let Some((bytes, after)) = rest.split_at_checked(length) else { return Ok(None) };
            let Some((end, after)) = after.split_at_checked(2) else { return Ok(None) };
            if end != b"\r\n" {
                return Err(malformed());
            }
            *rest = after;
            Value::BulkString(bytes.to_vec())
        }
        b'*' | b'~' => return Ok(Some(Item::Array(Value::Array, length(text)?))),
        b'%' => return Ok(Some(Item::Array(map, 2 * length(text)?))),
        b'>' => return Ok(Some(Item::Array(push, length(text)?))),
        _ => return Err(malformed()),
    })))
}

/// Takes the next line from `rest`, and returns it without its CRLF. `None` if the line has not
/// arrived completely.
fn line<'a>(rest: &mut &'a [u8]) -> RedisResult<Option<&'a [u8]>> {
    let Some(end) = rest.iter().take(LONGEST_LINE).position(|&byte| byte == b'\r') else {
        return if rest.len() < LONGEST_LINE { Ok(None) } else { Err(malformed()) };
    };
    let (line, after) = rest.split_at(end);
    match after {
        [b'\r', b'\n', after @ ..] => {
            *rest = after;
            Ok(Some(line))
        }
        [_] => Ok(None),
        _ => Err(malformed()),
    }
}

fn number(text: &[u8]) -> RedisResult<i64> {
    // Fast path for the usual case: up to 18 digits without a sign cannot overflow an `i64`.
    if (1..=18).contains(&text.len()) && text.iter().all(u8::is_ascii_digit) {
        return Ok(text.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')));
    }
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn length(text: &[u8]) -> RedisResult<usize> {
    let length = usize::try_from(number(text)?).ok();
    length.filter(|length| *length <= MAX_REPLY_BYTES).ok_or_else(malformed)
}

fn malformed() -> RedisError {
    (ErrorKind::Parse, "the reply is malformed").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first reply in `text`, and how many bytes it takes.
    fn parse(text: &str) -> RedisResult<Option<(Value, usize)>> {
        let mut input = BytesMut::from(text);
        let reply = Parser::default().next(&mut input)?;
        Ok(reply.map(|reply| (reply, text.len() - input.len())))
    }

    const REPLIES: &[&str] = &[
        "+OK\r\n",
        "+QUEUED\r\n",
        ":-12\r\n",
        "$-1\r\n",
        "$0\r\n\r\n",
        "$4\r\na\r\nb\r\n",
        "*-1\r\n",
        "*0\r\n",
        "_\r\n",
        "%2\r\n+a\r\n#t\r\n+b\r\n%0\r\n",
        ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n",
        "*4\r\n:1\r\n$1\r\nx\r\n*1\r\n+OK\r\n-ERR inside\r\n",
        "-READONLY You can't write against a read only replica.\r\n",
    ];

    #[test]
    fn parser_returns_the_same_values_as_the_redis_crate() {
        for text in REPLIES {
            let (reply, length) = parse(text).expect(text).expect(text);
            assert_eq!(reply, parse_redis_value(text.as_bytes()).expect(text));
            assert_eq!(length, text.len());
        }
    }

    #[test]
    fn reply_that_is_cut_anywhere_is_incomplete() {
        for text in REPLIES {
            for end in 0..text.len() {
                assert_eq!(parse(&text[..end]).expect(text), None, "{:?}", &text[..end]);
            }
        }
    }

    #[test]
    fn malformed_resp_input_is_a_parse_error() {
        let deep = "*1\r\n".repeat(100) + ":1\r\n";
        for text in [
            "HTTP/1.1 400 Bad Request\r\n",
            "\r\n",
            ":x\r\n",
            ":\r\n",
            "$-2\r\n",
            "$99999999999\r\n",
            "$1\r\nabc",
            "*-2\r\n",
            ":1\rx",
            &"x".repeat(LONGEST_LINE),
            &deep,
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn error_reply_with_invalid_utf8_parses_as_a_server_error() {
        let mut input =
            BytesMut::from(&b"-ERR unknown command 'EVALSHA', with args beginning with: '\xff'\r\n"[..]);
        let reply = Parser::default().next(&mut input).expect("well-formed");
        assert!(matches!(reply, Some(Value::ServerError(_))), "{reply:?}");
    }
}
