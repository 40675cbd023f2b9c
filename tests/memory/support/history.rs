use test_support::history::{History, Holding, Violation, check_exclusive};

fn holding(key: &str, start_us: u64, end_us: u64, fencing_token: u64) -> Holding {
    Holding { key: key.to_owned(), instance: "a".to_owned(), start_us, end_us, fencing_token }
}

fn violations(holdings: &[Holding]) -> Vec<Violation> {
    History { holdings: holdings.to_vec(), data_losses: Vec::new() }.violations()
}

#[test]
fn history_check_accepts_non_overlapping_holds_in_any_order() {
    let turns = [
        holding("k", 20, 30, 3),
        holding("k", 0, 10, 1),
        holding("k", 10, 20, 2),
        holding("other", 5, 25, 1),
    ];
    assert_eq!(violations(&turns), []);
}

#[test]
fn history_check_reports_two_simultaneous_holders_as_an_overlap() {
    let (first, second) = (holding("k", 0, 11, 1), holding("k", 10, 20, 2));
    let expected = [Violation::Overlap(first.clone(), second.clone())];
    assert_eq!(violations(&[second, first]), expected);
}

#[test]
fn history_check_reports_an_overlap_for_each_hold_inside_a_longer_one() {
    let long = holding("k", 0, 100, 1);
    let (second, third) = (holding("k", 10, 20, 2), holding("k", 30, 40, 3));
    let expected =
        [Violation::Overlap(long.clone(), second.clone()), Violation::Overlap(long.clone(), third.clone())];
    assert_eq!(violations(&[long, second, third]), expected);
}

#[test]
fn history_check_treats_an_unfinished_hold_as_lasting_until_its_last_report() {
    let reports = [holding("k", 0, 0, 1), holding("k", 0, 21, 1), holding("k", 0, 10, 1)];
    let next = |start| holding("k", start, 40, 2);
    let check = |next: Holding| violations(&[&reports[..], &[next]].concat());
    assert_eq!(check(next(21)), []);
    assert_eq!(check(next(20)), [Violation::Overlap(reports[1].clone(), next(20))]);
}

#[test]
fn history_check_reports_a_fencing_token_that_repeats_or_decreases() {
    let turns = [holding("k", 0, 1, 5), holding("k", 1, 2, 5), holding("k", 2, 3, 4), holding("k", 3, 4, 6)];
    let order = |later: usize| Violation::Order(turns[0].clone(), turns[later].clone());
    assert_eq!(violations(&turns), [order(1), order(2)]);
}

#[test]
fn history_check_rejects_a_hold_that_ends_before_it_starts() {
    let holding = holding("k", 10, 9, 1);
    assert_eq!(violations(std::slice::from_ref(&holding)), [Violation::Backwards(holding)]);
}

#[test]
fn history_check_allows_an_overlap_only_until_a_data_loss_is_noticed() {
    let mut history = History::default();
    history.lost_data(50, 100);
    history.add([holding("in time", 0, 100, 1), holding("in time", 60, 200, 2)]);
    assert_eq!(history.violations(), []);
    let late = [holding("late", 0, 101, 1), holding("late", 60, 200, 2)];
    let before = [holding("before", 0, 60, 1), holding("before", 49, 70, 2)];
    let order = [holding("order", 0, 70, 2), holding("order", 60, 80, 1)];
    history.add([late.clone(), before.clone(), order.clone()].into_iter().flatten());
    let overlap = |[first, second]: [Holding; 2]| Violation::Overlap(first, second);
    let [first, second] = order;
    assert_eq!(history.violations(), [overlap(before), overlap(late), Violation::Order(first, second)]);
}

#[test]
fn overlap_of_two_holds_is_measured_from_the_second_start_to_the_first_end() {
    let (long, short) = (holding("k", 0, 100, 1), holding("k", 10, 20, 2));
    let overlap = Violation::Overlap(long, short.clone());
    assert_eq!(overlap.time(), (10, 20));
    assert_eq!(Violation::Order(short, holding("k", 30, 40, 1)).time(), (30, 30));
}

#[test]
#[should_panic(expected = "1 violations among 2 holdings")]
fn check_exclusive_panics_on_overlapping_holds() {
    check_exclusive(&[holding("k", 0, 11, 1), holding("k", 10, 20, 2)]);
}
