//! No run starts after its window or after the signal.

use std::future::pending;

use test_support::doubles::key;

use super::*;

#[tokio::test(start_paused = true)]
async fn job_on_a_blocked_runtime_neither_starts_late_nor_stops_other_instances() {
    // The block begins before, during and after each command of a try.
    for begins in 0..24 {
        let service = Service::at(ms(500));
        let schedule = every(secs(1)).not_before(at(secs(1)));
        let quick = async |_| Ok(());
        let [blocked, other] = [(); 2].map(|()| service.start(&schedule, quick));
        blocked.store_does(Act::Distant(ms(1)));
        other.store_does(Act::Distant(ms(10)));
        service.until(ms(1999 + begins)).await;
        blocked.block_for(secs(8));
        service.until(secs(12)).await;
        let (starts, ticks) = (service.starts(), service.ticks());
        assert!(starts.iter().all(|start| start.time < start.tick + secs(1)), "{begins}: {starts:?}");
        assert!(ticks.is_sorted_by(|one, next| one < next), "{begins}: {ticks:?}");
        assert!((5..12).all(|second| ticks.contains(&secs(second))), "{begins}: {ticks:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn briefly_blocked_runtime_neither_starts_a_job_late_nor_logs_a_crash() {
    for begins in 0..8 {
        let service = Service::at(HOUR);
        let instance = service.start(&nightly().start_within(secs(1)), succeeds);
        instance.store_does(Act::Distant(ms(1)));
        service.until(2 * HOUR + ms(begins)).await;
        instance.block_for(ms(1200));
        service.until(3 * HOUR).await;
        assert!(service.starts().iter().all(|start| start.time < start.tick + secs(1)), "{begins}");
        assert_eq!(service.ticks().len() as f64 + service.missed(), 1.0, "{begins}");
        assert_eq!(service.logged.lines_with("interrupted"), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn job_due_every_second_misses_no_tick_with_150_ms_store_latency() {
    let service = Service::at(ms(500));
    let instance = service.start(&every(secs(1)).not_before(at(secs(1))), async |_| Ok(()));
    instance.store_does(Act::Distant(ms(75)));
    service.until(ms(10_900)).await;
    assert_eq!((service.ticks().len(), service.missed()), (10, 0.0));
}

#[tokio::test(start_paused = true)]
async fn no_job_or_leader_starts_after_the_shutdown_signal_and_the_job_runs_elsewhere() {
    // The signal comes before the tick, and during each command of a try.
    for signal in [ms(700), ms(1001), ms(1011), ms(1031), ms(1051)] {
        let service = Service::at(2 * HOUR - secs(1));
        let leaving = service.start(&nightly().max_tries(1), hangs);
        leaving.store_does(Act::Distant(ms(10)));
        let (locker, leader) =
            (leaving.locker.clone(), service.locker().acquire_unsupervised(&key("outbox")).await.unwrap());
        let standby = Running::start(locker.run_as_leader(&key("outbox"), async |_| Err("elected")));
        // A request keeps the server from ending.
        let server = |_stop| pending::<Result<(), ()>>();
        let served = leaving.locker.serve_until(sleep(signal), secs(20), server);
        let (report, ()) = tokio::join!(served, async {
            sleep(ms(1100)).await;
            leader.release().await.unwrap();
        });
        standby.end().await;
        assert_eq!(
            (service.ticks(), service.logged.lines_with("leader started")),
            (vec![], vec![]),
            "{signal:?}"
        );
        assert_eq!(report.unwrap().stopped(), 0);
        service.check_logged(&["WARN", "server dropped"]);
        let _staying = service.start(&nightly().max_tries(1), succeeds);
        sleep(secs(1)).await;
        assert_eq!(service.ticks(), [2 * HOUR], "{signal:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_allows_no_start_delay_still_misses_no_run_on_a_slow_store() {
    let service = Service::at(secs(30));
    let instance = service.start(&every(MINUTE).start_within(Duration::ZERO), succeeds);
    instance.store_does(Act::Distant(ms(100)));
    service.until(5 * MINUTE + secs(30)).await;
    assert_eq!((service.ticks().len(), service.missed()), (5, 0.0));
}

#[tokio::test(start_paused = true)]
async fn job_with_max_tries_1_still_runs_once_if_a_runtime_blocks_before_its_start() {
    for begins in 0..8 {
        let (service, schedule) = (Service::at(2 * HOUR - secs(1)), nightly().max_tries(1));
        let blocked = service.start(&schedule, succeeds);
        blocked.store_does(Act::Distant(ms(1)));
        service.until(2 * HOUR + ms(begins)).await;
        blocked.block_for(MINUTE);
        sleep(ms(100)).await;
        let _other = service.start(&schedule, succeeds);
        sleep(2 * MINUTE).await;
        assert_eq!(service.ticks(), [2 * HOUR], "{begins}");
        assert_eq!(service.logged.lines_with("interrupted"), [""; 0], "{begins}");
    }
}
