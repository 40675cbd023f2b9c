//! Random kills, drains, blocks and lost commands alongside a job that sometimes fails.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use super::*;

const PERIOD: Duration = secs(20);
const MAX_TRIES: usize = 3;

struct Inside(Arc<AtomicUsize>);

impl Drop for Inside {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

#[test]
fn randomised_jobs_respect_start_window_and_max_tries_and_never_rerun_after_success() {
    for seed in 0..10 * u64::from(test_support::environment::load_factor()) {
        // A new runtime ends the background tasks of the instances that were killed.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(check(seed));
    }
}

async fn check(seed: u64) {
    let (service, mut random) = (Service::at(Duration::ZERO), fastrand::Rng::with_seed(seed));
    let (inside, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let successes = Arc::new(Mutex::new(Vec::new()));
    let start = |random: &mut fastrand::Rng| {
        let (inside, most, successes) = (inside.clone(), most.clone(), successes.clone());
        let (own, began) = (Mutex::new(random.fork()), service.began.0);
        let instance = service.start(&every(PERIOD).max_tries(MAX_TRIES as u32), move |run| {
            most.fetch_max(inside.fetch_add(1, SeqCst) + 1, SeqCst);
            let (inside, successes) = (Inside(inside.clone()), successes.clone());
            let time = ms(own.lock().u64(..4000));
            let is_broken = own.lock().bool();
            async move {
                let _inside = inside;
                sleep(time).await;
                if is_broken {
                    return fails(run).await;
                }
                successes.lock().push(began.elapsed());
                Ok(())
            }
        });
        instance.store_does(Act::Distant(ms(random.u64(1..20))));
        instance
    };
    let mut instances: Vec<_> = (0..3).map(|_| start(&mut random)).collect();
    let mut kills = Vec::new();
    while service.now() < 20 * PERIOD {
        sleep(ms(random.u64(..5000))).await;
        let index = random.usize(..instances.len());
        match random.u8(..5) {
            0 => {
                kills.push(service.now());
                std::mem::replace(&mut instances[index], start(&mut random)).kill();
            }
            1 => {
                std::mem::replace(&mut instances[index], start(&mut random)).locker.drain(ms(500)).await;
            }
            2 => instances[index].block_for(ms(random.u64(..3000))),
            _ => {
                let op = random.choice([Op::Acquire, Op::HandOver, Op::Holder, Op::Release]).unwrap();
                instances[index].store.next(op, random.choice([Act::LoseReply, Act::Hang]));
            }
        }
    }
    let commands = instances.iter().map(|instance| instance.store.commands()).max().unwrap();
    assert!(commands < 5000, "seed {seed}: an instance has sent {commands} commands");
    let (starts, mut tries) = (service.starts(), BTreeMap::<_, usize>::new());
    for start in &starts {
        assert!(start.time < start.tick + PERIOD, "seed {seed}: {start:?} is late");
        *tries.entry(start.tick).or_default() += 1;
    }
    assert!(tries.len() >= 15 && tries.values().all(|count| *count <= MAX_TRIES), "seed {seed}: {tries:?}");
    assert_eq!(most.load(SeqCst), 1, "seed {seed}: runs overlap");
    // A process that is killed just after its work cannot record the success.
    let is_recorded = |end: &&Duration| !kills.iter().any(|kill| (**end..**end + secs(4)).contains(kill));
    for end in successes.lock().iter().filter(is_recorded) {
        let (before, after): (Vec<&Start>, Vec<_>) = starts.iter().partition(|start| start.time < *end);
        let tick = before.last().unwrap().tick;
        assert!(after.iter().all(|start| start.tick > tick), "seed {seed}: {tick:?} ran after its success");
    }
}
