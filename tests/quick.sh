#!/usr/bin/env bash
# The tests to run after each edit: the unit tests, and those that need no server.
#
#   tests/quick.sh [FILTER...]
#
# Needs only Rust and a C compiler. Without a filter, it leaves the longest tests to tests/run.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Together, these take more time than all the others.
long=(
  ::random::
  ::progress::
  ::fairness::client_is_not_starved_by_
  four_clients_on_a_semaphore_of_four_never_get_429
  collected_or_repeated_long_keys_get_400_after_16_mib
  dropped_guards_are_released_promptly_while_another_cluster_node_is_dead
  store_contract_tests_detect_each_injected_store_defect
  dropped_guards_are_released_after_an_outage_despite_6000_cancelled_acquisitions
  other_process_acquires_a_semaphore_within_1_s_while_local_clients_saturate_it
  releases_beyond_the_queue_limit_of_100_000_are_skipped_and_their_locks_expire
  runtime_that_ends_during_a_release_does_not_block_other_threads
  three_thousand_locks_are_renewed_at_different_times
  single_flight_refuses_callers_beyond_10_000_and_times_out_the_rest_after_5_s
)
[ $# -gt 0 ] || set -- "${long[@]/#/--skip=}"
cargo test --no-fail-fast --lib --test memory -- --quiet --test-threads "${TEST_THREADS:-6}" "$@"
