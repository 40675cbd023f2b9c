//! Reads the queries of the dashboards, and evaluates queries and rules with `promtool test rules`.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::process::Command;
use std::sync::LazyLock;

use serde_json::{Value, json};
use test_support::process::output_of;

use crate::simulation::Service;

const DASHBOARDS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dashboards");
/// Just under a minute, so that no scrape is exactly at the start of a window. Prometheus 2 includes
/// such a scrape, and Prometheus 3 does not.
const INTERVAL_MS: u32 = 59_999;

static PANELS: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let children = |parent: &Value| parent["panels"].as_array().cloned().unwrap_or_default();
    let mut panels = Vec::new();
    for name in ["overview", "detail"] {
        let text = fs::read_to_string(format!("{DASHBOARDS}/tower-lock-{name}.json")).unwrap();
        for panel in children(&serde_json::from_str(&text).unwrap()) {
            panels.extend(children(&panel));
            panels.push(panel);
        }
    }
    panels
});

/// The query of a panel for the last day, with `lock` selected. A tile has an empty `legend`.
pub(crate) fn panel_query(title: &str, legend: &str, lock: &str) -> String {
    let panel = PANELS.iter().find(|panel| panel["title"] == title).expect(title);
    let targets = panel["targets"].as_array().unwrap();
    let target = targets.iter().find(|target| target["legendFormat"] == legend).expect(legend);
    query_of(target, lock)
}

/// The sum of all series of a panel.
pub(crate) fn stack_query(title: &str, lock: &str) -> String {
    let panel = PANELS.iter().find(|panel| panel["title"] == title).expect(title);
    let targets = panel["targets"].as_array().unwrap().iter();
    let sums: Vec<_> =
        targets.map(|target| format!("(sum({}) or vector(0))", query_of(target, lock))).collect();
    sums.join(" + ")
}

/// Queries that return a series if a value of the tile is yellow or red.
pub(crate) fn tile_warnings(title: &str, lock: &str) -> Vec<String> {
    let panel = PANELS.iter().find(|panel| panel["title"] == title).expect(title);
    let config = &panel["fieldConfig"];
    let mut queries = Vec::new();
    for target in panel["targets"].as_array().unwrap() {
        let overrides = config["overrides"].as_array().unwrap().iter();
        let thresholds = overrides
            .filter(|entry| entry["matcher"]["options"] == target["refId"])
            .flat_map(|entry| entry["properties"].as_array().unwrap())
            .find(|property| property["id"] == "thresholds")
            .map_or(&config["defaults"]["thresholds"], |property| &property["value"]);
        for step in thresholds["steps"].as_array().unwrap() {
            if step["color"] == "yellow" || step["color"] == "red" {
                queries.push(format!("({}) >= {}", query_of(target, lock), step["value"]));
            }
        }
    }
    queries
}

fn query_of(target: &Value, lock: &str) -> String {
    let mut query = target["expr"].as_str().unwrap().to_owned();
    for variable in ["$cluster", "$namespace", "$job", "$instance"] {
        query = query.replace(variable, ".*");
    }
    // A bar covers exactly five scrapes.
    query = query.replace("$__interval", &format!("{}ms", 5 * INTERVAL_MS));
    query.replace("$lock", lock).replace("$__rate_interval", "5m").replace("$__range", "1d")
}

/// A query that returns a series, labelled with `subject`, unless `query` has a value in `range`.
/// An empty result is reported as -1.
pub(crate) fn outside(subject: &str, query: &str, range: RangeInclusive<f64>) -> String {
    let (low, high) = range.into_inner();
    let wrong = format!("(({query}) or on () vector(-1)) unless ({query}) >= {low} <= {high}");
    let text = format!("{subject}: {low:.4} to {high:.4}");
    format!(r#"label_replace({wrong}, "expected", {text:?}, "", "")"#)
}

/// Panics if one of the queries returns a series at the end of the simulation.
pub(crate) fn assert_empty(service: &Service, queries: &[String]) {
    let files = ["rules", "alerts", "latency-slo"].map(|name| format!("{DASHBOARDS}/tower-lock.{name}.yml"));
    let rules: String = files.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    let groups: Vec<_> = rules.lines().filter_map(|line| line.strip_prefix("  - name: ")).collect();
    let series = service.series.iter().map(|(name, values)| json!({"series": name, "values": row(values)}));
    let end = format!("{}ms", service.minutes * INTERVAL_MS);
    let checks = queries.iter().map(|query| json!({"expr": query, "eval_time": end}));
    let test = json!({
        "rule_files": files,
        "group_eval_order": groups,
        "evaluation_interval": format!("{INTERVAL_MS}ms"),
        "tests": [{
            "interval": format!("{INTERVAL_MS}ms"),
            "input_series": series.collect::<Vec<_>>(),
            "promql_expr_test": checks.collect::<Vec<_>>(),
        }],
    });
    let file = format!("{}/panels-{}.json", env!("CARGO_TARGET_TMPDIR"), uuid::Uuid::new_v4());
    fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::write(&file, test.to_string()).unwrap();
    // With the default GOGC, promtool spends much of its time collecting garbage.
    let output = output_of(Command::new("promtool").args(["test", "rules", &file]).env("GOGC", "800"));
    let report = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
    let wrong: Vec<_> = report.lines().filter_map(|line| line.trim().strip_prefix("got: ")).collect();
    assert!(wrong.is_empty(), "`promtool test rules {file}` found:\n{}", wrong.join("\n"));
    assert!(output.status.success(), "{report}");
    fs::remove_file(file).unwrap();
}

/// The values of one series in promtool's notation.
fn row(values: &BTreeMap<u32, String>) -> String {
    let last = *values.keys().last().unwrap();
    let cells: Vec<_> = (0..=last).map(|scrape| values.get(&scrape).map_or("_", String::as_str)).collect();
    cells.join(" ") + " stale"
}
