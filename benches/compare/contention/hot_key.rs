//! One key for all tasks, with about a millisecond of work per turn.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::contenders::peers::{Ideal, Ours, Peer, Rslock};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, ratio, table};
use crate::harness::rounds::{Contender, interleave, quantile};
use crate::servers::monitor::counting;
use crate::servers::server::Server;

const TASKS: usize = 64;
pub(crate) const WORK: Duration = Duration::from_millis(1);

#[derive(Debug)]
struct Sample {
    turns: f64,
    per_second: f64,
    /// Milliseconds of waiting for a turn.
    p50: f64,
    p99: f64,
    worst: f64,
}

/// Each task acquires the lock `turns` times.
async fn run<P: Peer>(peer: &P, key: &str, turns: usize) -> Sample {
    let peer = Arc::new(peer.clone());
    let start = Instant::now();
    let workers: Vec<_> = (0..TASKS)
        .map(|_| {
            let peer = Arc::clone(&peer);
            let key = peer.key(key);
            tokio::spawn(async move {
                let mut waits = Vec::with_capacity(turns);
                for _ in 0..turns {
                    let asked = Instant::now();
                    let held = peer.acquire(&key).await;
                    waits.push(asked.elapsed().as_secs_f64() * 1e3);
                    sleep(WORK).await;
                    peer.release(&key, held).await;
                }
                waits
            })
        })
        .collect();
    let mut waits = Vec::new();
    for worker in workers {
        waits.extend(worker.await.expect("a task ends"));
    }
    Sample {
        turns: waits.len() as f64,
        per_second: waits.len() as f64 / start.elapsed().as_secs_f64(),
        p50: quantile(waits.clone(), 0.5),
        p99: quantile(waits.clone(), 0.99),
        worst: quantile(waits, 1.0),
    }
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let ours = &Ours::new(server).await;
    let rslock = &Rslock::new(server);
    let ideal = &Ideal::new(server).await;
    // Without a queue, unlucky tasks wait for seconds, so the run has to be longer than that.
    let turns = plan.samples(20);
    let mut contenders = [
        Contender::new(Ours::NAME, || run(ours, "hot", turns)),
        Contender::new(Rslock::NAME, || run(rslock, "hot", turns)),
        Contender::new(Ideal::NAME, || run(ideal, "hot", turns)),
    ];
    interleave(&mut contenders, plan.rounds(3)).await;
    table(
        "64 tasks, one key, about 1 ms of work",
        &contenders,
        &[
            ("wait p50 ms", &|sample| sample.p50),
            ("p99 ms", &|sample| sample.p99),
            ("worst ms", &|sample| sample.worst),
            ("turns per second", &|sample| sample.per_second),
        ],
    );
    let [ours_p99, rslock_p99, ideal_p99] = contenders.map(|contender| contender.each(|sample| sample.p99));
    report.ratio("64 tasks, one key: p99 wait, ratio to rslock", ratio(&ours_p99, &rslock_p99));

    // Commands are counted in separate runs, which are not timed.
    let (ours_sample, ours_commands) = counting(server, "ours:counted", run(ours, "counted", turns)).await;
    let (rslock_sample, rslock_commands) =
        counting(server, "rslock:counted", run(rslock, "counted", turns)).await;
    println!("  client commands per turn:");
    println!("    ours    {}", ours_commands.show(ours_sample.turns));
    println!("    rslock  {}", rslock_commands.show(rslock_sample.turns));
    let ours_per_turn = ours_commands.total() / ours_sample.turns;
    report.ratio("64 tasks, one key: p99 wait, ratio to a local mutex", ratio(&ours_p99, &ideal_p99));
    report.figure("64 tasks, one key: commands per turn", ours_per_turn);
}

/// Commands per second of waiting requests while another program holds the lock.
pub(crate) async fn measure_waiters(server: &Server, plan: &Plan) {
    let span = plan.span(Duration::from_secs(3));
    println!("\nwaiters of one process for a lock that another program holds");
    for waiters in [1_usize, 1_000] {
        let ours = Ours::new(server).await;
        let key = format!("waiters:{waiters}");
        let mut set = redis::cmd("SET");
        set.arg(format!("ours:{key}")).arg("another program").arg("PX").arg(60_000);
        set.exec_async(&mut server.connection().await).await.expect("SET");
        let waiting: Vec<_> = (0..waiters)
            .map(|_| {
                let (ours, key) = (ours.clone(), ours.key(&key));
                tokio::spawn(async move { drop(ours.0.acquire(&key).await) })
            })
            .collect();
        // All requests wait, and the pauses between their attempts have grown.
        sleep(Duration::from_secs(2)).await;
        let ((), commands) = counting(server, &format!("ours:{key}"), sleep(span)).await;
        for waiter in waiting {
            waiter.abort();
        }
        let each_second = commands.total() / span.as_secs_f64();
        println!(
            "  {waiters:>5}: {each_second:.2} commands per second ({})",
            commands.show(span.as_secs_f64())
        );
    }
}

/// One client that reuses its key, against one that changes it.
pub(crate) async fn measure_one_client(server: &Server, plan: &Plan, report: &mut Report) {
    let (ours, span) = (&Ours::new(server).await, plan.span(Duration::from_millis(600)));
    let run = |keys: u32| async move {
        let (end, mut turns) = (Instant::now() + span, 0);
        while Instant::now() < end {
            let key = ours.key(&format!("client:{}", turns % keys));
            ours.release(&key, ours.acquire(&key).await).await;
            turns += 1;
        }
        f64::from(turns)
    };
    let mut contenders =
        [Contender::new("one key", || run(1)), Contender::new("changing keys", || run(u32::MAX))];
    interleave(&mut contenders, plan.rounds(25)).await;
    let [same, changing] = contenders.map(|contender| contender.samples);
    report.ratio("one client, one key: locks per second, ratio to changing keys", ratio(&same, &changing));
}
