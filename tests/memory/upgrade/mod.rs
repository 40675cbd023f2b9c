//! The changelog's upgrade steps keep the keys of the last release.

mod steps;

#[tokio::test]
async fn upgraded_program_locks_the_keys_of_the_last_release() {
    steps::check_keys().await.unwrap();
}
