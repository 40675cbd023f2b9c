use test_support::eventually::{ms, secs};
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::stalls::Stalls;

#[tokio::test]
#[should_panic(expected = "too late")]
async fn retrying_check_panics_with_the_errors_if_every_attempt_fails() {
    check_in_one_of_four_rounds(async || Err("too late".to_owned())).await;
}

#[tokio::test]
#[should_panic(expected = "two holders, although")]
async fn fault_without_a_stall_fails_in_the_first_round() {
    let mut overlaps = [true, false].into_iter();
    check_in_one_of_four_rounds(async || match overlaps.next() {
        Some(true) => Err(Stalls::measure().excuse(secs(3600), "two holders")),
        _ => Ok(()),
    })
    .await;
}

#[tokio::test]
async fn fault_after_a_measured_stall_is_excused() {
    let stalls = Stalls::measure();
    std::thread::sleep(ms(50));
    tokio::time::sleep(ms(10)).await;
    assert!(stalls.excuse(ms(50), "two holders").starts_with("two holders, after a stall"));
}
