//! Each handshake costs a TLS server CPU time, even if the client has given it up. The endpoint
//! counts the handshakes and sockets of one instance. A busy machine only lowers their rate.

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, ms, secs};
use tokio::time::{Instant, sleep, timeout};

use super::silent_master::{Kind, SilentMaster};

/// Each of the four connections starts with a handshake that does not wait for its turn.
const FIRST_HANDSHAKES: f64 = 4.0;

async fn check_rate_while_silent(kind: Kind) {
    let silent = SilentMaster::start(kind, secs(2)).await;
    let (since, before) = (Instant::now(), silent.endpoint.counts().accepted);
    sleep(secs(4)).await;
    let started = (silent.endpoint.counts().accepted - before) as f64;
    assert!(started >= 4.0, "{started}");
    assert!(started <= 4.0 * since.elapsed().as_secs_f64() + FIRST_HANDSHAKES, "{started}");
    // Four old connections, four first handshakes and five extra ones.
    eventually("at most 13 sockets", secs(3), async || silent.endpoint.counts().open <= 13).await;
}

#[tokio::test]
async fn instance_starts_four_handshakes_a_second_while_its_master_is_silent() {
    check_rate_while_silent(Kind::Tcp).await;
}

#[tokio::test]
async fn instance_starts_four_handshakes_a_second_while_its_tls_master_is_silent() {
    check_rate_while_silent(Kind::Tls).await;
}

/// A slow master should get one handshake a second, and a silent one gets four. The limit of three
/// leaves room for first handshakes. The lower limit shows that the search for a master continues.
async fn check_rate_while_slow(endpoint: &Endpoint) {
    sleep(secs(1)).await;
    let (since, before) = (Instant::now(), endpoint.counts().accepted);
    sleep(secs(6)).await;
    let started = (endpoint.counts().accepted - before) as f64;
    assert!(started >= 3.0, "{started}");
    assert!(started < 3.0 * since.elapsed().as_secs_f64(), "{started}");
}

/// The endpoint imitates an overloaded server: its replies to abandoned commands take longer than the
/// test, and it completes no handshake. TLS would deliver those replies only in whole records.
#[tokio::test]
async fn instance_starts_fewer_than_three_handshakes_a_second_while_its_master_answers_late() {
    let mut silent = SilentMaster::start(Kind::Tcp, ms(0)).await;
    silent.endpoint.switch(silent.old.announced(), secs(600));
    // Each reply has about 40 bytes, so these need about 40 s to trickle through.
    let keys: Vec<_> = (0..500).map(|number| key(&format!("late{number}"))).collect();
    let requests = join_all(keys.iter().map(|key| silent.locker.with_lock(key, async |_| ())));
    let _may_fail = timeout(secs(2), requests).await;
    silent.endpoint.trickle_replies();
    silent.old.resume();
    check_rate_while_slow(&silent.endpoint).await;
}

/// A restarted Redis has no open connection that could get a late reply. The server imitates one
/// that a fleet's handshakes overload: it completes TLS late, and answers no command.
#[tokio::test]
async fn instance_starts_fewer_than_three_handshakes_a_second_while_a_new_master_completes_tls_late() {
    let silent = SilentMaster::start(Kind::Tls, secs(2)).await;
    let () = silent.new.command(&["CLIENT", "PAUSE", "600000", "ALL"]).await;
    // TLS is late after 250 ms, and half of the handshakes are cancelled after 500 ms.
    silent.endpoint.switch(silent.new.announced(), ms(400));
    check_rate_while_slow(&silent.endpoint).await;
}
