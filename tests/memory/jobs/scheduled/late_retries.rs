//! A tick whose run has begun may be retried after its window.

use super::*;

/// Works for two hours, and stops early at a shutdown.
async fn long(run: Run) -> Result<(), BoxError> {
    tokio::select! {
        () = sleep(2 * HOUR) => Ok(()),
        () = run.shutting_down() => Err("shutting down".into()),
    }
}

#[derive(Clone, Copy, Debug)]
enum End {
    Drain,
    Kill,
}

/// Ends the run of 02:00 at 03:30. Another instance starts at `successor`. Returns the service at 08:00.
async fn interrupt(schedule: &Schedule, end: End, successor: Duration) -> Service {
    let service = Service::at(2 * HOUR);
    let first = service.start(schedule, long);
    let interrupt = async {
        service.until(3 * HOUR + 30 * MINUTE).await;
        match end {
            End::Drain => drop(first.locker.drain(MINUTE).await),
            End::Kill => first.kill(),
        }
    };
    let start = async {
        service.until(successor).await;
        service.start(schedule, succeeds)
    };
    let ((), _successor) = tokio::join!(interrupt, start);
    service.until(8 * HOUR).await;
    service
}

#[tokio::test(start_paused = true)]
async fn run_that_ends_90_minutes_after_its_tick_is_retried_by_an_old_or_a_new_instance() {
    for end in [End::Drain, End::Kill] {
        for successor in [2 * HOUR + MINUTE, 3 * HOUR + 20 * MINUTE, 7 * HOUR] {
            let service = interrupt(&nightly(), end, successor).await;
            let case = format!("{end:?} {successor:?}: {}", service.logged.text());
            assert_eq!((service.ticks(), service.missed()), (vec![2 * HOUR; 2], 0.0), "{case}");
            assert!(service.starts()[1].time < successor.max(3 * HOUR + 30 * MINUTE) + MINUTE, "{case}");
            assert!(!case.contains("will not be retried"), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn killed_run_of_the_last_tick_is_retried_hours_later_and_then_the_job_ends() {
    let once = Schedule::from_fn(|after| Some(at(2 * HOUR)).filter(|tick| *tick > after));
    let service = Service::at(2 * HOUR);
    let first = service.start(&once, hangs);
    sleep(MINUTE).await;
    first.kill();
    service.until(7 * HOUR).await;
    service.start(&once, succeeds).job.end().await;
    assert_eq!(service.ticks(), [2 * HOUR; 2]);
}

#[tokio::test(start_paused = true)]
async fn run_is_not_retried_after_a_chosen_start_within_or_its_last_try() {
    for schedule in [nightly().start_within(HOUR), nightly().max_tries(1)] {
        for successor in [2 * HOUR + MINUTE, 7 * HOUR] {
            assert_eq!(interrupt(&schedule, End::Kill, successor).await.ticks(), [2 * HOUR], "{schedule:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn late_retries_keep_their_pause_and_end_at_max_tries_or_the_next_tick() {
    for (schedule, starts) in [(every(DAY).max_tries(3), vec![0, 46, 92]), (every(2 * HOUR), vec![0, 46, 92])]
    {
        let service = Service::at(secs(0));
        let _instance = service.start(&schedule, async |run| {
            sleep(40 * MINUTE).await;
            fails(run).await
        });
        service.until(5 * HOUR).await;
        let of_tick = service.starts().into_iter().filter(|start| start.tick.is_zero());
        assert_eq!(of_tick.map(|start| start.time.as_secs() / 60).collect::<Vec<_>>(), starts);
        service.check_logged(&["job failed: this scheduled run will not be retried"]);
        assert!(service.missed() >= 1.0);
    }
}

#[tokio::test(start_paused = true)]
async fn new_instance_leaves_a_past_tick_that_never_began_has_succeeded_or_is_not_on_its_schedule() {
    for (earlier, schedule) in [
        (None, nightly()),
        (Some(true), nightly()),
        (Some(false), nightly().not_before(at(3 * HOUR))),
        (Some(false), every(DAY).offset(HOUR)),
    ] {
        let service = Service::at(2 * HOUR);
        let work = move |_| async move { if earlier == Some(true) { Ok(()) } else { Err("failed".into()) } };
        let first = earlier.map(|_| service.start(&nightly(), work));
        sleep(MINUTE).await;
        drop(first);
        service.until(7 * HOUR).await;
        let _new = service.start(&schedule, succeeds);
        service.until(8 * HOUR).await;
        assert_eq!(service.ticks().len(), usize::from(earlier.is_some()), "{earlier:?} {schedule:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn success_that_only_the_mark_shows_is_not_repeated_hours_later() {
    let service = Service::at(2 * HOUR);
    let first = service.start(&nightly(), succeeds);
    sleep(ms(100)).await;
    // The first command after the work writes the record, and the second keeps the mark.
    first.store.next(Op::HandOver, [Act::Fail(StoreErrorKind::Connect)]);
    sleep(ms(101)).await;
    first.kill();
    service.until(20 * HOUR).await;
    let _new = service.start(&nightly(), succeeds);
    sleep(HOUR).await;
    assert_eq!(service.ticks(), [2 * HOUR]);
}
