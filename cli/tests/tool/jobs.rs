//! `locks jobs`, `show` and `list` alongside scheduled jobs.

use std::ffi::OsStr;
use std::future::pending;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use redis::Commands;
use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::front::{Verdict, front};
use test_support::guards::Guards;
use test_support::lockers::{builder_on, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::{LockKey, Locker, OwnerLabel, RedisStore, Schedule};

use crate::{FINISHED, HELD, locks, output, run};

/// Two ticks, a day apart, and their dates.
const OLD: u64 = 1_700_000_000_000;
const NEW: u64 = 1_700_086_400_000;
const OLD_DATE: &str = "2023-11-14T22:13:20Z";
const NEW_DATE: &str = "2023-11-15T22:13:20Z";

fn instance(redis: &RedisServer, name: &str) -> Locker {
    let settings = ttl_and_wait(secs(300), secs(60)).command_timeout(secs(10));
    let builder = builder_on(RedisStore::new(&redis.url()).unwrap(), "shop", settings);
    builder.owner(OwnerLabel::new(name).unwrap()).build().unwrap()
}

/// A schedule whose tick has just passed and has no successor during a test, and the date of that tick.
fn due_now() -> (Schedule, String) {
    let tick = UNIX_EPOCH.elapsed().unwrap().as_secs() - 1;
    let daily = Schedule::every(secs(86_400)).unwrap().offset(secs(tick % 86_400));
    (daily, jiff::Timestamp::from_second(tick.cast_signed()).unwrap().to_string())
}

/// Starts a job whose work returns `result`, or never ends if that is `None`.
fn start(
    locker: &Locker,
    key: &LockKey,
    schedule: &Schedule,
    result: Option<Result<(), &'static str>>,
) -> Running<()> {
    Running::start(locker.run_on_schedule_for(key, schedule.clone(), move |_run| async move {
        if let Some(result) = result { result } else { pending().await }
    }))
}

async fn until_recorded(redis: &RedisServer, record: &str, state: &str) {
    eventually(record, secs(60), async || redis.get(record).await.is_some_and(|value| value.contains(state)))
        .await;
}

/// Stores a record that was written 3 hours and 20 minutes ago.
async fn store_record(redis: &RedisServer, name: &str, fields: &str) {
    let (key, left) = (format!("shop:job::{name}:record"), 8 * 86_400 - 200 * 60);
    let () = redis.command(&["SET", &key, &format!("{FINISHED}:{fields}"), "EX", &left.to_string()]).await;
}

async fn store(redis: &RedisServer, key: &str, token: &str) {
    let () = redis.command(&["SET", &format!("shop:{key}"), &format!("{token}:old-1"), "EX", "3600"]).await;
}

/// The rows of `locks jobs`, with `|` between the cells. An age of less than an hour becomes `recently`.
async fn rows(redis: &RedisServer) -> Vec<String> {
    let row = |line: &String| {
        let cells = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
        let cells = cells.map(|cell| match cell {
            _ if cell.starts_with("3h 2") => "3h 20m ago",
            _ if cell.ends_with(" ago") && !cell.contains(['h', 'd']) => "recently",
            _ => cell,
        });
        cells.collect::<Vec<_>>().join("|")
    };
    let lines = output(&mut locks(redis, &["jobs"])).await;
    assert_eq!(row(&lines[0]), "JOB|BY|STATE|TICK|TRIES|SINCE|LAST SUCCESS|HOLDER");
    lines[1..].iter().map(row).collect()
}

async fn show(redis: &RedisServer, text: &str) -> String {
    output(&mut locks(redis, &["show", text])).await.join("\n")
}

#[tokio::test]
async fn jobs_command_prints_one_row_per_job_with_its_state() {
    let redis = RedisServer::start().await;
    let ((daily, tick), locker) = (due_now(), instance(&redis, "shop-1"));
    let leaving = instance(&redis, "shop-2");
    let _jobs = [
        start(&locker, &LockKey::of_job("bills"), &daily, None),
        start(&locker, &LockKey::of_job("mails"), &daily, Some(Ok(()))),
        start(&locker, &key("report:7"), &daily, Some(Err("the disk is full"))),
        start(&locker, &key("report:8"), &daily, None),
        Running::start(leaving.run_on_schedule("sync", daily.clone(), async |run| {
            run.shutting_down().await;
            Err("stopped early")
        })),
    ];
    for (job, state) in [
        ("bills", "running"),
        ("mails", "succeeded"),
        (":report:7", "failed"),
        (":report:8", "running"),
        ("sync", "running"),
    ] {
        until_recorded(&redis, &format!("shop:job::{job}:record"), state).await;
    }
    leaving.drain(secs(60)).await;
    for key in ["shop:job::mails", "shop:report:7", "shop:job::sync"] {
        redis.until_no_key(key, secs(60)).await;
    }
    assert_eq!(
        rows(&redis).await,
        [
            format!("bills|name|running|{tick}|1|recently|-|shop-1"),
            format!("mails|name|succeeded|{tick}|1|recently|{tick}|-"),
            format!("sync|name|stopped|{tick}|1|recently|-|-"),
            format!("report:7|key|failed|{tick}|1|recently|-|-"),
            format!("report:8|key|running|{tick}|1|recently|-|shop-1"),
        ]
    );

    let by_hand = instance(&redis, "console");
    let _held = by_hand.keep_all(&[key("report:7"), LockKey::of_job("new")]).await.unwrap();
    let rows = rows(&redis).await;
    assert_eq!(rows[2], "new|name|held|-|-|-|-|console");
    assert_eq!(rows[4], format!("report:7|key|failed,held|{tick}|1|recently|-|console"));
}

#[tokio::test]
async fn jobs_command_shows_a_stale_running_record_as_succeeded_or_crashed() {
    let redis = RedisServer::start().await;
    for name in ["alive", "done", "killed"] {
        store_record(&redis, name, &format!("3,running,{NEW},2,0,{OLD},{NEW},8,later-field")).await;
    }
    store(&redis, "job::alive", HELD).await;
    store(&redis, &format!("job::alive:{NEW}"), HELD).await;
    store(&redis, &format!("job::done:{NEW}"), FINISHED).await;
    store_record(&redis, "noticed", &format!("3,crashed,{NEW},10,9,-,{NEW},8")).await;
    store_record(&redis, "unrecorded", &format!("3,crashed,{NEW},1,1,-,{NEW},8")).await;
    store(&redis, &format!("job::unrecorded:{NEW}"), FINISHED).await;
    assert_eq!(
        rows(&redis).await,
        [
            format!("alive|name|running|{NEW_DATE}|2|3h 20m ago|{OLD_DATE}|old-1"),
            format!("done|name|succeeded|{NEW_DATE}|2|-|{NEW_DATE}|-"),
            format!("killed|name|crashed|{NEW_DATE}|2|-|{OLD_DATE}|-"),
            format!("noticed|name|crashed|{NEW_DATE}|10|3h 20m ago|-|-"),
            format!("unrecorded|name|succeeded|{NEW_DATE}|1|-|{NEW_DATE}|-"),
        ]
    );
}

#[tokio::test]
async fn jobs_command_shows_a_run_that_fails_while_being_read_as_failed_not_crashed() {
    let redis = RedisServer::start().await;
    store_record(&redis, "bills", &format!("3,running,{NEW},1,0,-,{NEW},8")).await;
    let (client, has_failed) = (redis::Client::open(redis.url()).unwrap(), AtomicBool::new(false));
    let url = front(&redis, move |words, _| {
        let reads_mark = words.contains(&format!("shop:job::bills:{NEW}").as_str());
        if reads_mark && !has_failed.swap(true, Ordering::Relaxed) {
            let failed = format!("{FINISHED}:3,failed,{NEW},1,0,-,{NEW},8");
            let () = client.get_connection().unwrap().set("shop:job::bills:record", failed).unwrap();
        }
        Verdict::Pass
    });
    let lines = output(&mut locks(&redis, &["jobs", "--redis-url", &url])).await;
    assert!(lines[1].contains(" failed "), "{lines:#?}");
}

#[tokio::test]
async fn jobs_command_still_lists_jobs_with_corrupt_records_or_future_timestamps() {
    let redis = RedisServer::start().await;
    store_record(&redis, "clock", &format!("3,failed,{NEW},1,0,{OLD},{NEW},8")).await;
    let next_year = UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(365 * 86_400);
    store(&redis, &format!("job::clock:{}", next_year.as_millis()), FINISHED).await;
    store_record(&redis, "far", &format!("3,failed,{},1,0,1500,-,0", u64::MAX)).await;
    store_record(&redis, "format", "4,something,else").await;
    let () = redis.command(&["RPUSH", "shop:job::list:record", "x"]).await;
    assert_eq!(
        rows(&redis).await,
        [
            format!("clock|name|failed|{NEW_DATE}|1|3h 20m ago|{OLD_DATE}|-"),
            format!("far|name|failed|{}|1|-|1970-01-01T00:00:01.500Z|-", u64::MAX),
            "format|name|unknown|-|-|-|-|-".to_owned(),
            "list|name|unknown|-|-|-|-|-".to_owned(),
        ]
    );
}

#[tokio::test]
async fn cli_lists_and_shows_jobs_whose_names_contain_arbitrary_bytes() {
    let redis = RedisServer::start().await;
    let ((daily, _), locker) = (due_now(), instance(&redis, "shop-1"));
    let named = ["7", "eu:bills", "record"].map(LockKey::of_job);
    let texts: [&[u8]; 7] =
        [b"7", b":x", b"a\x1b[2J\n", "a\u{202e}é".as_bytes(), b"a\xfe", b"a\xff", b"bills:record"];
    let long = LockKey::from_parts(["x".repeat(300)]).unwrap();
    let keys: Vec<_> = named
        .into_iter()
        .chain(texts.map(|text| LockKey::without_escaping(text).unwrap()))
        .chain([long.clone()])
        .collect();
    let _jobs: Vec<_> = keys.iter().map(|key| start(&locker, key, &daily, Some(Ok(())))).collect();
    eventually("all runs", secs(60), async || {
        rows(&redis).await.iter().filter(|row| row.contains("|succeeded|")).count() == keys.len()
    })
    .await;

    let rows = rows(&redis).await;
    let jobs: Vec<_> = rows.iter().map(|row| row.split("|succeeded").next().unwrap()).collect();
    let expected = [
        "7|name",
        "eu%3Abills|name",
        "record|name",
        "7|key",
        ":x|key",
        r"a\u{1b}[2J\n|key",
        r"a\u{202e}é|key",
        r"a\xfe|key",
        r"a\xff|key",
        "bills:record|key",
        &format!("{long}|key"),
    ];
    assert_eq!(jobs, expected);
    let names: [(&[u8], _); 3] = [(b"job::7", &keys[0]), (b"eu:bills", &keys[1]), (b"eu%3Abills", &keys[1])];
    let names = names.map(|(typed, key)| (typed, key.to_string()));
    let listed = expected[3..].iter().map(|row| row.trim_end_matches("|key").to_owned());
    for (typed, key) in names.into_iter().chain(texts.into_iter().zip(listed)) {
        let shown = output(locks(&redis, &["show"]).arg(OsStr::from_bytes(typed))).await;
        assert_eq!(shown[0], format!("key        {key}"));
        assert!(shown.iter().any(|line| line.starts_with("job state  succeeded")), "{shown:?}");
    }
}

#[tokio::test]
async fn cli_shows_and_releases_a_running_job_by_name_without_scan_permission() {
    let redis = RedisServer::start().await;
    let ((daily, tick), locker) = (due_now(), instance(&redis, "shop-1"));
    let _job = start(&locker, &LockKey::of_job("bills"), &daily.max_tries(1), None);
    until_recorded(&redis, "shop:job::bills:record", "running").await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-scan"]).await;

    let shown = show(&redis, "bills").await;
    for part in [
        "key        job::bills\n",
        "… shop-1\n",
        &format!("job state  running\ntick       {tick}\ntries      1\n"),
    ] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    let token = shown.rsplit_once("token      ").unwrap().1;
    let released = output(&mut locks(&redis, &["release", "bills", token, "--yes"])).await;
    assert!(released[0].starts_with("job::bills is released"), "{released:?}");
    eventually("the end of the run", secs(120), async || {
        show(&redis, "bills").await.contains("holder     none\njob state  stopped")
    })
    .await;
    assert_eq!(show(&redis, "mails").await, "no lock has the exact key mails");
}

#[tokio::test]
async fn list_command_shows_locks_of_running_jobs_but_not_job_state_keys() {
    let redis = RedisServer::start().await;
    let ((daily, _), locker) = (due_now(), instance(&redis, "shop-1"));
    let _jobs = [
        start(&locker, &LockKey::of_job("bills"), &daily, None),
        start(&locker, &key("report:7"), &daily, None),
    ];
    until_recorded(&redis, "shop:job::bills:record", "running").await;
    until_recorded(&redis, "shop:job:::report:7:record", "running").await;
    store(&redis, &format!("job::bills:{OLD}"), FINISHED).await;
    let _held = locker.acquire_unsupervised(&key("job:bills:7")).await.unwrap();
    redis.rival_takes("shop:perl::job::mail:7").await;

    for prefix in ["shop:", ""] {
        let list = output(&mut locks(&redis, &["list", "--prefix", prefix])).await;
        let keys: Vec<_> = list[1..].iter().map(|line| line[40..].split(' ').next().unwrap()).collect();
        let expected = ["job::bills", "job:bills:7", "perl::job::mail:7", "report:7"];
        assert_eq!(keys, expected.map(|key| format!("{}{key}", &"shop:"[prefix.len()..])));
    }
}

#[tokio::test]
async fn jobs_command_lists_3000_jobs_with_at_most_about_two_reads_each() {
    let redis = RedisServer::start().await;
    let fill = format!(
        "for tenant = 1, 3000 do
           local job = 'shop:job:::report:' .. tenant .. ':'
           redis.call('SET', job .. 'record', '{FINISHED}:3,succeeded,{NEW},1,0,{NEW},-,8')
           for _, tick in ipairs({{'1', '2', '{OLD}', '{NEW}'}}) do redis.call('SET', job .. tick, '{FINISHED}') end
         end"
    );
    let () = redis.command(&["EVAL", &fill, "0"]).await;
    let rows = rows(&redis).await;
    assert_eq!(rows.len(), 3000);
    assert!(rows.iter().all(|row| row.ends_with(&format!("|succeeded|{NEW_DATE}|1|-|{NEW_DATE}|-"))));
    let reads = redis.calls().await["pttl"];
    assert!((3000..=6100).contains(&reads), "{reads}");

    // As in `locks jobs | head`. The rows do not fit into the pipe.
    let mut jobs = locks(&redis, &["jobs"]).stdout(Stdio::piped()).spawn().unwrap();
    drop(jobs.stdout.take());
    eventually("the end of locks", secs(60), async || jobs.try_wait().unwrap().is_some()).await;
    assert!(jobs.wait().unwrap().success());
}

#[tokio::test]
async fn release_of_a_hung_job_frees_its_mark_so_that_the_retry_begins() {
    let redis = RedisServer::start().await;
    let ((daily, _), locker) = (due_now(), instance(&redis, "shop-1"));
    let _jobs = [LockKey::of_job("bills"), key("report:7")].map(|key| start(&locker, &key, &daily, None));
    for (text, record) in [("bills", "shop:job::bills:record"), ("report:7", "shop:job:::report:7:record")] {
        until_recorded(&redis, record, "running").await;
        let shown = show(&redis, text).await;
        let token = shown.rsplit_once("token      ").unwrap().1;
        let tick = redis.get(record).await.unwrap().split(',').nth(2).unwrap().to_owned();
        let mark = record.replace("record", &tick);
        let hung = redis.get(&mark).await;
        let dry = output(&mut locks(&redis, &["release", text, token])).await.concat();
        assert!(dry.contains("mark") && hung.is_some() && redis.get(&mark).await == hung, "{dry}");
        let released = output(&mut locks(&redis, &["release", text, token, "--yes"])).await.concat();
        assert!(released.contains("mark") && redis.get(&mark).await != hung, "{released}");
        // The mark would block the retry for its TTL of 5 minutes.
        until_recorded(&redis, record, &format!("running,{tick},2,")).await;
    }
}

#[tokio::test]
async fn release_of_a_job_keeps_a_finished_mark_and_the_mark_of_a_retry_and_reports_a_refused_one() {
    let redis = RedisServer::start().await;
    let (mark, token) = (format!("shop:job::bills:{NEW}"), format!("{HELD}:old-1"));
    store_record(&redis, "bills", &format!("3,running,{NEW},1,0,-,{NEW},8")).await;
    let release = async |url: &str, value: &str| {
        store(&redis, "job::bills", HELD).await;
        let () = redis.command(&["SET", &mark, value, "EX", "600"]).await;
        let ended = run(&mut locks(&redis, &["release", "bills", &token, "--yes", "--redis-url", url])).await;
        assert_eq!(redis.get("shop:job::bills").await, None, "{ended:?}");
        (ended.code, redis.get(&mark).await.unwrap_or_default())
    };
    assert_eq!(release(&redis.url(), FINISHED).await, (0, FINISHED.to_owned()));

    // A retry takes the mark as soon as the job's key is released.
    let (client, of_retry, name) =
        (redis::Client::open(redis.url()).unwrap(), format!("{HELD}:retry"), mark.clone());
    let retrying = front(&redis, move |words, _| {
        if words.last().is_some_and(|last| last.ends_with(":old-1")) {
            let () = client.get_connection().unwrap().set(&name, &of_retry).unwrap();
        }
        Verdict::Pass
    });
    assert_eq!(release(&retrying, HELD).await, (0, format!("{HELD}:retry")));
    let refusing = front(&redis, |words, _| match words.last() {
        Some(&HELD) => Verdict::Refuse("ERR no upstream host".to_owned()),
        _ => Verdict::Pass,
    });
    assert_eq!(release(&refusing, HELD).await, (3, HELD.to_owned()));

    let free = output(&mut locks(&redis, &["release", "bills", &token, "--yes"])).await.concat();
    assert!(
        free.contains("no lock has the exact key") && free.contains(&format!("locks show job::bills:{NEW}")),
        "{free}"
    );
}
