//! A leader or a scheduled job with three standbys, whose server is replaced by an empty one.

use std::future::pending;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::TryFutureExt;
use futures_util::future::join_all;
use test_support::eventually::{eventually, ms, secs};
use test_support::proxy::Proxy;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::sleep;
use tower_redis_lock::{LockKey, Locker, RedisStore, Schedule};

use super::events::random;
use super::witness::{self, Handler, Running, print_record};
use crate::harness::processes::{Child, monotonic_now, wait_for_line, wait_for_start};
use crate::servers::server::Server;

const STANDBYS: usize = 3;
/// The distance of the first holder in each direction. The standbys notice the switch before it does.
const ONE_WAY: Duration = Duration::from_millis(10);
/// Longer than a standby of a job waits between two questions, with the delay and the next start.
const AFTERWARDS: Duration = Duration::from_secs(4);

#[derive(Clone, Copy)]
pub(crate) enum Work {
    Leader,
    Job,
}

/// One run. Returns all terms or runs, and the time of the switch on the clock of the machine.
pub(crate) async fn replace_server(work: Work) -> (Vec<Handler>, f64) {
    let (old, new) = tokio::join!(Server::start(), Server::start());
    new.raise_connection_ids().await;
    let address = |server: &Server| server.address().parse().expect("an address");
    let (far, near) = tokio::join!(Proxy::to(address(&old)), Proxy::to(address(&old)));
    far.delay_commands(ONE_WAY);
    far.delay_replies(ONE_WAY);

    // A job has begun its run when it has written its record.
    let (kind, sign_of_work) = match work {
        Work::Leader => ("leader", "ours:work"),
        Work::Job => ("job", "ours:job::work:record"),
    };
    let tick = (UNIX_EPOCH.elapsed().expect("after 1970") - secs(1)).as_millis().to_string();
    let start = async |proxy: &Proxy| {
        let mut process = Child::start(&[kind, &proxy.url(), &tick, "-"]).await;
        process.go().await;
        process
    };
    let mut processes = vec![start(&far).await];
    // One connection for all questions, so that the ids of the old server stay low.
    let mut connection = old.connection().await;
    eventually("the first work", secs(30), async || {
        redis::cmd("EXISTS").arg(sign_of_work).query_async(&mut connection).await.expect("EXISTS")
    })
    .await;
    for _ in 0..STANDBYS {
        sleep(random(&(ms(0)..=ms(400)))).await;
        processes.push(start(&near).await);
    }

    sleep(random(&(ms(1000)..=ms(3500)))).await;
    let switched = monotonic_now().as_secs_f64();
    for proxy in [&near, &far] {
        proxy.repoint(address(&new));
        proxy.close_all();
    }
    sleep(AFTERWARDS).await;

    // A process that stops hands its lock to the next one. That work is not a part of the event.
    let ended = monotonic_now().as_secs_f64();
    let records = join_all(processes.iter_mut().map(witness::stop)).await;
    let was_at_work = |handler: &Handler| handler.start < switched && switched < handler.end;
    assert!(records[0].handlers.iter().any(was_at_work), "the distant process did not work at the switch");
    let handlers = records.into_iter().flat_map(|record| record.handlers);
    (handlers.filter(|handler| handler.start < ended).collect(), switched)
}

/// The process, with the default settings. Its work ends only if it is stopped.
pub(crate) async fn run(url: &str, work: Work, tick: SystemTime) {
    let locker = Locker::new(RedisStore::new(url).expect("a valid URL"), "ours:").expect("a locker");
    let (ended, handlers) = unbounded_channel();
    let endless = async move || -> std::io::Result<()> {
        let _running = Running::start(0, ended);
        pending().await
    };
    wait_for_start().await;
    let task = match work {
        Work::Leader => {
            let key = LockKey::new("work").expect("valid");
            tokio::spawn(
                locker
                    .run_as_leader(&key, move |leader| endless.clone()().map_ok(move |()| leader.stand_by())),
            )
        }
        Work::Job => {
            let once = Schedule::from_fn(move |after| (after < tick).then_some(tick));
            tokio::spawn(locker.run_on_schedule("work", once, move |_| endless.clone()()))
        }
    };
    wait_for_line().await;
    task.abort();
    print_record(handlers, [0.0; 3]).await;
}
