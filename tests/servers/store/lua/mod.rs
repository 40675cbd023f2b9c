//! The scripts do the same on Lua 5.4, which Dragonfly and Garnet use, as on the Lua 5.1 of Redis.
//!
//! Redis runs each script in many states, and records its commands with their replies. `lua5.4` then
//! gets these replies, and has to send the same commands and give the same answer. Each line of each
//! script has to run.

use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use redis::{Connection, Pipeline};
use test_support::redis_server::RedisServer;

/// The keys of a script, and its arguments after the number of the call.
fn calls(script: &str) -> &'static [(&'static str, &'static str)] {
    match script {
        "acquire" | "renew" => &[("lock", "ours 30000")],
        "acquire_place" => &[("lock taken", "ours 30000"), ("taken lock free", "ours 30000")],
        "acquire_queued" => &[
            ("lock queue", "ours 30000 1 0 5000 50 0"),
            ("lock queue", "ours 30000 1 700 0 50 4"),
            ("taken lock queue", "ours 30000 1 20 18446744073709551615 1990 300"),
            ("lock free queue", "ours 30000 2 5000 300 50 4"),
        ],
        "release_queued_fast_path" => &[
            ("lock queue", "ours"),
            ("lock queue", "ours 2 7 100"),
            ("lock queue", "ours 1 0 3600000"),
            ("lock queue", "ours 1 5 500 next 30000 0"),
            ("lock queue", "ours 1 5000 500 next 30000 5000"),
        ],
        "look" => &[("lock", "ours"), ("lock", "ours 1")],
        "release" => &[("lock", "ours")],
        "release_places" => &[("lock taken", "ours"), ("taken lock free", "ours")],
        "release_places_queued" => &[("lock taken queue", "ours"), ("taken lock free queue", "ours")],
        "hand_over" => &[("lock", "ours next 30000")],
        "fence" => &[("lock free", "ours 10000"), ("lock counter", "ours 10000")],
        "holder" => &[("lock", "")],
        "held_places" => &[("lock taken free", "")],
        "probe" => &[("free", "ours 1"), ("lock free", "ours 500")],
        _ => panic!("add calls of {script}.lua"),
    }
}

/// Commands that make each state of the lock.
const LOCKS: [&[&str]; 7] = [
    &[],
    &["SET lock ours PX 60000"],
    &["SET lock next PX 60000"],
    &["SET lock other PX 20000"],
    &["SET lock endless"],
    &["RPUSH lock list", "PEXPIRE lock 60000"],
    &["RPUSH lock list"],
];

/// A server that works, is full, has lost its replicas, and lets a rival take each key first.
const SERVERS: [&str; 4] =
    ["PING", "CONFIG SET maxmemory 1", "CONFIG SET min-replicas-to-write 1", "SET race 1"];

const RESET: [&str; 5] = [
    "CONFIG SET maxmemory 0",
    "CONFIG SET min-replicas-to-write 0",
    "DEL lock free queue race",
    "SET taken rival PX 40000",
    "SET counter 9000000000000000",
];

/// Texts of the queue. With the clock at 3000, the time is 2000.
fn queues() -> Vec<String> {
    let waiters = "\n-5 3000 60 2 3 second-place\n1500 3000 70 1 1 first-place";
    let many: String = (0..70).map(|number| format!("\n{number} 3000 50 1 2 waiter-{number}")).collect();
    let damaged = format!(
        "\n1 1999 50 1 1 dead\n1 9999 50 1 1 endless\n1 3000 0 1 1 no-offer\n1 3000 2001 1 1 long-offer\
         \n1 3000 50 1 1000 far\n{0} 3000 50 1 1 old\n1 {0} {0} 1 1 large\n1 3000 50 1 1 {1}\
         \n1 {2}3000 50 1 1 padded\nnoise",
        "9".repeat(30),
        "x".repeat(129),
        "0".repeat(200),
    );
    vec![
        format!("2 3000 0 0{waiters}"),
        format!("2 3000 1 0{waiters}"),
        format!("2 3000 0 2900{waiters}"),
        format!("2 3000 1990 0{waiters}\n1600 3000 50 1 1 ours\n1700 3000 50 1 1 later"),
        "2 3000 0 0\n1600 3000 50 1 1 ours".to_owned(),
        format!("2 3000 0 0{many}"),
        format!("2 3000 9999 9999{damaged}{waiters}"),
        format!("2 99999999999999999999 0 0{waiters}"),
        "a lock with the name of the queue".to_owned(),
    ]
}

/// The names of the files of each script, from the calls of `script!`.
fn compositions(commands: &str) -> Vec<Vec<&str>> {
    let lists = commands.split("script!(").skip(1).map(|rest| rest.split(')').next().unwrap());
    lists.map(|list| ["begin"].into_iter().chain(list.split('"').skip(1).step_by(2)).collect()).collect()
}

fn add(pipeline: &mut Pipeline, command: &str) {
    let (name, words) = command.split_once(' ').unwrap_or((command, ""));
    pipeline.cmd(name).arg(Vec::from_iter(words.split_whitespace())).ignore();
}

/// Runs a script in each state. Returns the fields of each run as Lua source.
fn record(redis: &mut Connection, files: &[&str], source: &str) -> Vec<String> {
    let (literal, record) = (include_str!("literal.lua"), include_str!("record.lua"));
    let recorder = format!("{literal}local function script(redis)\n{source}end\n{record}");
    let digest: String = redis::cmd("SCRIPT").arg("LOAD").arg(recorder).query(redis).unwrap();
    let name = files.iter().find(|name| !["begin", "queue"].contains(name)).unwrap();
    let texts = if files.contains(&"queue") { queues() } else { Vec::new() };
    let mut runs = Vec::new();
    for queue in texts.iter().map(Some).chain([None]) {
        for (lock, server) in LOCKS.into_iter().flat_map(|lock| SERVERS.map(|server| (lock, server))) {
            for (keys, arguments) in calls(name) {
                // One write, so that hardly any time passes on the clock of the queue.
                let mut pipeline = redis::pipe();
                RESET.iter().chain(lock).for_each(|command| add(&mut pipeline, command));
                if let Some(text) = queue {
                    pipeline.pset_ex("queue", text, 1000).ignore();
                }
                add(&mut pipeline, server);
                let keys = Vec::from_iter(keys.split(' '));
                pipeline.cmd("EVALSHA").arg(&digest).arg(keys.len()).arg(keys).arg(7);
                pipeline.arg(Vec::from_iter(arguments.split_whitespace()));
                let (run,): (String,) = pipeline.query(redis).unwrap();
                runs.push(format!("case = [[{name}.lua after {lock:?}, {server}, {queue:.80?}]], {run}"));
            }
        }
    }
    runs
}

#[tokio::test]
async fn every_script_branch_gives_the_same_result_on_lua_5_4_as_in_redis() {
    let server = RedisServer::start().await;
    let mut redis = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store/redis");
    let source = |name: &str| fs::read_to_string(folder.join(format!("scripts/{name}.lua"))).unwrap();

    let mut program = concat!(include_str!("literal.lua"), include_str!("replay.lua")).to_owned();
    for entry in fs::read_dir(folder.join("scripts")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        writeln!(program, "file({name:?}, [====[{}]====])", source(name)).unwrap();
    }
    for files in compositions(&fs::read_to_string(folder.join("commands.rs")).unwrap()) {
        let script: String = files.iter().map(|name| source(name)).collect();
        for run in record(&mut redis, &files, &script) {
            writeln!(program, "replay {{files = {{'{}'}}, {run}}}", files.join("', '")).unwrap();
        }
    }
    program.push_str("finish()");

    let mut lua = Command::new("lua5.4");
    lua.arg("-").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut lua = lua.spawn().expect("lua5.4 (apt-get install lua5.4)");
    // If Lua stops reading, its error says why.
    let _stopped = lua.stdin.take().unwrap().write_all(program.as_bytes());
    let output = lua.wait_with_output().unwrap();
    assert_eq!(output.stdout, b"all lines have run\n", "{}", String::from_utf8_lossy(&output.stderr));
}
