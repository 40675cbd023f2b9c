//! The holder in contention errors and logs, and the value that Redis stores.

use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker_builder, owner, quick};
use test_support::eventually::{eventually, ms, secs};
use tokio::time::timeout;

#[tokio::test(start_paused = true)]
async fn acquire_retry_after_a_lost_reply_reuses_its_labelled_token_and_succeeds() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::LoseReply]);
    let settings = quick().max_wait(secs(2));
    let locker = locker_builder(store.clone(), settings).owner(owner("us-1")).build().unwrap();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let attempts = store.calls(Op::Acquire);
    assert!(attempts.len() > 1, "tried again");
    assert!(attempts.iter().all(|attempt| attempt.token == attempts[0].token));
    assert_eq!(attempts[0].token.label(), Some("us-1"));
    guard.release().await.unwrap();
    assert_eq!(store.calls(Op::Release)[0].token, attempts[0].token);
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn cancelled_acquire_with_an_owner_label_leaves_no_lock() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::LateReply(secs(60))]);
    let locker = locker_builder(store.clone(), quick()).owner(owner("us-1")).build().unwrap();
    assert!(timeout(ms(100), locker.acquire_unsupervised(&key("k"))).await.is_err(), "no answer yet");
    eventually("the cleanup", secs(10), async || store.count(Op::CleanUp) == 1).await;
    let cleaned_up = &store.calls(Op::CleanUp)[0];
    assert_eq!(cleaned_up.token.label(), Some("us-1"));
    eventually("a free lock", secs(10), async || store.is_free(&key("k"))).await;
}
