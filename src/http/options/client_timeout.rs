//! Reads the client's timeout from a request, to cap how long the request waits for a lock.

use std::time::Duration;

use http::request::Parts;
use http::{HeaderName, HeaderValue};

static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Returns how long a request may wait for its lock, so that its client still gets the answer.
///
/// The wait leaves `handler_time` for the handler, and a tenth of `timeout` for the network. On an
/// overloaded key, every handler would otherwise start just before its client gives up, and do work
/// that the client takes for failed. The wait is at least half of `timeout`, because one slow
/// handler can inflate `handler_time`.
pub(crate) fn longest_wait(timeout: Duration, handler_time: Duration) -> Duration {
    (timeout - timeout / 10).saturating_sub(handler_time).max(timeout / 2)
}

/// The default of `LockLayer::client_timeout`.
pub(super) fn of_grpc(head: &Parts) -> Option<Duration> {
    head.headers.get(&GRPC_TIMEOUT).and_then(grpc_timeout)
}

/// Parses `grpc-timeout`: at most eight digits and a unit.
fn grpc_timeout(value: &HeaderValue) -> Option<Duration> {
    let (&unit, digits) = value.as_bytes().split_last()?;
    if digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let amount: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(amount * 3600),
        b'M' => Duration::from_secs(amount * 60),
        b'S' => Duration::from_secs(amount),
        b'm' => Duration::from_millis(amount),
        b'u' => Duration::from_micros(amount),
        b'n' => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(header: &'static str, expected: Option<Duration>) {
        assert_eq!(grpc_timeout(&HeaderValue::from_static(header)), expected, "{header}");
    }

    #[test]
    fn grpc_timeout_is_parsed_and_invalid_values_are_ignored() {
        check("2H", Some(Duration::from_hours(2)));
        check("3M", Some(Duration::from_mins(3)));
        check("1S", Some(Duration::from_secs(1)));
        check("250m", Some(Duration::from_millis(250)));
        check("99999999u", Some(Duration::from_micros(99_999_999)));
        check("7n", Some(Duration::from_nanos(7)));
        for invalid in ["", "S", "-1S", "1", "1x", "1.5S", "123456789S"] {
            check(invalid, None);
        }
    }

    #[test]
    fn wait_is_between_half_and_nine_tenths_of_the_timeout() {
        let ms = Duration::from_millis;
        for (handler_time, wait) in [(0, 900), (100, 800), (400, 500), (60_000, 500)] {
            assert_eq!(longest_wait(ms(1000), ms(handler_time)), ms(wait));
        }
        assert_eq!(longest_wait(Duration::ZERO, ms(100)), Duration::ZERO);
        assert!(longest_wait(Duration::MAX, ms(100)) > Duration::MAX / 2);
    }
}
