//! A store that follows a script, and records its commands.

use std::collections::{HashMap, HashSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::custom::{
    Acquire, AcquirePlace, Attempt, Change, ChangeSink, Check, Fence, KeyWatch, Looking, OpenedWatch, Owned,
    Ownership, Renewal, ServerMonitor, Unanswered,
};
use tower_redis_lock::store::{
    Holder, LockStore, MemoryStore, OwnerToken, Release, StoreError, StoreErrorKind,
};
use tower_redis_lock::{Clock, LockKey};

use super::ready;
use crate::checks::eventually::secs;

/// The operations of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    Acquire,
    Renew,
    Release,
    HandOver,
    Fence,
    CleanUp,
    Holder,
}

/// What the store does with a command.
#[derive(Clone, Copy, Debug)]
pub enum Act {
    /// Executes it immediately.
    Do,
    /// Executes it after this time.
    Slow(Duration),
    /// Executes it immediately, and answers after this time, even if the time limit has passed.
    LateReply(Duration),
    /// Executes it after this time, and answers after the same time again, as over a network.
    Distant(Duration),
    /// Does not execute it, and answers with this error.
    Fail(StoreErrorKind),
    /// Executes it, but the answer does not arrive within the time limit.
    LoseReply,
    /// Does not execute it, and does not answer within the time limit.
    Hang,
    /// Panics after this time.
    Panic(Duration),
    /// Does not execute an acquisition, and answers that another token holds the lock for this time.
    Refuse(Duration),
    /// Answers an acquisition that its connection was closed. [`ScriptedStore::deliver_held_back`] executes it.
    HoldBack,
    /// Executes it after this number of polls.
    Pend(usize),
    /// Executes it at the first poll, and answers after this number of additional polls.
    PendReply(usize),
}

/// A command that the store has received.
#[derive(Clone, Debug)]
pub struct Call {
    pub op: Op,
    pub token: OwnerToken,
    pub number: Option<u32>,
    pub at: Instant,
    /// Sent by the background work, which has its own handle of the store.
    pub by_keeper: bool,
}

/// A store in memory that follows a script. Clones share the locks and the script.
#[derive(Clone, Debug)]
pub struct ScriptedStore {
    memory: MemoryStore,
    shared: Arc<Mutex<Shared>>,
    by_keeper: bool,
    /// The index of the watch that this handle is.
    watch: usize,
}

#[derive(Debug, Default)]
struct Shared {
    next: HashMap<Op, VecDeque<Act>>,
    always: HashMap<Op, Act>,
    calls: Vec<Call>,
    /// When the last acquisition was answered.
    answered: Option<Instant>,
    holders: HashMap<LockKey, OwnerToken>,
    watch: Watch,
    /// Commands for keys that start with this are not answered.
    dead: Option<&'static str>,
    /// The key, token and TTL of the acquisitions that met [`Act::HoldBack`].
    held_back: VecDeque<(LockKey, OwnerToken, Duration)>,
}

/// In [`Unanswered`]: a connection on which no cleanup can follow the attempt.
struct ClosedConnection;

/// The state of the watches.
#[derive(Debug, Default)]
struct Watch {
    supported: bool,
    refused: bool,
    panics: bool,
    /// If set, a read is never answered, and times out after this time.
    times_out_after: Option<Duration>,
    /// How long a question, its answer or a report takes.
    one_way: Duration,
    looks: usize,
    /// One for each locker, and those that were closed.
    opened: Vec<Opened>,
}

#[derive(Debug)]
struct Opened {
    sink: Option<ChangeSink>,
    looked_at: HashSet<LockKey>,
}

const LIMIT: Duration = secs(1);

impl ScriptedStore {
    /// A store on tokio's clock, which tests can pause.
    pub fn new() -> Self {
        Self::over(MemoryStore::with_clock(Clock::tokio()))
    }

    pub fn over(memory: MemoryStore) -> Self {
        Self { memory, shared: Arc::default(), by_keeper: false, watch: 0 }
    }

    /// A store that reports changes, as long as [`break_watch`](Self::break_watch) is not called.
    pub fn with_watch() -> Self {
        let store = Self::new();
        store.shared.lock().watch.supported = true;
        store
    }

    /// A store that reports changes, and at which each command, answer and report arrives after `one_way`.
    pub fn distant(one_way: Duration) -> Self {
        let store = Self::with_watch();
        store.shared.lock().watch.one_way = one_way;
        for op in [Op::Acquire, Op::Renew, Op::Release, Op::HandOver, Op::CleanUp] {
            store.always(op, Act::Distant(one_way));
        }
        store
    }

    /// Closes all watches; another one cannot be opened until [`repair_watch`](Self::repair_watch).
    pub fn break_watch(&self) {
        let sinks: Vec<_> = {
            let watch = &mut self.shared.lock().watch;
            watch.refused = true;
            watch.opened.iter_mut().for_each(|opened| opened.looked_at.clear());
            watch.opened.iter_mut().filter_map(|opened| opened.sink.take()).collect()
        };
        for sink in sinks {
            sink.send(Change::Closed);
        }
    }

    pub fn repair_watch(&self) {
        self.shared.lock().watch.refused = false;
    }

    /// The watch works, but panics when it reads a key.
    pub fn panic_at_looks(&self) {
        self.shared.lock().watch.panics = true;
    }

    /// The watch opens, but each of its reads times out after this time. `None` ends the fault.
    pub fn time_out_looks_after(&self, time: Option<Duration>) {
        self.shared.lock().watch.times_out_after = time;
    }

    /// How many times a watch was opened.
    pub fn watches(&self) -> usize {
        self.shared.lock().watch.opened.len()
    }

    /// How many times a watch has read a key.
    pub fn looks(&self) -> usize {
        self.shared.lock().watch.looks
    }

    /// Whether the next change of a key will be reported to a locker.
    pub fn is_watched(&self, key: &LockKey) -> bool {
        self.shared.lock().watch.opened.iter().any(|opened| opened.looked_at.contains(key))
    }

    /// Reports a change to all lockers, whether or not the key has changed.
    pub fn push(&self, change: Change) {
        self.report(change, |_opened| true);
    }

    fn changed(&self, key: &LockKey) {
        self.report(Change::Key(key.clone()), |opened| opened.looked_at.remove(key));
    }

    fn report(&self, change: Change, is_to_know: impl Fn(&mut Opened) -> bool) {
        let (sinks, one_way): (Vec<_>, _) = {
            let watch = &mut self.shared.lock().watch;
            let opened =
                watch.opened.iter_mut().filter_map(|opened| is_to_know(opened).then(|| opened.sink.clone()));
            (opened.flatten().collect(), watch.one_way)
        };
        let send = move || sinks.iter().for_each(|sink| sink.send(change.clone()));
        if one_way.is_zero() {
            return send();
        }
        tokio::spawn(async move {
            sleep(one_way).await;
            send();
        });
    }

    /// Sets what happens to the next commands of this kind: one act for each command.
    pub fn next(&self, op: Op, acts: impl IntoIterator<Item = Act>) {
        self.shared.lock().next.entry(op).or_default().extend(acts);
    }

    /// Sets what happens to all later commands of this kind, after those of [`next`](Self::next).
    pub fn always(&self, op: Op, act: Act) {
        self.shared.lock().always.insert(op, act);
    }

    /// Removes the acts of [`next`](Self::next) that no command has met yet.
    pub fn forget_next(&self) {
        self.shared.lock().next.clear();
    }

    /// Executes the oldest acquisition that was held back, and returns its token.
    pub fn deliver_held_back(&self) -> Option<OwnerToken> {
        let (key, token, ttl) = self.shared.lock().held_back.pop_front()?;
        let answer =
            ready(self.memory.acquire_place(Attempt::new(&key, &token, ttl, LIMIT, &Unanswered::new())));
        if let AcquirePlace::Acquired(place) = answer.unwrap() {
            self.shared.lock().holders.insert(place, token.clone());
        }
        Some(token)
    }

    fn hold_back(&self, attempt: Attempt<'_>) -> StoreError {
        self.shared.lock().held_back.push_back((attempt.key.clone(), attempt.token.clone(), attempt.ttl));
        attempt.unanswered.add(Arc::new(ClosedConnection));
        StoreError::new(StoreErrorKind::Connect, "scripted error")
    }

    /// Does not answer commands for keys that start with `prefix`, as if their node of a cluster was dead.
    pub fn never_answer_for(&self, prefix: &'static str) {
        self.shared.lock().dead = Some(prefix);
    }

    /// The commands of a kind so far, in order.
    pub fn calls(&self, op: Op) -> Vec<Call> {
        self.shared.lock().calls.iter().filter(|call| call.op == op).cloned().collect()
    }

    pub fn count(&self, op: Op) -> usize {
        self.calls(op).len()
    }

    /// Whether an acquisition was answered after this moment.
    pub fn has_answered_since(&self, moment: Instant) -> bool {
        self.shared.lock().answered.is_some_and(|answered| answered > moment)
    }

    /// The number of commands of all kinds.
    pub fn commands(&self) -> usize {
        self.shared.lock().calls.len()
    }

    pub fn memory(&self) -> &MemoryStore {
        &self.memory
    }

    /// The keys that a locker has acquired at some time, and that are held now.
    pub fn held_keys(&self) -> Vec<LockKey> {
        let is_held = |key: &&LockKey| ready(self.memory.holder(key, LIMIT)).unwrap().is_some();
        self.shared.lock().holders.keys().filter(is_held).cloned().collect()
    }

    pub fn is_free(&self, key: &LockKey) -> bool {
        let probe = OwnerToken::random();
        let free = self.take_as(key, &probe, secs(1));
        if free {
            self.free_as(key, &probe);
        }
        free
    }

    /// Acquires a free key for another owner, for a minute.
    pub fn rival_takes(&self, key: &LockKey) -> OwnerToken {
        self.rival_takes_as(key, OwnerToken::random())
    }

    /// [`rival_takes`](Self::rival_takes) with this token.
    pub fn rival_takes_as(&self, key: &LockKey, rival: OwnerToken) -> OwnerToken {
        assert!(self.take_as(key, &rival, secs(60)), "{key:?} is not free");
        rival
    }

    fn take_as(&self, key: &LockKey, token: &OwnerToken, ttl: Duration) -> bool {
        ready(self.memory.acquire(Attempt::new(key, token, ttl, LIMIT, &Unanswered::new()))).unwrap()
            == Acquire::Acquired
    }

    pub fn free_as(&self, key: &LockKey, token: &OwnerToken) -> Release {
        let release = ready(self.memory.release(Owned::new(key, token, LIMIT))).unwrap();
        if release == Release::Released {
            self.changed(key);
        }
        release
    }

    /// Deletes a key that the locker under test holds.
    pub fn delete(&self, key: &LockKey) {
        let holder = self.shared.lock().holders[key].clone();
        assert_eq!(self.free_as(key, &holder), Release::Released, "{key:?} was held");
    }

    /// Deletes a key of any holder.
    pub fn delete_any(&self, key: &LockKey) {
        let holders: Vec<_> = self.shared.lock().calls.iter().map(|call| call.token.clone()).collect();
        let _one_of_them = holders.iter().find(|token| self.free_as(key, token) == Release::Released);
    }

    /// Gives a key that the tested locker holds to another owner.
    pub fn take_over(&self, key: &LockKey) -> OwnerToken {
        self.delete(key);
        self.rival_takes(key)
    }

    fn begin(&self, op: Op, key: &LockKey, token: &OwnerToken, number: Option<u32>) -> Act {
        let mut shared = self.shared.lock();
        if key.as_bytes().starts_with(b"probe:") {
            // During an outage, the background work probes the store. Probes are not part of the script.
            return shared.always.get(&op).copied().unwrap_or(Act::Do);
        }
        if shared.dead.is_some_and(|prefix| key.as_bytes().starts_with(prefix.as_bytes())) {
            return Act::Hang;
        }
        let (token, by_keeper) = (token.clone(), self.by_keeper);
        shared.calls.push(Call { op, token, number, at: Instant::now(), by_keeper });
        let next = shared.next.get_mut(&op).and_then(VecDeque::pop_front);
        next.or_else(|| shared.always.get(&op).copied()).unwrap_or(Act::Do)
    }

    async fn play<T>(
        &self,
        act: Act,
        limit: Duration,
        mut command: impl FnMut() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        match act {
            Act::Do => command(),
            Act::Slow(pause) => {
                sleep(pause).await;
                command()
            }
            Act::LateReply(pause) => {
                let answer = command();
                sleep(pause).await;
                answer
            }
            Act::Distant(one_way) => {
                sleep(one_way).await;
                let answer = command();
                sleep(one_way).await;
                answer
            }
            Act::Fail(kind) => Err(StoreError::new(kind, "scripted error")),
            Act::LoseReply => {
                let _lost = command();
                sleep(limit).await;
                Err(StoreError::new(StoreErrorKind::Timeout, "scripted error"))
            }
            Act::Hang => {
                sleep(limit).await;
                Err(StoreError::new(StoreErrorKind::Timeout, "scripted error"))
            }
            Act::Panic(pause) => {
                sleep(pause).await;
                panic!("scripted panic")
            }
            Act::Refuse(_) => panic!("only an acquisition can be refused"),
            Act::HoldBack => panic!("only an acquisition can be held back"),
            Act::Pend(polls) => {
                pending(polls).await;
                command()
            }
            Act::PendReply(polls) => {
                let answer = command();
                pending(polls).await;
                answer
            }
        }
    }
}

/// Ready after this number of polls.
async fn pending(mut polls: usize) {
    poll_fn(|cx| {
        if polls == 0 {
            return Poll::Ready(());
        }
        polls -= 1;
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl LockStore for ScriptedStore {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        let act = self.begin(Op::Acquire, attempt.key, attempt.token, Some(attempt.number));
        if let Act::Refuse(remaining) = act {
            return Ok(Acquire::Held(Holder::new(OwnerToken::random(), Some(remaining))));
        }
        if let Act::HoldBack = act {
            return Err(self.hold_back(attempt));
        }
        let command = || {
            let answer = ready(self.memory.acquire(attempt));
            if let Ok(Acquire::Acquired) = answer {
                self.shared.lock().holders.insert(attempt.key.clone(), attempt.token.clone());
            }
            answer
        };
        let answer = self.play(act, attempt.timeout, command).await;
        if answer.is_ok() {
            self.shared.lock().answered = Some(Instant::now());
        }
        answer
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        let act = self.begin(Op::Acquire, attempt.key, attempt.token, Some(attempt.number));
        if let Act::HoldBack = act {
            return Err(self.hold_back(attempt));
        }
        self.play(act, attempt.timeout, || {
            let answer = ready(self.memory.acquire_place(attempt));
            if let Ok(AcquirePlace::Acquired(place)) = &answer {
                self.shared.lock().holders.insert(place.clone(), attempt.token.clone());
            }
            answer
        })
        .await
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        let act = self.begin(Op::Renew, owned.key, owned.token, None);
        self.play(act, owned.timeout, || ready(self.memory.renew(owned, ttl))).await
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        let act = self.begin(Op::Release, owned.key, owned.token, None);
        self.play(act, owned.timeout, || {
            let answer = ready(self.memory.release(owned));
            if let Ok(Release::Released) = answer {
                self.changed(owned.key);
            }
            answer
        })
        .await
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        let act = self.begin(Op::HandOver, owned.key, owned.token, None);
        self.play(act, owned.timeout, || {
            let answer = ready(self.memory.hand_over(owned, next, ttl));
            if let Ok(Release::Released) = answer {
                self.shared.lock().holders.insert(owned.key.clone(), next.clone());
            }
            answer
        })
        .await
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        let act = self.begin(Op::Fence, owned.key, owned.token, None);
        self.play(act, owned.timeout, || ready(self.memory.fence(owned))).await
    }

    async fn open_watch(&self, changes: ChangeSink) -> OpenedWatch {
        let watch = &mut self.shared.lock().watch;
        if !watch.supported {
            return Ok(None);
        }
        if watch.refused {
            return Err(StoreError::new(StoreErrorKind::Connect, "scripted error"));
        }
        watch.opened.push(Opened { sink: Some(changes), looked_at: HashSet::new() });
        Ok(Some(Arc::new(Self { watch: watch.opened.len() - 1, ..self.clone() })))
    }

    async fn clean_up(&self, owned: Owned<'_>, unanswered: &Unanswered) -> Result<Release, StoreError> {
        let act = self.begin(Op::CleanUp, owned.key, owned.token, None);
        if unanswered.connections().iter().any(|connection| connection.is::<ClosedConnection>()) {
            return Err(StoreError::new(StoreErrorKind::Connect, "the connection of an attempt is closed"));
        }
        self.play(act, owned.timeout, || {
            let answer = ready(self.memory.clean_up(owned, unanswered));
            if let Ok(Release::Released) = answer {
                self.changed(owned.key);
            }
            answer
        })
        .await
    }

    async fn holder(&self, key: &LockKey, timeout: Duration) -> Result<Option<Holder>, StoreError> {
        let no_token = OwnerToken::stored("no_token").unwrap();
        let act = self.begin(Op::Holder, key, &no_token, None);
        self.play(act, timeout, || ready(self.memory.holder(key, timeout))).await
    }

    async fn check(&self, _: Check<'_>) -> Result<(), StoreError> {
        Ok(())
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        None
    }

    fn isolated(&self) -> Self {
        Self { by_keeper: true, ..self.clone() }
    }
}

impl KeyWatch for ScriptedStore {
    fn look<'a>(&'a self, owned: Owned<'a>) -> Looking<'a> {
        Box::pin(async move {
            let times_out_after = self.shared.lock().watch.times_out_after;
            if let Some(time) = times_out_after {
                sleep(time).await;
                return Err(StoreError::new(StoreErrorKind::Timeout, "scripted error"));
            }
            let one_way = self.shared.lock().watch.one_way;
            if one_way.is_zero() {
                return self.look_now(owned);
            }
            sleep(one_way).await;
            let answer = self.look_now(owned);
            sleep(one_way).await;
            answer
        })
    }
}

impl ScriptedStore {
    fn look_now(&self, owned: Owned<'_>) -> Result<Ownership, StoreError> {
        let mut shared = self.shared.lock();
        if shared.watch.refused {
            return Err(StoreError::new(StoreErrorKind::Connect, "scripted error"));
        }
        shared.watch.opened[self.watch].looked_at.insert(owned.key.clone());
        shared.watch.looks += 1;
        let panics = shared.watch.panics;
        drop(shared);
        assert!(!panics, "scripted panic");
        // Only the holder gets a fencing token.
        if let Ok(Fence::Minted(_)) = ready(self.memory.fence(owned)) {
            return Ok(Ownership::Ours);
        }
        let (probe, unanswered) = (OwnerToken::random(), Unanswered::new());
        let attempt = Attempt::new(owned.key, &probe, LIMIT, LIMIT, &unanswered);
        match ready(self.memory.acquire(attempt))? {
            Acquire::Acquired => {
                ready(self.memory.release(Owned::new(owned.key, &probe, LIMIT)))?;
                Ok(Ownership::Free)
            }
            _ => Ok(Ownership::Other),
        }
    }
}
