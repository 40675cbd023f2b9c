//! Setups in which every command works, but a lock can have two holders or cannot be listed.

use std::process::Command;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs};
use test_support::front::{Verdict, front};
use test_support::lockers::waiting_locker;
use test_support::process::Process;
use test_support::redis_server::{RedisServer, free_port};
use test_support::sentinels::Sentinel;
use test_support::twemproxy::Twemproxy;
use tower_redis_lock::RedisStore;

/// The address of a HAProxy that gives new connections to `servers` by turns, and its process.
async fn balancer(servers: &[std::net::SocketAddr]) -> (String, Process) {
    let servers: String =
        servers.iter().map(|server| format!(" server s{} {server}\n", server.port())).collect();
    haproxy(&format!("balance roundrobin\n{servers}")).await
}

/// The address of a HAProxy with these lines in its section, and its process.
pub(crate) async fn haproxy(lines: &str) -> (String, Process) {
    let address = format!("127.0.0.1:{}", free_port());
    let timeouts = " timeout connect 60s\n timeout client 60s\n timeout server 60s";
    let lines = format!("listen locks\n bind {address}\n mode tcp\n maxconn 100\n{timeouts}\n {lines}\n");
    let file = std::env::temp_dir().join(format!("tower-redis-lock-{}.cfg", uuid::Uuid::new_v4()));
    std::fs::write(&file, lines).unwrap();
    let mut command = Command::new("haproxy");
    command.env("PATH", std::env::var("PATH").unwrap() + ":/usr/sbin");
    let process = Process::start(command.args(["-n", "100", "-f"]).arg(&file), "apt-get install haproxy");
    eventually("HAProxy to listen", secs(30), async || {
        tokio::net::TcpStream::connect(&address).await.is_ok()
    })
    .await;
    std::fs::remove_file(file).unwrap();
    (address, process)
}

#[tokio::test]
async fn startup_check_warns_if_the_url_has_only_one_distinct_sentinel_address() {
    let (master, outdated) = tokio::join!(RedisServer::start(), RedisServer::start());
    let sentinels = join_all([&master, &master, &outdated].map(|of| Sentinel::start(of.addr(), &[]))).await;
    let (one, _haproxy) = balancer(&sentinels.iter().map(Sentinel::addr).collect::<Vec<_>>()).await;
    let each: Vec<_> = sentinels.iter().map(|sentinel| sentinel.addr().to_string()).collect();
    let repeated = [each[0].as_str(); 3].join(",");
    for (hosts, warnings) in [(one, 1), (repeated, 1), (each[..2].join(","), 0), (each.join(","), 0)] {
        let (url, logged) = (format!("redis+sentinel://{hosts}/m"), Logged::start());
        let locker = waiting_locker(&url, ms(0));
        for _ in 0..2 {
            locker.check().await.unwrap();
        }
        assert_eq!(logged.lines_with("list each sentinel").len(), warnings, "{url}: {}", logged.text());
        let report = RedisStore::new(&url).unwrap().diagnose("p:").await.to_string();
        assert_eq!(report.matches("a single sentinel").count(), warnings, "{url}: {report}");
    }
}

#[tokio::test]
async fn startup_check_fails_if_one_address_balances_across_two_masters() {
    let servers = [RedisServer::start().await, RedisServer::start().await];
    let (address, _haproxy) = balancer(&servers.each_ref().map(RedisServer::addr)).await;
    // The user has the documented permissions, without the optional watch.
    let user =
        "ACL SETUSER locks on >pw ~p:* ~fence:* -@all +set +get +del +pexpire +pttl +time +eval +evalsha";
    for server in &servers {
        let () = server.command(&user.split(' ').collect::<Vec<_>>()).await;
    }
    for url in [format!("redis://{address}"), format!("redis://locks:pw@{address}")] {
        let logged = Logged::start();
        let error = waiting_locker(&url, ms(0)).check().await.unwrap_err();
        assert!(error.allows_two_holders(), "{error}");
        let error = error.to_string();
        assert!(error.contains("several servers") && error.contains("one master only"), "{error}");
        assert_eq!(logged.lines_with("CLIENT TRACKING"), [""; 0]);
    }
    let report = RedisStore::new(&format!("redis://{address}")).unwrap().diagnose("p:").await.to_string();
    assert!(report.contains("cannot work") && report.contains("-> Check the load balancer"), "{report}");
    for server in &servers {
        assert_eq!(server.keys("p:*").await, []);
    }
}

#[tokio::test]
async fn startup_check_fails_if_a_proxy_sends_commands_to_random_servers() {
    let proxy = Twemproxy::start_with("  distribution: random\n").await;
    let locker = waiting_locker(&proxy.url, ms(0));
    // One check in some thousands sends all its attempts to the same server.
    let error = locker.check().await.and(locker.check().await).unwrap_err().to_string();
    assert!(error.contains("several servers"), "{error}");
}

#[tokio::test]
async fn startup_check_passes_without_a_warning_if_two_proxies_lead_to_one_master() {
    let redis = RedisServer::start().await;
    let proxies = [balancer(&[redis.addr()]).await, balancer(&[redis.addr()]).await];
    let (address, _haproxy) =
        balancer(&proxies.each_ref().map(|(address, _)| address.parse().unwrap())).await;
    let logged = Logged::start();
    waiting_locker(&format!("redis://{address}"), ms(0)).check().await.unwrap();
    assert_eq!(logged.lines_with("WARN"), [""; 0]);
    assert_eq!(redis.keys("p:*").await, []);
}

#[tokio::test]
async fn startup_check_passes_if_redis_allows_only_four_clients() {
    let redis = RedisServer::start_with(&["--maxclients", "4"]).await;
    let locker = waiting_locker(&redis.url(), ms(0));
    locker.check().await.unwrap();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
}

/// As a load balancer that gives the watch another server, and all later connections the first one.
#[tokio::test]
async fn startup_check_warns_of_multiple_servers_if_no_notification_arrives() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let url = front(&redis, |words, _| match words {
        ["CLIENT", "TRACKING", ..] => Verdict::Replace(&["CLIENT", "TRACKING", "OFF"]),
        _ => Verdict::Pass,
    });
    waiting_locker(&url, ms(0)).check().await.unwrap();
    assert_eq!(logged.lines_with("several servers").len(), 1, "{}", logged.text());
}

/// As Envoy, which returns the cursor and the keys of each shard in one array.
#[tokio::test]
async fn scan_fails_with_proxy_advice_if_shard_replies_are_concatenated() {
    const JOIN: &str = "local shard = redis.call('SCAN', 0) return {shard[1], shard[2], '0', {}}";
    let redis = RedisServer::start().await;
    redis.rival_takes("p:k").await;
    let url = front(&redis, |words, _| match words {
        ["SCAN", ..] => Verdict::Replace(&["EVAL", JOIN, "0"]),
        _ => Verdict::Pass,
    });
    let error = RedisStore::new(&url).unwrap().scan("p:").await.unwrap_err().to_string();
    assert!(error.contains("Envoy") && error.contains("use the URL of each server behind it"), "{error}");
}
