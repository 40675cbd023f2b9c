//! What `with_locks` costs beside `acquire_all`, which does not protect its work.
//!
//! One task locks and releases free keys in a loop, around work that yields once.

use std::time::{Duration, Instant};

use tokio::task::yield_now;

use crate::contenders::peers::{Ours, Peer};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, ratio, short};
use crate::harness::rounds::{Contender, interleave, warm_up};
use crate::servers::server::Server;

async fn per_second(span: Duration, call: impl AsyncFn()) -> f64 {
    let (began, mut calls) = (Instant::now(), 0.0);
    while began.elapsed() < span {
        call().await;
        calls += 1.0;
    }
    calls / began.elapsed().as_secs_f64()
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let (ours, span, mut rows) = (Ours::new(server).await, plan.span(Duration::from_millis(200)), Vec::new());
    for count in [2, 100] {
        let keys: Vec<_> = (0..count).map(|number| ours.key(&format!("account:{number}"))).collect();
        let guards = async || {
            let guards = ours.0.acquire_all(&keys).await.expect("acquired");
            yield_now().await;
            guards.release().await.expect("released");
        };
        let call = async || ours.0.with_locks(&keys, |_| yield_now()).await.expect("acquired");
        let mut contenders = [
            Contender::new("acquire_all", || per_second(span, guards)),
            Contender::new("with_locks", || per_second(span, call)),
        ];
        warm_up(&contenders).await;
        interleave(&mut contenders, plan.rounds(25)).await;
        let [guards, call] = &contenders;
        let [of_guards, of_call] = [guards, call].map(|contender| short(contender.median(|rate| *rate)));
        rows.push(vec![count.to_string(), of_guards, of_call, ratio(&call.samples, &guards.samples)]);
    }
    let head = ["keys", "`acquire_all`, calls per second", "`with_locks`, calls per second", "ratio"];
    report.table("calls", head.map(str::to_owned).into(), rows);
}
