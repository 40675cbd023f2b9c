//! The recipe for an id in the message, on a real Redis, with a panic, a disconnect and a restart.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use test_support::doubles::gate::Gate;
use test_support::eventually::{eventually, secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::{Transfers, serve, transfer};

/// A server with its own connections to Redis. No lock expires during a test.
async fn instance(redis: &RedisServer, transfers: Transfers) -> (Channel, Arc<Transfers>) {
    serve(&redis_locker(&redis.url(), "p:", ttl_and_wait(secs(600), Duration::ZERO)), transfers).await
}

fn gated(gate: &Gate) -> Transfers {
    Transfers { gate: Some(gate.clone()), ..Transfers::default() }
}

async fn running_transfer(channel: &Channel, gate: &Gate) -> Running<Result<(), Status>> {
    let call = Running::start(transfer(channel.clone(), 7, 8));
    gate.until_started(1).await;
    call
}

async fn until_transfer_succeeds(channel: &Channel) {
    let succeeds = async || transfer(channel.clone(), 7, 8).await.is_ok();
    eventually("both accounts to be free", secs(60), succeeds).await;
}

#[tokio::test]
async fn panic_fails_the_call_and_frees_both_accounts() {
    let redis = RedisServer::start().await;
    let (channel, transfers) = instance(&redis, Transfers { panics: true, ..Transfers::default() }).await;
    transfer(channel, 7, 8).await.unwrap_err();
    assert_eq!(transfers.started.load(SeqCst), 1);
    until_transfer_succeeds(&instance(&redis, Transfers::default()).await.0).await;
}

#[tokio::test]
async fn cancelled_call_keeps_both_accounts_until_its_handler_has_finished() {
    let (redis, gate) = (RedisServer::start().await, Gate::new());
    let (channel, transfers) = instance(&redis, gated(&gate)).await;
    let (other, _) = instance(&redis, Transfers::default()).await;
    drop((running_transfer(&channel, &gate).await, channel));
    for account in [7, 8] {
        assert_eq!(transfer(other.clone(), account, 9).await.unwrap_err().code(), Code::Aborted);
    }
    gate.open_for(1);
    until_transfer_succeeds(&other).await;
    assert_eq!(transfers.running.load(SeqCst), 0, "the handler reached its end");
}

#[tokio::test]
async fn restart_of_redis_stops_the_running_call_and_later_calls_succeed() {
    let (mut redis, gate) = (RedisServer::start().await, Gate::new());
    let (channel, _) = instance(&redis, gated(&gate)).await;
    let call = running_transfer(&channel, &gate).await;
    redis.restart().await;
    let status = within("the handler to stop", secs(60), call.end()).await.unwrap_err();
    assert_eq!(status.code(), Code::Internal, "{status}");
    gate.open_for(1);
    until_transfer_succeeds(&channel).await;
}
