//! The rules of `src/`: which module may import which, and what may be named in one place only.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// Imports point down only: a module may use itself and the levels below it.
const LEVELS: [&[&str]; 6] = [
    &["http", "jobs", "inspect"],
    &["lock"],
    &["telemetry"],
    &["error"],
    &["store"],
    &["key", "clock", "log", "sync", "average"],
];

/// Text, and the only places that may contain it outside of comments. The lints and `clippy.toml` forbid more.
const ONLY_IN: [(&[&str], &[&str]); 14] = [
    (&["redis::", "bb8"], &["store/redis/", "store/mod.rs"]),
    (&["RedisStore"], &["store/redis/", "store/mod.rs"]),
    (&["MemoryStore"], &["store/memory.rs", "store/mod.rs", "lock/locker/interleavings.rs"]),
    (&["uuid::"], &["store/token.rs"]),
    (&["metrics::"], &["telemetry/"]),
    (&["\"tower_lock_"], &["telemetry/names.rs"]),
    (&["http::", "http_body", "axum::"], &["http/", "inspect/service.rs", "telemetry/prometheus.rs"]),
    (
        &["StatusCode", "Response::new"],
        &["http/rejection/mod.rs", "inspect/service.rs", "telemetry/prometheus.rs"],
    ),
    (
        &["JoinSet", ".spawn("],
        &[
            "lock/engine/background/",
            "lock/work/hold/expiry.rs",
            "lock/work/hold/idle_runtime.rs",
            "lock/work/mod.rs",
            "lock/work/stream.rs",
            "http/body/discard.rs",
            "http/body/read_ahead.rs",
            "log.rs",
            "store/redis/connection/transport/task.rs",
            "telemetry/prometheus.rs",
        ],
    ),
    (&["Engine", ".engine", "LockContext", "Lease"], &["lock/"]),
    (&[".table", "engine.store", "token_state"], &["lock/engine/", "lock/locker/"]),
    // What ends a lease, and so can remove its token.
    (
        &["begin_release(", "end_lost(", ".expire("],
        &[
            "lock/engine/lease/",
            "lock/work/hold/reference.rs",
            "lock/work/hold/parked.rs",
            "lock/work/hold/expiry.rs",
        ],
    ),
    (&["SystemTime", ".elapsed("], &["clock.rs"]),
    (&["eprint", "std::sync::Mutex", "sync::{Arc, Mutex"], &[]),
];

fn level(module: &str) -> Option<usize> {
    LEVELS.iter().position(|level| level.contains(&module))
}

/// The lines of `path`, a file below `src/`, that break a rule.
fn broken_rules(path: &str, text: &str) -> Vec<String> {
    let own = path.split(['/', '.']).next().unwrap();
    assert!(level(own).is_some(), "src/{path}: add {own} to LEVELS");
    let is_allowed = |line: &&str| {
        let mut imports =
            line.split("crate::").skip(1).map(|import| import.split([':', ';', ')']).next().unwrap());
        imports.all(|module| module == own || level(module) > level(own))
            && ONLY_IN.iter().all(|(texts, places)| {
                places.iter().any(|place| path.starts_with(place))
                    || !texts.iter().any(|text| line.contains(text))
            })
    };
    // Macros are expanded elsewhere, and the compiler shows notes.
    let is_text = |line: &str| ["//", "note = "].iter().any(|start| line.trim_start().starts_with(start));
    let code = text.lines().filter(|line| !is_text(line) && !line.contains("$crate"));
    code.filter(|line| !is_allowed(line)).map(|line| format!("{path}: {line}")).collect()
}

/// The source files: path below `src/`, and text.
fn sources(folder: &str) -> Vec<(String, String)> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    for entry in fs::read_dir(src.join(folder)).unwrap() {
        let path = format!("{folder}{}", entry.unwrap().file_name().to_str().unwrap());
        if path.ends_with(".rs") {
            files.push((path.clone(), fs::read_to_string(src.join(path)).unwrap()));
        } else if !path.ends_with(".lua") {
            files.extend(sources(&format!("{path}/")));
        }
    }
    files
}

#[test]
fn modules_import_only_lower_layers_and_use_restricted_crates_only_where_allowed() {
    let files = sources("");
    let modules = files.iter().filter(|(path, _)| path != "lib.rs");
    let broken: Vec<_> = modules.flat_map(|(path, text)| broken_rules(path, text)).collect();
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

// The parts of `lock`, `lock/engine` and `store/redis`. Each imports only from those after it.
const LOCK: [&str; 5] = ["locker", "work", "engine", "settings", "backoff"];
const ENGINE: [&str; 5] = ["lease", "claim", "table", "background", "outage"];
const REDIS: [&str; 15] = [
    "builder",
    "url",
    "scan",
    "store",
    "check",
    "verdict",
    "diagnosis",
    "watch",
    "queue",
    "routing",
    "node",
    "cleanup",
    "commands",
    "connection",
    "protocol",
];

type Module = Vec<String>;

/// The paths at the beginning of `text`, with braces expanded.
fn paths(text: &str) -> Vec<String> {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').unwrap_or(text.len());
    let (start, rest) = text.split_at(end);
    match rest.strip_prefix('{').filter(|_| start.ends_with("::")) {
        Some(list) => list
            .split('}')
            .next()
            .unwrap()
            .split(',')
            .flat_map(|item| paths(item.trim()))
            .map(|item| format!("{start}{item}"))
            .collect(),
        None => vec![start.to_owned()],
    }
}

/// What `path` means in `module`, from the root of the crate.
fn absolute(module: &[String], path: &str) -> Module {
    let mut result = module.to_vec();
    for part in path.split("::") {
        match part {
            "crate" => result.clear(),
            "super" => drop(result.pop()),
            "self" | "" => {}
            _ => result.push(part.to_owned()),
        }
    }
    result
}

/// Which module imports which of its siblings, also through a re-export. A folder counts as one module.
fn imports(files: &[(String, String)]) -> BTreeSet<(Module, Module)> {
    let code = files.iter().filter(|(path, _)| path != "lib.rs" && !path.ends_with("tests.rs")).map(
        |(path, text)| {
            let module: Module =
                path.trim_end_matches(".rs").trim_end_matches("/mod").split('/').map(Into::into).collect();
            let lines = text.split("\nmod tests {").next().unwrap().lines();
            (
                module,
                lines
                    .filter(|line| !line.trim_start().starts_with("//") && !line.contains("$crate"))
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        },
    );
    let code: BTreeMap<Module, String> = code.collect();
    let mut origins = BTreeMap::new();
    for (module, text) in &code {
        for origin in text.split("use ").skip(1).flat_map(paths).map(|path| absolute(module, &path)) {
            origins.insert(absolute(module, origin.last().map_or("", String::as_str)), origin);
        }
    }
    let mut imports = BTreeSet::new();
    for (module, text) in &code {
        let starts = ["crate::", "super::"].into_iter().flat_map(|start| text.match_indices(start));
        for path in
            starts.filter(|(at, _)| !text[..*at].ends_with("::")).flat_map(|(at, _)| paths(&text[at..]))
        {
            let target = absolute(module, &path);
            let target = origins
                .get(&target)
                .filter(|_| module.starts_with(&target[..target.len() - 1]))
                .unwrap_or(&target);
            if let Some(at) = module.iter().zip(target).position(|(own, other)| own != other)
                && code.contains_key(&target[..=at])
            {
                imports.insert((module[..=at].to_vec(), target[..=at].to_vec()));
            }
        }
    }
    imports
}

/// The imports that are part of a cycle, or lie between two.
fn cycles(files: &[(String, String)]) -> Vec<String> {
    let mut left = imports(files);
    loop {
        let all = left.clone();
        left.retain(|(from, to)| {
            all.iter().any(|(next, _)| next == to) && all.iter().any(|(_, last)| last == from)
        });
        if left == all {
            return left.iter().map(|(from, to)| format!("{} -> {}", from.join("/"), to.join("/"))).collect();
        }
    }
}

#[test]
fn modules_form_no_import_cycle() {
    assert_eq!(cycles(&sources("")), [""; 0]);
}

#[test]
fn only_the_table_of_rules_decides_by_the_kind_of_work() {
    let files = sources("");
    let others = files.iter().filter(|(path, _)| path != "lock/work/rules.rs");
    for (path, line) in others.flat_map(|(path, text)| text.lines().map(move |line| (path, line))) {
        let Some((before, after)) = line.split_once("WorkKind::") else { continue };
        let is_pattern = before.contains("matches!") || before.ends_with("let ") || after.contains("=>");
        assert!(!is_pattern, "{path}: {line}");
    }
}

#[test]
fn import_check_detects_a_cycle_through_a_re_export() {
    let files = [
        ("x/mod.rs", "pub use self::a::A;"),
        ("x/a.rs", "use crate::x::b::c::{C, D};"),
        ("x/b/mod.rs", ""),
        ("x/b/c.rs", "use super::super::A;"),
    ];
    assert_eq!(
        cycles(&files.map(|(path, text)| (path.to_owned(), text.to_owned()))),
        ["x/a -> x/b", "x/b -> x/a"]
    );
}

#[test]
fn parts_of_the_lock_its_engine_and_the_redis_client_import_only_lower_layers() {
    let imports = imports(&sources(""));
    for (folder, parts) in [("lock", &LOCK[..]), ("lock/engine", &ENGINE), ("store/redis", &REDIS)] {
        let is_inside = |module: &Module| module[..module.len() - 1].join("/") == folder;
        let inside: Vec<_> = imports.iter().filter(|(from, _)| is_inside(from)).collect();
        assert!(inside.len() > parts.len(), "{folder}");
        let level = |module: &Module| {
            let level = parts.iter().position(|part| *part == module[module.len() - 1]);
            level.unwrap_or_else(|| panic!("add {module:?} to the parts of {folder}"))
        };
        for (from, to) in inside {
            assert!(level(from) < level(to), "{from:?} imports {to:?}");
        }
    }
}

#[test]
fn import_check_reports_lines_that_break_the_layering_rules() {
    for (path, line) in [
        ("lock/guard.rs", "use crate::http::LockLayer;"),
        ("http/layer.rs", "use crate::inspect::Inspection;"),
        ("telemetry/log.rs", "    let locker = crate::Locker::new(store);"),
        ("store/memory.rs", "use crate::{key, lock};"),
        ("lock/guard.rs", "use redis::Client;"),
        ("jobs/leader.rs", "    self.context.engine.clock.now()"),
        ("lock/work/run.rs", "    hold.end_lost(reason);"),
    ] {
        assert_eq!(broken_rules(path, line), [format!("{path}: {line}")]);
    }
    assert!(
        broken_rules("lock/guard.rs", "// redis::\nuse crate::lock::Hold;\nuse crate::key::Key;").is_empty()
    );
}

#[test]
fn store_contract_macro_contains_every_test_of_the_contract() {
    let contract = sources("store/contract/").into_iter().map(|(_, text)| text).collect::<String>();
    let (_, stamped) = contract.split_once("@tests $make_store;\n").unwrap();
    let stamped: BTreeSet<_> = stamped.split('}').next().unwrap().split_whitespace().collect();
    let clauses = contract.lines().filter_map(|line| line.strip_prefix("pub async fn "));
    let clauses: BTreeSet<_> = clauses.filter_map(|line| line.split(['<', '(']).next()).collect();
    assert_eq!(stamped, clauses);
}
