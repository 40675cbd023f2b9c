//! Redis closes its connections, and logins then fail for a while. The providers are imitated: a
//! front answers `AUTH` with the texts from their documentation.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::front::{Verdict, front};
use test_support::guards::Guards;
use test_support::lockers::{builder_on, redis_locker, tolerant_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use test_support::service::{Answer, post, proceeding, send};
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::{StoreError, StoreErrorKind};
use tower_redis_lock::{
    AcquireError, KeeperMode, LockError, LockSettings, LockSettingsBuilder, Locker, RedisStore,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Callback,
    Reply(&'static str),
}

const GOOGLE: Fault =
    Fault::Reply("ERR (ERR_IAM_EXHAUSTED) Memorystore IAM authentication backend quota exceeded.");
const AWS: Fault = Fault::Reply("ERR IAM Authentication service is not available.");
const FAULTS: [Fault; 3] = [Fault::Callback, GOOGLE, AWS];
const SHORT: Duration = ms(300);
/// Longer than any test.
const LASTING: Duration = secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    OneServer,
    PasswordInUrl,
    Sentinel,
    Cluster,
}

/// The provider's login service.
#[derive(Default)]
struct Provider {
    fault_until: Mutex<Option<(Fault, Instant)>>,
}

impl Provider {
    fn fault(&self) -> Option<Fault> {
        self.fault_until.lock().filter(|(_, until)| Instant::now() < *until).map(|(fault, _)| fault)
    }

    fn fail(&self, fault: Fault, duration: Duration) {
        *self.fault_until.lock() = Some((fault, Instant::now() + duration));
    }

    /// The port of a front that checks the logins to `server`.
    fn guard(self: &Arc<Self>, server: &RedisServer) -> u16 {
        let provider = Arc::clone(self);
        let url = front(server, move |words, _| match (words[0], provider.fault()) {
            ("AUTH", Some(Fault::Reply(error))) => Verdict::Refuse(error.to_owned()),
            _ => Verdict::Pass,
        });
        url.trim_end_matches('/').rsplit(':').next().unwrap().parse().unwrap()
    }
}

struct Setup {
    servers: Vec<RedisServer>,
    locker: Locker,
    provider: Arc<Provider>,
    _sentinel: Option<Sentinel>,
}

impl Setup {
    async fn before_first_login(kind: Kind, settings: LockSettingsBuilder) -> Self {
        let servers = match kind {
            Kind::Cluster => Cluster::without_replicas().await.nodes,
            _ => vec![RedisServer::start().await],
        };
        let sentinel = match kind {
            Kind::Sentinel => Some(Sentinel::start(servers[0].addr(), &[]).await),
            _ => None,
        };
        let provider = Arc::<Provider>::default();
        let ports: HashMap<_, _> =
            servers.iter().map(|server| (server.addr().port(), provider.guard(server))).collect();
        let port = ports[&servers[0].addr().port()];
        let url = match (kind, &sentinel) {
            (_, Some(sentinel)) => format!("redis+sentinel://{}/m", sentinel.addr()),
            (Kind::Cluster, _) => format!("redis-cluster://127.0.0.1:{port}/"),
            (Kind::PasswordInUrl, _) => format!("redis://default:777777@127.0.0.1:{port}/"),
            _ => format!("redis://127.0.0.1:{port}/"),
        };
        let mut store =
            RedisStore::builder(&url).map_address(move |host, port| (host.to_owned(), ports[&port]));
        if kind != Kind::PasswordInUrl {
            let provider = Arc::clone(&provider);
            store = store.credentials(move || {
                std::future::ready(match provider.fault() {
                    Some(Fault::Callback) => Err("the token service is unavailable".into()),
                    _ => Ok(("default".to_owned(), "777777".to_owned())),
                })
            });
        }
        // On the test's thread, so that `Recorded` sees the gauge.
        let locker = builder_on(store.build().unwrap(), "p:", settings).keeper(KeeperMode::Task);
        Self { servers, locker: locker.build().unwrap(), provider, _sentinel: sentinel }
    }

    async fn start(kind: Kind, settings: LockSettingsBuilder) -> Self {
        let setup = Self::before_first_login(kind, settings).await;
        setup.until_locked().await;
        setup
    }

    /// Sends a request with `Proceed`. In a cluster, the hash tag selects the first node.
    async fn ship(&self, order: &str) -> Answer {
        send(&proceeding(self.locker.clone(), Duration::ZERO), post(&format!("/{{b}}{order}"))).await
    }

    async fn until_locked(&self) {
        let is_locked = async || self.ship(&fastrand::u64(..).to_string()).await.text == "locked";
        eventually("a lock", secs(60), is_locked).await;
    }

    /// Closes all connections. Logins fail from before that until `duration` after it.
    async fn disconnect(&self, fault: Fault, duration: Duration) {
        self.provider.fail(fault, LASTING);
        for server in &self.servers {
            let _killed: u32 = server.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
        }
        self.provider.fail(fault, duration);
    }

    /// Fails if the call waits, because `max_wait` is a minute.
    async fn refusal(&self) -> StoreError {
        let result = within("the refusal", secs(20), self.locker.acquire_unsupervised(&key("k"))).await;
        let Err(AcquireError::Store(error)) = result else { panic!("{result:?}") };
        error
    }

    async fn check_is_refused_at_once(&self) {
        let error = self.refusal().await;
        assert_eq!((error.kind(), error.is_outage()), (StoreErrorKind::Auth, true), "{error}");
    }
}

fn waiting(max_wait: Duration) -> LockSettingsBuilder {
    ttl_and_wait(secs(300), max_wait)
}

/// Runs `check` once for each fault, each time on an instance that has logged in.
async fn for_each_fault(max_wait: Duration, check: impl AsyncFn(Setup, Fault)) {
    let run = async |fault| check(Setup::start(Kind::OneServer, waiting(max_wait)).await, fault).await;
    join_all(FAULTS.map(run)).await;
}

#[tokio::test]
async fn short_login_failure_with_proceed_gives_409_if_another_instance_holds_the_key() {
    for_each_fault(secs(5), async |setup, fault| {
        setup.servers[0].rival_takes("p:/{b}held").await;
        setup.disconnect(fault, SHORT).await;
        let answer = setup.ship("held").await;
        assert_eq!(answer.status, 409, "{fault:?}: {answer:?}");
    })
    .await;
}

#[tokio::test]
async fn short_login_failure_delays_the_lock_of_a_free_key() {
    for_each_fault(secs(60), async |setup, fault| {
        setup.disconnect(fault, SHORT).await;
        let _guard = setup.locker.acquire_unsupervised(&key("k")).await.unwrap();
        assert!(setup.servers[0].get("p:k").await.is_some(), "{fault:?}");
    })
    .await;
}

#[tokio::test]
async fn short_login_failure_delays_the_locks_of_several_keys() {
    for_each_fault(secs(60), async |setup, fault| {
        setup.disconnect(fault, SHORT).await;
        let _guards = setup.locker.keep_all(&[key("a"), key("b"), key("c")]).await.unwrap();
        assert_eq!(setup.servers[0].keys("p:[abc]").await.len(), 3, "{fault:?}");
    })
    .await;
}

#[tokio::test]
async fn run_once_retries_a_short_login_failure() {
    for_each_fault(secs(60), async |setup, fault| {
        setup.disconnect(fault, SHORT).await;
        let result = setup.locker.run_once(&key("k"), secs(60), |_held| async { Ok::<_, ()>(()) }).await;
        assert_eq!(result.unwrap(), Ok(true), "{fault:?}");
    })
    .await;
}

#[tokio::test]
async fn fencing_token_retries_a_short_login_failure() {
    for_each_fault(secs(60), async |setup, fault| {
        let earlier =
            tolerant_locker(&setup.servers[0].url(), "p:").acquire_unsupervised(&key("k")).await.unwrap();
        let lower = earlier.held().fencing_token().await.unwrap();
        earlier.release().await.unwrap();
        let guard = setup.locker.acquire_unsupervised(&key("k")).await.unwrap();
        setup.disconnect(fault, SHORT).await;
        assert!(guard.held().fencing_token().await.unwrap() > lower, "{fault:?}");
    })
    .await;
}

/// A request arrives every 20 ms, so the later ones meet the result of the health probe. Each kind has
/// a test of its own, because a locker whose server is gone would lower the gauge.
async fn check_short_failure_harms_no_request(kind: Kind) {
    let recorded = Recorded::start();
    let setup = Setup::start(kind, LockSettings::builder()).await;
    for (round, fault) in FAULTS.into_iter().enumerate() {
        setup.disconnect(fault, SHORT).await;
        let request = async |number: u32| {
            sleep(ms(20) * number).await;
            let (held, free) = (format!("{round}-held-{number}"), format!("{round}-free-{number}"));
            setup.servers[0].rival_takes(&format!("p:/{{b}}{held}")).await;
            let (held, free) = tokio::join!(setup.ship(&held), setup.ship(&free));
            assert_eq!((held.status.as_u16(), &*free.text), (409, "locked"), "{fault:?}");
        };
        let watch_gauge = async {
            for _ in 0..10 {
                sleep(ms(100)).await;
                assert_eq!(recorded.sum("tower_lock_store_up", &[]), 1.0, "{fault:?}");
            }
        };
        tokio::join!(join_all((0..25).map(request)), watch_gauge);
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn short_login_failure_harms_no_request_on_one_server() {
    check_short_failure_harms_no_request(Kind::OneServer).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn short_login_failure_harms_no_request_with_sentinel() {
    check_short_failure_harms_no_request(Kind::Sentinel).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn short_login_failure_harms_no_request_in_a_cluster() {
    check_short_failure_harms_no_request(Kind::Cluster).await;
}

#[tokio::test]
async fn lasting_login_failure_becomes_an_outage_in_which_no_request_waits() {
    let recorded = Recorded::start();
    let setup = Setup::start(Kind::OneServer, waiting(secs(60))).await;
    let gauge_is = async |up| recorded.sum("tower_lock_store_up", &[]) == up;
    for fault in FAULTS {
        setup.disconnect(fault, LASTING).await;
        let first = async {
            let _left_waiting = setup.ship("first").await;
            std::future::pending().await
        };
        let later = async {
            eventually("the gauge to fall", secs(20), async || gauge_is(0.0).await).await;
            // A refusal repeats the last probe's error, which is a timeout if the machine stalled just then.
            let names_the_login = async || {
                let error = setup.refusal().await;
                assert!(error.is_outage(), "{error}");
                error.kind() == StoreErrorKind::Auth
            };
            eventually("a refusal that names the login", secs(20), names_the_login).await;
            assert_eq!(within("the answer", secs(20), setup.ship("later")).await.text, "unlocked");
        };
        tokio::select! { () = first => {}, () = later => {} }
        setup.provider.fail(fault, Duration::ZERO);
        setup.until_locked().await;
        eventually("the gauge to rise", secs(20), async || gauge_is(1.0).await).await;
    }
}

#[tokio::test]
async fn lasting_login_failure_becomes_an_outage_with_sentinel_and_in_a_cluster() {
    for kind in [Kind::Sentinel, Kind::Cluster] {
        let setup = Setup::start(kind, LockSettings::builder()).await;
        setup.disconnect(AWS, LASTING).await;
        eventually("the outage", secs(20), async || setup.ship("1").await.text == "unlocked").await;
        setup.provider.fail(AWS, Duration::ZERO);
        setup.until_locked().await;
    }
}

#[tokio::test]
async fn store_that_has_never_logged_in_fails_at_once() {
    for fault in FAULTS {
        let setup = Setup::before_first_login(Kind::OneServer, waiting(secs(60))).await;
        setup.provider.fail(fault, LASTING);
        setup.check_is_refused_at_once().await;
    }
}

#[tokio::test]
async fn store_with_a_password_in_its_url_fails_at_once() {
    let setup = Setup::start(Kind::PasswordInUrl, waiting(secs(60))).await;
    setup.disconnect(AWS, LASTING).await;
    setup.check_is_refused_at_once().await;
}

/// A call that waited for the removal of the first call's token would take three `command_timeout`s.
#[tokio::test]
async fn key_whose_attempt_lost_its_connection_fails_at_once_while_logins_are_refused() {
    for key in [key("k"), key("k").at_most(2.try_into().unwrap())] {
        let (redis, provider) = (RedisServer::start().await, Arc::<Provider>::default());
        let (logins, has_closed) = (Arc::clone(&provider), AtomicBool::new(false));
        let url = front(&redis, move |words, _| match (words[0], logins.fault()) {
            ("AUTH", Some(Fault::Reply(error))) => Verdict::Refuse(error.to_owned()),
            _ if words.contains(&"p:k") && !has_closed.swap(true, Ordering::Relaxed) => {
                logins.fail(AWS, LASTING);
                Verdict::Close
            }
            _ => Verdict::Pass,
        });
        let settings = waiting(secs(60)).command_timeout(secs(20));
        let locker = redis_locker(&url.replace("://", "://default:777777@"), "p:", settings);
        for _ in 0..4 {
            let result = within("the refusal", secs(20), locker.with_lock(&key, async |_| ())).await;
            let Err(LockError::Acquire(AcquireError::Store(error))) = result else { panic!("{result:?}") };
            assert_eq!(error.kind(), StoreErrorKind::Auth, "{error}");
            // During an outage, only one call in 200 ms tries the store.
            sleep(ms(250)).await;
        }
        provider.fail(AWS, Duration::ZERO);
        eventually("a lock", secs(60), async || locker.with_lock(&key, async |_| ()).await.is_ok()).await;
    }
}

#[tokio::test]
async fn startup_check_counts_as_a_login() {
    let setup = Setup::before_first_login(Kind::OneServer, waiting(secs(60))).await;
    setup.locker.check().await.unwrap();
    setup.disconnect(GOOGLE, SHORT).await;
    assert_eq!(setup.ship("1").await.text, "locked");
}
