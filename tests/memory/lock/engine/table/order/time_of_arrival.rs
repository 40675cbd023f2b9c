//! A request keeps its time of arrival, even if it is not polled for a while or wants several keys.

use test_support::doubles::locker;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::eventually::{ms, secs};
use tower_redis_lock::LockSettings;

use crate::scenarios::time_of_arrival::{check_second_key_has_the_rank_of_the_call, order_with_pauses};

#[tokio::test(start_paused = true)]
async fn lock_calls_in_a_stream_keep_their_order_if_the_consumer_pauses() {
    for pause in [900, 1200, 1600, 3000, 40_000].map(ms) {
        for after in [&[1][..], &[2], &[1, 2, 3]] {
            let locker = locker(ScriptedStore::distant(ms(1)), LockSettings::builder().max_wait(secs(600)));
            let order = order_with_pauses(&locker, pause, after).await;
            assert_eq!(order, [1, 2, 3, 4], "pauses of {pause:?} after {after:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_all_queues_locally_for_its_second_key_by_the_time_the_call_started() {
    let locker = locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(60)));
    check_second_key_has_the_rank_of_the_call(&locker, &locker).await;
}
