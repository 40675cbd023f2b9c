#!/usr/bin/env python3
"""Asserts that code, scrape, dashboards, rules, README and runbook use the same metrics, labels and alerts.

usage: names.py REPOSITORY METRICS.txt
"""
import json
import pathlib
import re
import sys

from prometheus import panels

root, metrics = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]).read_text()
here = root / "dashboards"
rule_tests = root / "tests/dashboards/rules"
NAME = re.compile(r"\btower_lock_[a-z_]+[a-z]\b")
problems = []


def same(what, found, expected):
    if missing := expected - found:
        problems.append(f"{what} lacks {sorted(missing)}")
    if extra := found - expected:
        problems.append(f"{what} has, but the product does not: {sorted(extra)}")


def plain(names):
    """A histogram's three series are one metric."""
    return {next((h for h in histograms if re.fullmatch(h + "_(bucket|sum|count)", name)), name) for name in names}


# What the product exposes: types, labels and their values.
kinds = dict(re.findall(r"^# TYPE (tower_lock_\w+) (\w+)$", metrics, re.M))
histograms = {name for name, kind in kinds.items() if kind == "histogram"} | {"tower_lock_queue_depth"}
scraped = {}
for name, text in re.findall(r"^(tower_lock_\w+)\{([^}]*)\}", metrics, re.M):
    labels = scraped.setdefault(plain({name}).pop(), {})
    for label, value in re.findall(r'(\w+)="([^"]*)"', text):
        if label != "le":
            labels.setdefault(label, set()).add(value)
exposed = set(scraped)
same("TYPE lines", set(kinds), exposed)
without_help = exposed - set(re.findall(r"^# HELP (tower_lock_\w+) \S", metrics, re.M))
if without_help:
    problems.append(f"no HELP: {sorted(without_help)}")

# Code.
code = "\n".join(path.read_text() for path in (root / "src/telemetry").rglob("*.rs"))
same("src/telemetry", set(re.findall(r'"(tower_lock_\w+)"', code)), exposed)

# The documents. A test in src/telemetry/names.rs compares the catalogue of the guide.
for path in (root / "README.md", root / "guide/jobs.md", here / "RUNBOOK.md"):
    # A name with a star, as in tower_lock_store_*, matches several. Recorded series are checked below.
    mentioned = plain(set(NAME.findall(re.sub(r"tower_lock_\w*[*:]", "", path.read_text()))))
    if extra := mentioned - exposed:
        problems.append(f"{path.relative_to(root)} names what the product does not expose: {sorted(extra)}")

# Dashboards. lint.py checks that the product exposes their metrics.
queries = "\n".join(target["expr"] for path in here.glob("tower-lock-*.json")
                    for panel in panels(json.loads(path.read_text())) for target in panel["targets"])

# Rules, alerts, runbook.
rule_texts = {path.name: path.read_text() for path in here.glob("tower-lock.*.yml")}
recorded = set(re.findall(r"record: (\S+)", "\n".join(rule_texts.values())))
alerts = set(re.findall(r"alert: (\S+)", "\n".join(rule_texts.values())))
for file, text in rule_texts.items():
    used = set(re.findall(r"(?<![:\w])tower_lock_\w+", text))
    if extra := plain(used) - exposed:
        problems.append(f"{file} reads what the product does not expose: {sorted(extra)}")
    if unknown := set(re.findall(r"(?:job|instance)_lock\w*:\S+?(?=[ )\n{\[])", text)) - recorded:
        problems.append(f"{file} reads a series that no rule records: {sorted(unknown)}")
for file, text in [*rule_texts.items(), ("the panels", queries)]:
    for name, matchers in re.findall(r"(tower_lock_\w+)\{([^{}]*)\}", text):
        known = scraped.get(plain({name}).pop(), {})
        for label, operator, value in re.findall(r'(\w+)(=~|!=|=)"([^"$]+)"', matchers):
            values = set(value.split("|")) if operator == "=~" else {value}
            if label != "le" and label in known and not values <= known[label]:
                problems.append(f"{file}: {name} never has {label} {sorted(values - known[label])}")
            elif label not in known and label not in ("le", "cluster", "namespace", "job", "instance"):
                problems.append(f"{file}: {name} has no label {label}")
if unknown := set(re.findall(r"\w+:tower_lock_\w+:\w+", (here / "RUNBOOK.md").read_text())) - recorded:
    problems.append(f"RUNBOOK.md names a series that no rule records: {sorted(unknown)}")
same("RUNBOOK.md", set(re.findall(r"^## (TowerLock\w+)$", (here / "RUNBOOK.md").read_text(), re.M)), alerts)
same("the table of reasons in RUNBOOK.md",
     set(re.findall(r"^\| `(\w+)` ", (here / "RUNBOOK.md").read_text().split("\n## TowerLockLost\n")[1].split("\n## ")[0], re.M)),
     scraped["tower_lock_lost_total"]["reason"])
same("the table of alerts in RUNBOOK.md",
     set(re.findall(r"^\| \[(TowerLock\w+)\]", (here / "RUNBOOK.md").read_text(), re.M)), alerts)
tests = "\n".join((rule_tests / name).read_text() for name in ("alerts.yml", "slow.yml", "jobs.yml"))
tested = {a for a in alerts if re.search(rf"alertname: {a}\n +exp_alerts", tests)}
silent = {a for a in alerts if re.search(rf"alertname: {a}(\}}|\n(?! +exp_alerts))", tests)}
same("the set of tests that fire", tested, alerts)
same("the set of tests that stay silent", silent, alerts)
same("the set of tests with two namespaces",
     set(re.findall(r'alertname="(\w+)"', (rule_tests / "namespaces.yml").read_text())), alerts)

# Conventions of the alerts.
for file, text in rule_texts.items():
    problems += [f"{file}: {clause} mixes clusters or namespaces"
                 for clause in re.findall(r"\b(?:by|on) \((?!cluster, namespace, )[^)]+\)", text)]
    for group in re.split(r"\n  - name: ", text)[1:]:
        rules = re.split(r"\n      - (?=alert|record)", group)[1:]
        if len(rules) > 20:
            problems.append(f"{file}: more than 20 rules in {group.splitlines()[0]}")
        for rule in (r for r in rules if r.startswith("alert")):
            name = rule.split()[1]
            expr = re.search(r"expr: \|\n((?: {10}.*\n)+)", rule)[1]
            labels = re.search(r"labels:\n((?: {10}.*\n)+)", rule)[1]
            for complaint, bad in (
                ("name", not re.fullmatch(r"([A-Z][a-z0-9]+)+", name) or len(name) > 40),
                ("severity", not re.search(r"severity: (critical|warning|info)\n", labels)),
                ("$value in a label", "$" in labels),
                ("summary", not re.search(r"summary: [A-Z][^{}]*\.\n", rule)),
                ("description", "$labels" not in rule.split("description:")[1]),
                ("runbook_url", f"RUNBOOK.md#{name.lower()}\n" not in rule + "\n"),
                ("no comparison", not re.search(r"[<>=]=? [\d(]|> on|unless", expr)),
                ("regex without a pattern", re.search(r'[=!]~"\w+"', expr)),
            ):
                if bad:
                    problems.append(f"{file}: {name}: {complaint}")

print("\n".join(problems))
print(f"{len(exposed)} metrics, {len(alerts)} alerts, {len(recorded)} recording rules, {len(problems)} problems")
sys.exit(bool(problems))
