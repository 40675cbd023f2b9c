//! Every command of `dashboards/RUNBOOK.md` works, with the permissions that `reference/operations.md` recommends.

use std::process::Command;

use axum::Router;
use axum::routing::get;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, secs};
use test_support::lockers::{builder_on, tolerant};
use test_support::redis_server::{RedisServer, connect};
use test_support::sentinels::{Sentinel, Sentinels};
use tower_redis_lock::inspect::InspectService;
use tower_redis_lock::{OwnerLabel, RedisStore};

use crate::{HELD, folder, locks_at, output, run, serve};

const RUNBOOK: &str = include_str!("../../../dashboards/RUNBOOK.md");

fn blocks<'a>(page: &'a str, start: &'a str) -> impl Iterator<Item = &'a str> {
    page.split(start).skip(1).filter_map(|rest| Some(rest.split_once("```")?.0))
}

/// A shell that finds `locks`.
fn bash(arguments: &[&str]) -> Command {
    let mut shell = Command::new("bash");
    shell.args(arguments).env("PATH", format!("{}:{}", folder().display(), std::env::var("PATH").unwrap()));
    shell
}

/// Runs each block with an instance that holds `order:42`. The URL `admin` has no user.
async fn check_runbook(admin: &str, masters: &[RedisServer]) {
    let rules = blocks(include_str!("../../../reference/operations.md"), "ACL SETUSER locks").next().unwrap();
    let user = format!("ACL SETUSER locks {rules} +cluster|slots +cluster|info +asking");
    for master in masters {
        let () = master.command(&user.split_whitespace().collect::<Vec<_>>()).await;
    }
    let (service, recorded) = (admin.replace("//", "//locks:PASSWORD@"), Recorded::start());
    let locker = builder_on(RedisStore::new(&service).unwrap(), "shop:prod:", tolerant());
    let locker = locker.owner(OwnerLabel::new("shop-1").unwrap()).build().unwrap();
    let mut _held = locker.acquire_unsupervised(&key("order:42")).await.unwrap();
    let metrics = recorded.text();
    let app = Router::new().route_service("/debug/locks", InspectService::new(locker.clone()));
    let (port, _instance) = serve(app.route("/metrics", get(async || metrics))).await;

    let runbook: Vec<_> = blocks(RUNBOOK, "```sh\n").collect();
    assert!(runbook.len() > 10, "{runbook:?}");
    for block in runbook {
        let block = block.replace("ab632bf33712a4a8", &locker.shown_key(&key("order:42")));
        let mut shell = bash(&["-euo", "pipefail", "-c", &block]);
        shell.env("REDIS_URL", &service).env("ADMIN_URL", admin).env("MASTER_URL", masters[0].url());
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
    let (_, section) = RUNBOOK.split_once("### Release a lock by force").unwrap();
    let release = blocks(section, "```sh\n").next().unwrap();
    let delete = section.split('`').find(|code| code.contains(" DEL ")).unwrap();
    let shell = async |script: &str| {
        let mut shell = bash(&["-c", script]);
        run(shell.env("LOCK_PREFIX", "shop:").env("REDIS_URL", redis.url()).env("MASTER_URL", redis.url()))
            .await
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

/// The former master accepts commands for about 10 s, until the sentinels make it a replica.
#[tokio::test]
async fn locks_commands_find_the_lock_if_the_url_of_redis_cli_still_names_the_former_master() {
    let group = Sentinels::start().await;
    group.fail_over().await;
    let promoted = group.promoted().await;
    for sentinel in &group.sentinels {
        let mut connection = connect(format!("redis://{}/", sentinel.addr())).await.unwrap();
        eventually("each sentinel to name the new master", secs(60), async || {
            let mut question = redis::cmd("SENTINEL");
            let answer = question.arg(&["GET-MASTER-ADDR-BY-NAME", "m"]).query_async(&mut connection).await;
            answer.is_ok_and(|(_, port): (String, u16)| port == promoted.addr().port())
        })
        .await;
    }
    let () = promoted.command(&["SET", "shop:order:42", &format!("{HELD}:shop-1"), "EX", "600"]).await;
    let digest = output(&mut locks_at("", &["digest", "order:42"])).await.concat();

    let sentinels = format!("redis+sentinel://{}/m", group.hosts());
    let of_redis_cli = RUNBOOK.split("-u \"$").nth(1).unwrap().split('"').next().unwrap();
    let lines = blocks(RUNBOOK, "```sh\n").flat_map(str::lines);
    let searches: Vec<_> =
        lines.filter(|line| line.ends_with("locks list") || line.contains("ab632bf3")).collect();
    assert!(searches.len() >= 2, "{searches:?}");
    for line in searches {
        let mut shell = bash(&["-uc", &line.replace("ab632bf33712a4a8", &digest)]);
        shell.env("LOCK_PREFIX", "shop:").env("REDIS_URL", &sentinels).env("ADMIN_URL", &sentinels);
        let answer = output(shell.env(of_redis_cli, group.master.url())).await.concat();
        assert!(answer.contains("shop-1"), "{line}\n{answer}");
    }
}
