//! Every command of `dashboards/RUNBOOK.md` works, with the permissions that `reference/operations.md` recommends.

use std::process::Command;

use axum::Router;
use axum::routing::get;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::lockers::{builder_on, tolerant};
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use tower_redis_lock::inspect::InspectService;
use tower_redis_lock::{OwnerLabel, RedisStore};

use crate::{folder, run, serve};

fn blocks<'a>(page: &'a str, start: &'a str) -> impl Iterator<Item = &'a str> {
    page.split(start).skip(1).filter_map(|rest| Some(rest.split_once("```")?.0))
}

/// Runs each block with an instance that holds `order:42`. The service's URL has no user yet.
async fn check_runbook(service: &str, masters: &[RedisServer]) {
    let rules = blocks(include_str!("../../../reference/operations.md"), "ACL SETUSER locks").next().unwrap();
    let user = format!("ACL SETUSER locks {rules} +cluster|slots +cluster|info +asking");
    for master in masters {
        let () = master.command(&user.split_whitespace().collect::<Vec<_>>()).await;
    }
    let (service, recorded) = (service.replace("//", "//locks:PASSWORD@"), Recorded::start());
    let locker = builder_on(RedisStore::new(&service).unwrap(), "shop:prod:", tolerant());
    let locker = locker.owner(OwnerLabel::new("shop-1").unwrap()).build().unwrap();
    let mut _held = locker.acquire_unsupervised(&key("order:42")).await.unwrap();
    let metrics = recorded.text();
    let app = Router::new().route_service("/debug/locks", InspectService::new(locker.clone()));
    let (port, _instance) = serve(app.route("/metrics", get(async || metrics))).await;

    let runbook: Vec<_> = blocks(include_str!("../../../dashboards/RUNBOOK.md"), "```sh\n").collect();
    assert!(runbook.len() > 10, "{runbook:?}");
    for block in runbook {
        let block = block.replace("ab632bf33712a4a8", &locker.shown_key(&key("order:42")));
        let mut shell = Command::new("bash");
        shell.args(["-euo", "pipefail", "-c", &block]);
        shell.env("PATH", format!("{}:{}", folder().display(), std::env::var("PATH").unwrap()));
        shell.env("REDIS_URL", &service).env("ADMIN_URL", masters[0].url());
        let ended =
            run(shell.env("LOCK_PREFIX", "shop:prod:").env("INSTANCE", format!("127.0.0.1:{port}"))).await;
        let text = ended.stdout.join("\n");
        let is_refused = ["NOPERM", "ERR ", "MOVED"].iter().any(|word| text.contains(word));
        assert!(ended.code == 0 && !is_refused, "{block}\n{ended:?}");
        if block.contains("--yes") {
            assert!(text.contains("order:42 is released"), "{text}");
            drop(_held);
            _held = locker.acquire_unsupervised(&key("order:42")).await.unwrap();
        } else if ["locks show", "--inspect", " GET \""].iter().any(|command| block.contains(command)) {
            assert!(text.contains("shop-1"), "{block}\n{text}");
        }
    }
}

#[tokio::test]
async fn forced_release_of_a_value_that_is_no_token_leads_to_a_command_that_frees_the_key() {
    let redis = RedisServer::start().await;
    let (_, section) =
        include_str!("../../../dashboards/RUNBOOK.md").split_once("### Release a lock by force").unwrap();
    let release = blocks(section, "```sh\n").next().unwrap();
    let delete = section.split('`').find(|code| code.contains(" DEL ")).unwrap();
    let shell = async |script: &str| {
        let mut shell = Command::new("bash");
        shell.args(["-c", script]).env("LOCK_PREFIX", "shop:");
        shell.env("PATH", format!("{}:{}", folder().display(), std::env::var("PATH").unwrap()));
        run(shell.env("REDIS_URL", redis.url()).env("ADMIN_URL", redis.url())).await
    };
    for (store, cause) in [
        ("'SET', KEYS[1], ''", "not a token"),
        ("'SET', KEYS[1], string.rep('x', 311)", "not a token"),
        ("'SET', KEYS[1], string.char(255)", "not a token"),
        ("'HSET', KEYS[1], 'a', 'b'", "not a string"),
    ] {
        let () = redis.command(&["EVAL", &format!("redis.call({store})"), "1", "shop:order:42"]).await;
        let shown = shell(r#"locks show '"order:42"' 2>&1"#).await.stdout.join("\n");
        assert!(
            shown.contains(cause) && !shown.contains("\ntoken") && !shown.contains("WRONGTYPE"),
            "{shown}"
        );
        let refused = shell(release).await;
        assert!(refused.code == 1 && refused.stdout.is_empty(), "{refused:?}");
        assert!(
            refused.stderr.contains(cause) && refused.stderr.contains("Release a lock by force"),
            "{refused:?}"
        );
        assert_eq!(shell(delete).await.stdout, ["1"]);
    }
    let free = shell(release).await;
    assert!(free.code == 0 && free.stdout == ["no lock has the exact key order:42"; 2], "{free:?}");
}

#[tokio::test]
async fn runbook_commands_succeed_and_identify_the_lock_holder() {
    let (redis, cluster) = tokio::join!(RedisServer::start(), Cluster::without_replicas());
    let sentinel = Sentinel::start(redis.addr(), &[]).await;
    for url in [redis.url(), format!("redis+sentinel://{}/m", sentinel.addr())] {
        check_runbook(&url, std::slice::from_ref(&redis)).await;
    }
    check_runbook(&cluster.url(), &cluster.nodes).await;
}
