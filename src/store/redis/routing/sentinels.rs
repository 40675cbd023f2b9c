//! Discovers the current master through Redis Sentinel.
//!
//! After a planned failover, the old master keeps granting locks for up to 11 s, until the
//! sentinels demote it. Commands return no errors during that time, so an active store polls the
//! sentinels four times a second to detect the switch.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use redis::{Value, from_redis_value};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::budget::Budget;
use super::ended::Ended;
use crate::clock::{Clock, Moment};
use crate::log;
use crate::store::redis::connection::link::Reply;
use crate::store::redis::connection::open::connector::Connector;
use crate::store::redis::connection::open::stage::Stage;
use crate::store::redis::connection::transport::task::{spawn, spawn_to_end};
use crate::store::redis::node::{Node, Reconnects};
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::protocol::topology::{self, Address};
use crate::store::{Owned, OwnerToken, Step, StoreError, StoreErrorKind};

/// How often the background task polls the sentinels for the master's address. After a failover,
/// work under newly acquired locks is delayed by two such intervals (`START_DELAY`). This gives
/// other processes time to find the new master and stop any work whose lock was lost.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// The maximum age of the cached master address, after which a command queries the sentinels
/// itself. The address only gets this old if the polling task has ended or its runtime is blocked.
const MAX_ADDRESS_AGE: Duration = Duration::from_millis(500);
/// How long the store keeps polling the sentinels after its last command. If the master crashes
/// just after a release, the store has to repeat that release on the new master. Polling must
/// therefore outlast the time that Sentinel needs to detect a crash (its default `down-after`).
const FOLLOW_FOR: Duration = Duration::from_mins(1);
/// The base timeout for a sentinel query. This is half the default command timeout, so that a
/// command still has time to reach the master after waiting for a dead sentinel.
const QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a sentinel may disagree with the store about the master before a warning is logged.
/// Brief disagreement is normal, because sentinels learn of a failover at different times.
const LOG_DISAGREEMENT_AFTER: Duration = Duration::from_secs(3);

pub(crate) struct Sentinels {
    /// The master name from the URL, under which the sentinels know the master and its replicas.
    group: String,
    sentinels: Vec<Sentinel>,
    pub(super) servers: Connector,
    master: Mutex<Option<Master>>,
    /// Counts replaced connections to the master, and changes of the master, for the metrics.
    /// Connections to the sentinels are not counted.
    pub(crate) reconnects: Reconnects,
    /// The current master. The store's routers for requests, renewals and watching keys share this
    /// value, so that they all switch to a new master at the same time.
    choice: Arc<Mutex<Option<Choice>>>,
    ended: Arc<Ended>,
    following: Mutex<Following>,
    clock: Clock,
}

/// The task that polls the sentinels for the master, and its deadline. Every command extends the
/// deadline, so the task stops only when the store is idle.
#[derive(Default)]
struct Following {
    until: Moment,
    task: Option<AbortOnDropHandle<()>>,
}

struct Sentinel {
    server: Arc<Node>,
    opinion: Arc<Mutex<Opinion>>,
}

/// Whether a sentinel agrees with the store about the master. It is tracked so that a lasting
/// disagreement is logged once.
#[derive(Default)]
enum Opinion {
    #[default]
    Agrees,
    DisagreesSince(Moment),
    Logged,
}

struct Master {
    address: Address,
    server: Arc<Node>,
}

/// The server that the store uses as the master, chosen from the replies of the sentinels.
struct Choice {
    address: Address,
    /// When the sentinels were last queried for the master, whether or not they answered.
    asked: Moment,
    /// Whether this master refused a command or did not answer one. If so, the store switches to
    /// another master even if only a minority of the sentinels reports that master.
    has_failed: bool,
}

impl Sentinels {
    pub(crate) fn new(group: String, sentinels: Vec<Connector>, servers: Connector) -> Arc<Self> {
        let sentinel =
            |connector| Sentinel { server: Node::new(connector, &Arc::default()), opinion: Arc::default() };
        Arc::new(Self {
            group,
            sentinels: sentinels.into_iter().map(sentinel).collect(),
            servers,
            master: Mutex::default(),
            reconnects: Reconnects::default(),
            choice: Arc::default(),
            ended: Arc::default(),
            following: Mutex::default(),
            clock: Clock::system(),
        })
    }

    /// A router for the same Sentinel group that opens its own connections, and shares the choice
    /// of the master with this one.
    pub(crate) fn isolated(&self, connector: impl Fn(&Connector) -> Connector) -> Arc<Self> {
        let own = |sentinel: &Sentinel| Sentinel {
            server: Node::new(sentinel.server.connector().clone(), &Arc::default()),
            opinion: Arc::clone(&sentinel.opinion),
        };
        Arc::new(Self {
            group: self.group.clone(),
            sentinels: self.sentinels.iter().map(own).collect(),
            servers: connector(&self.servers),
            master: Mutex::new(None),
            reconnects: Arc::default(),
            choice: Arc::clone(&self.choice),
            ended: Arc::clone(&self.ended),
            following: Mutex::default(),
            clock: self.clock.clone(),
        })
    }

    /// The addresses of the sentinels, as the URL lists them.
    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        self.sentinels.iter().map(|sentinel| sentinel.server.connector().name(Stage::Greeting))
    }

    /// The connector for the master that the store uses, if it has chosen one.
    pub(super) fn master(&self) -> Option<Connector> {
        self.choice.lock().as_ref().map(|choice| self.servers.to(&choice.address))
    }

    pub(crate) fn ended(&self, owned: Owned<'_>, kept: Option<(&OwnerToken, Duration)>) {
        self.ended.add(self.clock.now(), owned, kept);
    }

    /// Sends the request to the current master, with [`Node::run`]. If that server refuses writes
    /// or the connection fails, it may have been replaced: the sentinels are queried immediately,
    /// and the request is repeated if they report a new master. A timeout is returned without a
    /// retry.
    pub(super) async fn run(
        self: &Arc<Self>,
        limit: Duration,
        request: &Request<'_>,
    ) -> Result<Reply, StoreError> {
        use StoreErrorKind::{Connect, Loading, NoReplicas, ReadOnly, Timeout};
        let budget = Budget::start(limit);
        let is_current = self.keep_asking();
        let (server, confirms) = match self.chosen() {
            Some(server) if is_current => (server, false),
            // The cached master address may be stale, but latency is so high that querying the
            // sentinels first would use too much of `limit`. Send the command and query the
            // sentinels concurrently. If they report a different master, the code below resends the
            // command to that master.
            Some(server) if self.distance() + server.round_trip() > limit / 4 => (server, true),
            Some(server) => (self.ask(limit / 2).await.unwrap_or(server), false),
            // No master is known yet. Give the sentinels more time than usual, because the
            // connections to them have to be opened first.
            None => (
                self.ask_within(QUERY_TIMEOUT.max(limit / 2), Duration::MAX)
                    .await
                    .map_err(StoreError::never_sent)?,
                false,
            ),
        };
        let result = match confirms {
            true => Box::pin(join(server.run(limit, request), self.ask(limit))).await.0,
            false => server.run(budget.for_command(), request).await,
        };
        let was_sent = match &result {
            // Resend even a successful command if the master has changed in the meantime. The old
            // master keeps accepting writes for a while, but they never reach the new master.
            Ok(_) => true,
            Err(error) if error.is_behind_replies() => return result,
            Err(error) if matches!(error.kind(), ReadOnly | Loading | NoReplicas | Connect | Timeout) => {
                self.failed(&server);
                if error.kind() == Timeout || timeout(budget.left(), self.ask_in_background()).await.is_err()
                {
                    return result;
                }
                error.is_unresolved()
            }
            Err(_) => return result,
        };
        match self.chosen().filter(|master| !Arc::ptr_eq(master, &server)) {
            Some(successor) => Reply::after(was_sent, successor.run(budget.for_command(), request).await),
            None => result,
        }
    }

    /// Keeps the cached master address fresh, by starting the task that polls the sentinels or
    /// extending its lifetime. Returns `true` if the address is fresh now, meaning that the
    /// sentinels were queried within [`MAX_ADDRESS_AGE`].
    fn keep_asking(self: &Arc<Self>) -> bool {
        let now = self.clock.now();
        let mut following = self.following.lock();
        following.until = now + FOLLOW_FOR;
        if following.task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            following.task = Some(spawn(ask_while_used(Arc::downgrade(self))));
        }
        drop(following);
        self.choice.lock().as_ref().is_some_and(|choice| now.since(choice.asked) < MAX_ADDRESS_AGE)
    }

    /// Reopens the connection to the current master if it is closed, with [`Node::keep_open`]. Also
    /// starts the task that polls the sentinels for the master, or extends its lifetime, as each
    /// command does.
    pub(super) fn keep_open(self: &Arc<Self>) {
        self.keep_asking();
        if let Some(master) = self.chosen() {
            master.keep_open();
        }
    }

    /// Queries the sentinels in the background, unless they were queried within `ASK_EVERY`.
    /// Returns how long the caller should sleep before calling again.
    fn ask_if_due(self: &Arc<Self>) -> Duration {
        let now = self.clock.now();
        let Some(choice) = &mut *self.choice.lock() else { return ASK_EVERY };
        if now.since(choice.asked) >= ASK_EVERY {
            // Set `asked` now instead of when the reply arrives, so that the store's other routers
            // do not send the same query. However, a recent `asked` also makes commands trust the
            // cached master address. If that address is already stale (older than
            // `MAX_ADDRESS_AGE`, as after a process pause), leave `asked` unchanged until the query
            // ends.
            if now.since(choice.asked) < MAX_ADDRESS_AGE {
                choice.asked = now;
            }
            self.ask_in_background();
            return ASK_EVERY;
        }
        (choice.asked + ASK_EVERY).since(now)
    }

    /// Estimates the duration of a sentinel query as the longest round-trip time to any sentinel.
    fn distance(&self) -> Duration {
        self.sentinels.iter().map(|sentinel| sentinel.server.round_trip()).max().unwrap_or_default()
    }

    /// Records that `server` rejected a command or did not reply. If `server` is the current
    /// master, the store no longer requires a sentinel majority to switch to a different master.
    fn failed(&self, server: &Node) {
        if let Some(choice) = &mut *self.choice.lock() {
            choice.has_failed |= server.connector().address() == Some(&choice.address);
        }
    }

    fn ask_in_background(self: &Arc<Self>) -> JoinHandle<()> {
        let sentinels = Arc::clone(self);
        spawn_to_end(async move { drop(sentinels.ask(Duration::MAX).await) })
    }

    pub(super) async fn ask(&self, at_most: Duration) -> Result<Arc<Node>, StoreError> {
        self.ask_within(QUERY_TIMEOUT, at_most).await
    }

    /// Queries all sentinels concurrently for the master, and stops waiting as soon as a majority
    /// agrees. Returns the master that the store uses from now on.
    async fn ask_within(&self, nearby: Duration, at_most: Duration) -> Result<Arc<Node>, StoreError> {
        // Also query the current master's role directly. A `FAILOVER` command demotes the master to
        // a replica, but the sentinels keep reporting it as the master for about 20 s.
        if let Some(master) = self.master() {
            spawn_to_end(master.confirm_role());
        }
        let answers = self.sentinels.iter().map(|sentinel| async move {
            (
                sentinel,
                self.ask_one(&sentinel.server, sentinel.server.adjusted_timeout(nearby).min(at_most)).await,
            )
        });
        let mut answers: FuturesUnordered<_> = answers.collect();
        let mut votes: Vec<(Address, Vec<&Sentinel>)> = Vec::new();
        let mut failure = None;
        let majority = self.sentinels.len() / 2 + 1;
        while votes.iter().all(|(_, voters)| voters.len() < majority)
            && let Some((sentinel, answer)) = answers.next().await
        {
            match answer {
                Ok(address) => match votes.iter_mut().find(|(known, _)| *known == address) {
                    Some((_, voters)) => voters.push(sentinel),
                    None => votes.push((address, vec![sentinel])),
                },
                // If several sentinels fail, prefer any error other than a timeout, because it says
                // more about the cause.
                Err(error) if failure.is_none() || error.kind() != StoreErrorKind::Timeout => {
                    failure = Some(error)
                }
                Err(_) => {}
            }
        }
        let now = self.clock.now();
        if let Some(address) = self.choose(&votes, majority) {
            for (named, voters) in &votes {
                voters.iter().for_each(|sentinel| sentinel.has_named(*named == address, now));
            }
            if let Some(server) = self.chosen() {
                return Ok(server);
            }
        }
        if let Some(choice) = &mut *self.choice.lock() {
            choice.asked = now;
        }
        let error =
            failure.unwrap_or_else(|| StoreError::new(StoreErrorKind::Connect, "no sentinel is available"));
        let advice = "sentinels have their own password: append ?sentinel_password=… to the URL, and \
            encode + as %2B and & as %26";
        let advice = (error.kind() == StoreErrorKind::Auth).then_some(advice);
        Err(error.in_step("asking the sentinels").at(Step::FindingMaster).with_advice(advice))
    }

    /// Chooses the master from the sentinels' replies.
    ///
    /// A server reported by a majority always wins. Without a majority, the replies may be stale,
    /// so the store stays with a working master. If the store has no master yet, or a command has
    /// failed on it, the server with the most votes wins. In a tie, the current master loses, and
    /// the lowest address wins among the rest, so that all processes make the same choice.
    fn choose(&self, votes: &[(Address, Vec<&Sentinel>)], majority: usize) -> Option<Address> {
        let mut choice = self.choice.lock();
        let is_used = |address: &Address| choice.as_ref().is_some_and(|choice| choice.address == *address);
        let (named, voters) = votes
            .iter()
            .min_by_key(|(address, voters)| (Reverse(voters.len()), is_used(address), address))?;
        let kept = choice.as_ref().filter(|choice| voters.len() < majority && !choice.has_failed);
        let address = kept.map_or(named, |choice| &choice.address).clone();
        let is_new = !is_used(&address);
        // Record the failover before other tasks can see the new master. Otherwise a task could
        // acquire a lock there and start work immediately, while the holder of the same lock on the
        // old master is still running.
        if is_new && choice.is_some() {
            self.servers.to(&address).server().promoted();
        }
        *choice = Some(Choice { address: address.clone(), asked: self.clock.now(), has_failed: false });
        drop(choice);
        if is_new {
            let ((host, port), group) = (address.clone(), self.group.clone());
            log::write(move || {
                tracing::info!(
                    host,
                    port,
                    group,
                    "lock store uses this master, which Redis Sentinel reported"
                )
            });
        }
        Some(address)
    }

    async fn ask_one(&self, sentinel: &Arc<Node>, limit: Duration) -> Result<Address, StoreError> {
        let question = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", &self.group];
        let reply = sentinel.run(limit, &Request::new(Command::Queries(&[&question]))).await;
        let reply = reply.map_err(|error| error.in_step("asking a sentinel for the master"))?;
        match &reply.value {
            Value::Nil => {
                let known =
                    groups(sentinel, limit).await.map(|known| format!("; the known names are {known:?}"));
                // The message does not repeat the master name from the URL. In a malformed URL,
                // that name may be a part of the password.
                let message = format!(
                    "the sentinel does not know the master name in the URL{}",
                    known.unwrap_or_default()
                );
                Err(StoreError::new(StoreErrorKind::Server, message))
            }
            value => topology::master(value).ok_or_else(|| reply.unexpected("an address")),
        }
    }

    /// Returns the `Node` for the current master. After a failover, this creates a new `Node`, and
    /// resends recent releases to it in the background, in case they were not replicated.
    fn chosen(&self) -> Option<Arc<Node>> {
        let choice = self.choice.lock();
        let mut master = self.master.lock();
        let address = &choice.as_ref()?.address;
        if let Some(master) = master.as_ref().filter(|master| master.address == *address) {
            return Some(Arc::clone(&master.server));
        }
        let address = address.clone();
        drop(choice);
        let server = Node::new(self.servers.to(&address), &self.reconnects);
        if let Some(former) = &*master {
            former.server.count_master_change();
            let ended = Arc::clone(&self.ended);
            let clock = self.clock.clone();
            let server = Arc::clone(&server);
            spawn_to_end(async move { ended.repeat_on(server, &clock).await });
        }
        *master = Some(Master { address, server: Arc::clone(&server) });
        Some(server)
    }
}

async fn ask_while_used(sentinels: Weak<Sentinels>) {
    let mut pause = ASK_EVERY;
    loop {
        sleep(pause).await;
        let is_used = |sentinels: &Arc<Sentinels>| sentinels.clock.now() < sentinels.following.lock().until;
        let Some(sentinels) = sentinels.upgrade().filter(is_used) else { return };
        pause = sentinels.ask_if_due();
    }
}

/// Queries a sentinel for the master names that it knows, to list them in an error message. `None`
/// if the sentinel refuses the command or does not answer.
async fn groups(sentinel: &Arc<Node>, limit: Duration) -> Option<Vec<String>> {
    let question = Request::new(Command::Queries(&[&["SENTINEL", "MASTERS"]]));
    let reply = sentinel.run(limit, &question).await.ok()?;
    let groups: Vec<HashMap<String, String>> = from_redis_value(reply.value).ok()?;
    Some(groups.into_iter().filter_map(|mut group| group.remove("name")).collect())
}

impl Sentinel {
    /// Records whether this sentinel agrees with the store about the current master. Logs one
    /// warning if they disagree for longer than `LOG_DISAGREEMENT_AFTER`.
    fn has_named(&self, the_one_in_use: bool, now: Moment) {
        let mut opinion = self.opinion.lock();
        match *opinion {
            _ if the_one_in_use => *opinion = Opinion::Agrees,
            Opinion::Agrees => *opinion = Opinion::DisagreesSince(now),
            Opinion::DisagreesSince(since) if now.since(since) > LOG_DISAGREEMENT_AFTER => {
                *opinion = Opinion::Logged;
                drop(opinion);
                let sentinel = self.server.connector().name(Stage::Greeting);
                log::write(move || {
                    tracing::warn!(
                        sentinel,
                        "sentinel reports a different master than this process uses: check that all \
                         sentinels agree"
                    )
                });
            }
            _ => {}
        }
    }
}

impl fmt::Debug for Sentinels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sentinels").finish_non_exhaustive()
    }
}
