#![allow(clippy::disallowed_methods, reason = "these tests read tokio's paused clock")]

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::clock::Clock;
use crate::store::redis::protocol::classify::refusal;

mod shared;

fn full() -> StoreError {
    refusal(&redis::parse_redis_value(b"-ERR max number of clients reached\r\n").unwrap()).unwrap()
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A store that has connected to a nearby server before.
fn nearby() -> Conditions {
    Conditions { usual_handshake: ms(2), late_reply_at: None, checks_held_locks: false }
}

async fn race_alone<T>(handshake: impl AsyncFn(usize) -> Result<T, StoreError>) -> Result<T, StoreError> {
    race(|rounds| handshake(rounds), &Pace::new(Clock::tokio()), nearby).await
}

fn refused(message: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Connect, message)
}

/// Handshakes hang until `silent_for` has passed. Later ones are answered by `server`, which gets
/// the time since that switch. Returns the result, and how long after the switch it came.
async fn after_silence(
    silent_for: Duration,
    server: impl AsyncFn(Duration) -> Result<(), StoreError>,
) -> (Result<(), StoreError>, Duration) {
    let switch = Instant::now() + silent_for;
    let handshake = async |_| match Instant::now().checked_duration_since(switch) {
        Some(since) => server(since).await,
        None => pending().await,
    };
    let result = timeout(ms(60_000), race_alone(handshake)).await.expect("the race ends");
    (result, Instant::now() - switch)
}

#[tokio::test(start_paused = true)]
async fn new_master_is_reached_within_twice_its_handshake_or_250_ms_later() {
    for takes in [0, 100, 251, 400, 500, 501, 1000, 1001, 1500, 2000].map(ms) {
        for silent_for in (1..4300).step_by(50).map(ms) {
            let server = async |_| sleep(takes).map(Ok).await;
            let (result, after) = after_silence(silent_for, server).await;
            result.unwrap();
            assert!(after <= takes + takes.max(ms(250)), "{after:?} for {takes:?}, silent {silent_for:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_handshake_of_10_s_succeeds_with_six_at_a_time_and_four_starts_a_second() {
    let (open, most, starts) = (Rc::new(()), Cell::new(0), Cell::new(0));
    let handshake = async |number| {
        let _socket = Rc::clone(&open);
        most.set(most.get().max(Rc::strong_count(&open) - 1));
        starts.set(starts.get() + 1);
        sleep(ms(10_000)).await;
        Ok(number)
    };
    assert_eq!(race_alone(handshake).await.unwrap(), 0);
    assert_eq!((most.get(), starts.get(), Rc::strong_count(&open) - 1), (6, 40, 0));
}

#[tokio::test(start_paused = true)]
async fn server_that_refuses_every_connection_is_reported_within_2_25_s() {
    for silent_for in (0..4300).step_by(50).map(ms) {
        let (result, after) = after_silence(silent_for, async |_| Err(refused("refused"))).await;
        result.unwrap_err();
        let limit = if silent_for.is_zero() { ms(0) } else { ms(2250) };
        assert!(after <= limit, "{after:?}, silent {silent_for:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_refused_extra_handshake_does_not_cancel_a_slow_first_one() {
    for refused_number in 2..20 {
        let handshake = async |number| {
            if number == refused_number { Err(refused("closed")) } else { sleep(ms(5000)).map(Ok).await }
        };
        race_alone(handshake).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn one_refused_extra_handshake_does_not_hide_a_slow_new_master() {
    for refused_number in 2..20 {
        let handshake = async |number| match number {
            _ if number == refused_number => Err(refused("closed")),
            ..20 => pending().await,
            _ => sleep(ms(400)).map(Ok).await,
        };
        let began = Instant::now();
        timeout(ms(60_000), race_alone(handshake)).await.expect("the race ends").unwrap();
        assert_eq!(Instant::now() - began, ms(20 * 250 + 400), "refused {refused_number}");
    }
}

#[tokio::test(start_paused = true)]
async fn refused_login_on_a_new_master_is_reported_with_the_next_handshake() {
    let server = async |_| Err(StoreError::new(StoreErrorKind::Auth, "WRONGPASS"));
    let (result, after) = after_silence(ms(3100), server).await;
    assert_eq!((result.unwrap_err().kind(), after), (StoreErrorKind::Auth, ms(150)));
}

#[tokio::test(start_paused = true)]
async fn full_new_master_is_asked_every_2_s_until_it_has_room() {
    let asked = Cell::new(0);
    let server = async |since| {
        asked.set(asked.get() + 1);
        if since < ms(5000) { Err(full()) } else { Ok(()) }
    };
    let (result, after) = after_silence(ms(3000), server).await;
    result.unwrap();
    assert_eq!((asked.get(), after), (4, ms(6000)));
}

#[tokio::test(start_paused = true)]
async fn handshake_that_has_the_last_free_connection_is_not_cancelled() {
    for silent_for in (2001..4300).step_by(250).map(ms) {
        let connections = Rc::new(());
        let server = async |_| {
            if Rc::strong_count(&connections) > 1 {
                return Err(full());
            }
            let _connection = Rc::clone(&connections);
            sleep(ms(1900)).map(Ok).await
        };
        let (result, after) = after_silence(silent_for, server).await;
        result.unwrap();
        assert!(after <= ms(2150), "{after:?}, silent {silent_for:?}");
    }
}
