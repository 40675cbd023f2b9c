//! Asks the sentinels of a group of servers which server is the master.
//!
//! After a planned fail-over, the old master grants locks for up to 11 s more, until the sentinels have demoted it. So they are
//! asked four times a second while the store is used.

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

use super::ended::Ended;
use crate::clock::{Clock, Moment};
use crate::log;
use crate::store::redis::connection::connector::Connector;
use crate::store::redis::connection::link::Reply;
use crate::store::redis::connection::stage::Stage;
use crate::store::redis::connection::task::{detach, spawn};
use crate::store::redis::node::{Node, Reconnects};
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::protocol::topology::{self, Address};
use crate::store::{Owned, OwnerToken, StoreError, StoreErrorKind};

/// The sentinels are asked so often, in the background. New work waits twice as long after a switch.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// An answer that is older is not used before the sentinels were asked again. The task that asks has
/// ended then, or its runtime is blocked.
const OLDEST: Duration = Duration::from_millis(500);
/// For how long after the last command they are asked. That is longer than their default `down-after`,
/// so a process that has become idle still repeats its releases on the new master.
const FOLLOW_FOR: Duration = Duration::from_secs(60);
/// Time limit of asking a sentinel that is nearby. A dead one then leaves a command half of its time.
const ASK: Duration = Duration::from_millis(250);
/// A sentinel that names another master for longer is logged. During a fail-over, they learn of the new one at different times.
const DISAGREEMENT: Duration = Duration::from_secs(3);

pub(crate) struct Sentinels {
    /// The name of the group of servers.
    group: String,
    sentinels: Vec<Sentinel>,
    pub(super) servers: Connector,
    master: Mutex<Option<Master>>,
    /// Of the masters.
    pub(crate) reconnects: Reconnects,
    /// The same for all connections of the store, so that they change to a new master at the same time.
    choice: Arc<Mutex<Option<Choice>>>,
    ended: Arc<Ended>,
    following: Mutex<Following>,
    clock: Clock,
}

/// The task that asks the sentinels while this part of the store is used.
#[derive(Default)]
struct Following {
    until: Moment,
    task: Option<AbortOnDropHandle<()>>,
}

struct Sentinel {
    server: Arc<Node>,
    opinion: Arc<Mutex<Opinion>>,
}

/// Whether a sentinel names the master in use.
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

/// The address that was chosen last.
struct Choice {
    address: Address,
    /// When the sentinels were asked last.
    asked: Moment,
    /// A command was refused there, or not answered.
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

    /// The same group over connections of its own.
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

    pub(crate) fn ended(&self, owned: Owned<'_>, kept: Option<(&OwnerToken, Duration)>) {
        self.ended.add(self.clock.now(), owned, kept);
    }

    /// As [`Node::run`], on the master. A server that refuses writes may have been replaced, so the
    /// sentinels are asked at once.
    pub(super) async fn run(
        self: &Arc<Self>,
        limit: Duration,
        request: &Request<'_>,
    ) -> Result<Reply, StoreError> {
        use StoreErrorKind::{Connect, Loading, NoReplicas, ReadOnly, Timeout};
        let end = self.clock.now() + limit;
        let left = || end.since(self.clock.now());
        let is_current = self.is_current();
        let (server, confirms) = match self.chosen() {
            Some(server) if is_current => (server, false),
            // There is no time to ask first. If they name another master, the command is repeated there.
            Some(server) if self.distance() + server.round_trip() > limit / 4 => (server, true),
            Some(server) => (self.ask(limit / 2).await.unwrap_or(server), false),
            // With more time, because the connections are new.
            None => (
                self.ask_within(ASK.max(limit / 2), Duration::MAX).await.map_err(StoreError::never_sent)?,
                false,
            ),
        };
        let result = match confirms {
            true => Box::pin(join(server.run(left(), request), self.ask(left()))).await.0,
            false => server.run(left(), request).await,
        };
        let was_sent = match &result {
            // The old master may execute commands after its successor has taken over.
            Ok(_) => true,
            Err(error) if matches!(error.kind(), ReadOnly | Loading | NoReplicas | Connect | Timeout) => {
                self.failed(&server);
                if error.kind() == Timeout || timeout(left(), self.ask_in_background()).await.is_err() {
                    return result;
                }
                error.is_unresolved()
            }
            Err(_) => return result,
        };
        match self.chosen().filter(|master| !Arc::ptr_eq(master, &server)) {
            Some(successor) => Reply::after(was_sent, successor.run(left(), request).await),
            None => result,
        }
    }

    /// Whether the last answer is younger than [`OLDEST`]. Keeps it so from now on.
    fn is_current(self: &Arc<Self>) -> bool {
        let now = self.clock.now();
        let mut following = self.following.lock();
        following.until = now + FOLLOW_FOR;
        if following.task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            following.task = Some(spawn(follow(Arc::downgrade(self))));
        }
        drop(following);
        self.choice.lock().as_ref().is_some_and(|choice| now.since(choice.asked) < OLDEST)
    }

    /// See [`Node::keep_open`]. This counts as a use.
    pub(super) fn keep_open(self: &Arc<Self>) {
        self.is_current();
        self.chosen().iter().for_each(Node::keep_open);
    }

    /// Asks if that is due, and returns the time until it is due again.
    fn ask_if_due(self: &Arc<Self>) -> Duration {
        let now = self.clock.now();
        let Some(choice) = &mut *self.choice.lock() else { return ASK_EVERY };
        if now.since(choice.asked) >= ASK_EVERY {
            // Only this part of the store asks, not the others. After a pause of the process, the answer
            // stays too old until the new one has arrived.
            if now.since(choice.asked) < OLDEST {
                choice.asked = now;
            }
            self.ask_in_background();
            return ASK_EVERY;
        }
        (choice.asked + ASK_EVERY).since(now)
    }

    /// The round trip to the most distant sentinel.
    fn distance(&self) -> Duration {
        self.sentinels.iter().map(|sentinel| sentinel.server.round_trip()).max().unwrap_or_default()
    }

    /// Notes that `server` has refused a command, or has not answered.
    fn failed(&self, server: &Node) {
        if let Some(choice) = &mut *self.choice.lock() {
            choice.has_failed |= server.connector().address() == Some(&choice.address);
        }
    }

    fn ask_in_background(self: &Arc<Self>) -> JoinHandle<()> {
        let sentinels = Arc::clone(self);
        detach(async move { drop(sentinels.ask(Duration::MAX).await) })
    }

    pub(super) async fn ask(&self, at_most: Duration) -> Result<Arc<Node>, StoreError> {
        self.ask_within(ASK, at_most).await
    }

    /// Asks all sentinels at once, and takes the answer that most of them give.
    async fn ask_within(&self, nearby: Duration, at_most: Duration) -> Result<Arc<Node>, StoreError> {
        // After `FAILOVER` on the master, the sentinels name a replica for about 20 s.
        let in_use = self.choice.lock().as_ref().map(|choice| self.servers.to(&choice.address));
        drop(in_use.map(|master| detach(master.confirm_role())));
        let answers = self.sentinels.iter().map(|sentinel| async move {
            (sentinel, self.ask_one(&sentinel.server, sentinel.server.patience(nearby).min(at_most)).await)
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
                // An answer says more than none.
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
        let error = failure.unwrap_or_else(|| StoreError::new(StoreErrorKind::Connect, "there are none"));
        let advice = "sentinels have their own password: append ?sentinel_password=… to the URL, with + as %2B and & as %26";
        let advice = (error.kind() == StoreErrorKind::Auth).then_some(advice);
        Err(error.in_step("asking the sentinels").with_advice(advice))
    }

    /// Without a majority, the master in use stays until a command fails there, because the sentinels that answer may be
    /// outdated. If none is in use, all processes choose the same.
    fn choose(&self, votes: &[(Address, Vec<&Sentinel>)], majority: usize) -> Option<Address> {
        let mut choice = self.choice.lock();
        let is_used = |address: &Address| choice.as_ref().is_some_and(|choice| choice.address == *address);
        let (named, voters) = votes
            .iter()
            .min_by_key(|(address, voters)| (Reverse(voters.len()), is_used(address), address))?;
        let kept = choice.as_ref().filter(|choice| voters.len() < majority && !choice.has_failed);
        let address = kept.map_or(named, |choice| &choice.address).clone();
        let is_new = !is_used(&address);
        // Before the choice changes, so that no command reaches the new master unnoticed.
        if is_new && choice.is_some() {
            self.servers.to(&address).server().promoted();
        }
        *choice = Some(Choice { address: address.clone(), asked: self.clock.now(), has_failed: false });
        drop(choice);
        if is_new {
            let ((host, port), group) = (address.clone(), self.group.clone());
            log::write(move || tracing::info!(host, port, group, "lock store uses this master"));
        }
        Some(address)
    }

    async fn ask_one(&self, sentinel: &Arc<Node>, limit: Duration) -> Result<Address, StoreError> {
        let question = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", &self.group];
        let reply = sentinel.run(limit, &Request::new(Command::Questions(&[&question]))).await;
        let reply = reply.map_err(|error| error.in_step("asking a sentinel for the master"))?;
        match &reply.value {
            Value::Nil => {
                let known = groups(sentinel, limit).await.map(|known| format!(", but {known:?}"));
                // Without the name, which may be a misplaced password.
                let message = format!(
                    "they know no group of servers with the master name in the URL{}",
                    known.unwrap_or_default()
                );
                Err(StoreError::new(StoreErrorKind::Server, message))
            }
            value => topology::master(value).ok_or_else(|| reply.unexpected("an address")),
        }
    }

    /// The master that was chosen last, over connections of this instance.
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
            former.server.note_successor();
            let ended = Arc::clone(&self.ended);
            let clock = self.clock.clone();
            let server = Arc::clone(&server);
            detach(async move { ended.repeat_on(server, &clock).await });
        }
        *master = Some(Master { address, server: Arc::clone(&server) });
        Some(server)
    }
}

async fn follow(sentinels: Weak<Sentinels>) {
    let mut pause = ASK_EVERY;
    loop {
        sleep(pause).await;
        let is_used = |sentinels: &Arc<Sentinels>| sentinels.clock.now() < sentinels.following.lock().until;
        let Some(sentinels) = sentinels.upgrade().filter(is_used) else { return };
        pause = sentinels.ask_if_due();
    }
}

/// The names of the groups that a sentinel knows, if it permits the question.
async fn groups(sentinel: &Arc<Node>, limit: Duration) -> Option<Vec<String>> {
    let question = Request::new(Command::Questions(&[&["SENTINEL", "MASTERS"]]));
    let reply = sentinel.run(limit, &question).await.ok()?;
    let groups: Vec<HashMap<String, String>> = from_redis_value(reply.value).ok()?;
    Some(groups.into_iter().filter_map(|mut group| group.remove("name")).collect())
}

impl Sentinel {
    /// It has named the master in use, or another one.
    fn has_named(&self, the_one_in_use: bool, now: Moment) {
        let mut opinion = self.opinion.lock();
        match *opinion {
            _ if the_one_in_use => *opinion = Opinion::Agrees,
            Opinion::Agrees => *opinion = Opinion::DisagreesSince(now),
            Opinion::DisagreesSince(since) if now.since(since) > DISAGREEMENT => {
                *opinion = Opinion::Logged;
                drop(opinion);
                let sentinel = self.server.connector().name(Stage::Greeting);
                log::write(move || {
                    tracing::warn!(sentinel, "sentinel names another master than the one in use")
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
