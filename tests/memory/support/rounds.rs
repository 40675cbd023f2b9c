use test_support::rounds::check_in_one_of_four_rounds;

#[tokio::test]
#[should_panic(expected = "too late")]
async fn retrying_check_panics_with_the_errors_if_every_attempt_fails() {
    check_in_one_of_four_rounds(async || Err("too late".to_owned())).await;
}
