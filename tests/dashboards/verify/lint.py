#!/usr/bin/env python3
"""Checks the rules of grafana/dashboard-linter, and other causes of a failed import or an unreadable panel.

usage: lint.py PROMETHEUS_URL METRICS.txt DASHBOARD.json...
METRICS.txt is a scrape of the product; the Prometheus parses the queries.
"""
import json
import re
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable

from prometheus import panels

url, metrics, *files = sys.argv[1:]
UNITS = {"none", "short", "percentunit", "s", "ops", "reqps", "bool_on_off", "string"}
SELECTOR = re.compile(r"([a-zA-Z_:][a-zA-Z0-9_:]*)\{([^{}]*)\}")
TYPES = dict(re.findall(r"^# TYPE (\S+) (\S+)$", open(metrics).read(), re.M))
KNOWN = {name + suffix for name, kind in TYPES.items()
         for suffix in (("_bucket", "_sum", "_count") if kind == "histogram" else ("",))}
KNOWN.add("up")  # from Prometheus itself
problems = []


def syntax_error(expr):
    for variable, value in (("$__rate_interval", "29m"), ("$__range", "31m"), ("$__interval", "37m")):
        expr = expr.replace(variable, value)
    data = urllib.parse.urlencode({"query": expr}).encode()
    try:
        urllib.request.urlopen(f"{url}/api/v1/format_query", data=data).close()
    except urllib.error.HTTPError as error:
        return json.load(error)["error"]


def check_settings(board, say):
    for key in ("uid", "title", "description", "tags", "schemaVersion", "time", "refresh"):
        if not board.get(key):
            say(f"no {key}")
    if not re.fullmatch(r"[a-zA-Z0-9_-]{1,40}", board.get("uid", "")):
        say("uid that Grafana refuses")
    if board.get("id", 0) is not None:
        say("id has to be null")
    if "__inputs" in board:
        say("__inputs stay unresolved when the file is provisioned")
    if board.get("editable") is not False:
        say("editable")
    required = {(r["type"], r["id"]) for r in board.get("__requires", [])}
    needed = {("grafana", "grafana"), ("datasource", "prometheus")} | {("panel", p["type"]) for p in panels(board)}
    if required != needed:
        say(f"__requires differs: {required ^ needed}")


def check_variables(board, say):
    variables = {v["name"]: v for v in board["templating"]["list"]}
    sources = [v for v in variables.values() if v["type"] == "datasource"]
    if [(v["name"], v["label"], v["query"]) for v in sources] != [("datasource", "Data source", "prometheus")]:
        say("template-datasource-rule")
    if any(v.get("current", {}).get("value") != "default" for v in sources):
        say("the dashboard would open on the first data source instead of the default one")
    # The linter wants ".+" for jobs too. But then, panels with `up` would show services without locks.
    for name, all_value in (("cluster", ".*"), ("namespace", ".*"), ("job", None), ("instance", ".+")):
        v = variables.get(name)
        if not v or v["type"] != "query" or v["label"] != name.title() or not v["multi"] or v.get("allValue") != all_value:
            say(f"template-{name}-rule")
    for v in variables.values():
        if v["type"] == "query":
            if v["refresh"] != 2:
                say(f"template-on-time-change-reload-rule: {v['name']}")
            if v["datasource"]["uid"] != "${datasource}":
                say(f"variable {v['name']} has a fixed data source")
            if not re.fullmatch(r"label_values\(.+, \w+\)", v["query"]["query"]):
                say(f"template-label-promql-rule: {v['name']}")
    return variables


def check_template(template: str, say: Callable[[str], None]) -> None:
    if optional := {"cluster", "namespace"} & set(re.findall(r"\{\{(\w+)\}\}", template)):
        say(f"{template!r} prints {sorted(optional)}, which a series can lack")


def check_annotation_windows(expr: str, say: Callable[[str], None]) -> None:
    """Grafana widens the step with the time range. An event between two steps is marked only if a window spans them.

    A range with `offset $__interval` only finds a counter's value at the previous step, so it may have a fixed length.
    """
    ranges = re.findall(r"\w\{[^{}]*\}(?:\[([^\]]*)\])?( offset \$__interval\b)?", expr)
    windows = {window or "none" for window, offset in ranges if not offset}
    if windows - {"$__interval"} != {"$__rate_interval"}:
        say(f"does not follow the step: it needs the window $__rate_interval, and no fixed one, but has {sorted(windows)}")


def check_annotations(board: dict, say: Callable[[str], None]) -> None:
    """Grafana prints the name of a label that is missing. Of the labels of alerts, only two are always there."""
    for annotation in board["annotations"]["list"]:
        if expr := annotation.get("expr"):
            if error := syntax_error(expr):
                say(f"annotation {annotation['name']}: {error}")
            check_annotation_windows(expr, lambda text, name=annotation["name"]: say(f"annotation {name} {text}"))
            present = {"alertname", "severity"} if "ALERTS" in expr else set(re.search(r"by \((.*?)\)", expr)[1].split(", "))
            present |= set(re.findall(r'^label_join\(.*[})], "(\w+)"', expr))
            if missing := set(re.findall(r"\{\{(\w+)\}\}", annotation["titleFormat"] + annotation["textFormat"])) - present:
                say(f"annotation {annotation['name']} prints {sorted(missing)}, which a series can lack")


def check_layout(board, say):
    ids = [p["id"] for top in board["panels"] for p in (top, *top.get("panels", []))]
    if len(set(ids)) != len(ids):
        say("panel id used twice")
    titles = [p["title"] for p in panels(board)]
    if len(set(titles)) != len(titles):
        say("panel title used twice")
    for group in (board["panels"], *(top["panels"] for top in board["panels"] if top.get("panels"))):
        check_positions(group, say)


def check_positions(everything, say):
    for i, p in enumerate(everything):
        a = p["gridPos"]
        if a["x"] + a["w"] > 24:
            say(f"'{p['title']}' is wider than the grid")
        if p["type"] == "stat" and a["w"] <= 3 and len(p["title"]) > 14:
            say(f"title '{p['title']}' would be cut")
        for q in everything[:i]:
            b = q["gridPos"]
            if (a["x"] < b["x"] + b["w"] and b["x"] < a["x"] + a["w"]
                    and a["y"] < b["y"] + b["h"] and b["y"] < a["y"] + a["h"]):
                say(f"'{p['title']}' overlaps '{q['title']}'")


def check_panel(panel, variables, say):
    if not panel.get("title") or not panel.get("description"):
        say("panel-title-description-rule")
    if (panel.get("datasource") or {}).get("uid") != "${datasource}":
        say("panel-datasource-rule")
    if not panel.get("targets"):
        say("panel-no-targets-rule")
    unit = panel["fieldConfig"]["defaults"].get("unit") or panel["options"].get("yAxis", {}).get("unit")
    if unit not in UNITS:
        say(f"panel-units-rule: {unit}")
    # With any other unit, Grafana formats each text that it can parse as a number.
    if panel["type"] == "table" and unit != "string":
        say(f"the unit {unit} would show a label such as 2024 or 007 as a number")
    if len({t["refId"] for t in panel["targets"]}) != len(panel["targets"]):
        say("refId used twice")
    if panel["type"] == "stat":
        if not all(target.get("instant") for target in panel["targets"]):
            say("a tile would keep the last value of instances that are gone")
        if panel["fieldConfig"]["defaults"]["thresholds"]["steps"][0]["color"] != "text":
            say("a tile without data would have a colour")
    for target in panel["targets"]:
        check_target(panel, target, variables, say)


def check_target(panel, target, variables, say):
    expr = target["expr"]
    if (target.get("datasource") or {}).get("uid") != "${datasource}":
        say("target has a fixed data source")
    if error := syntax_error(expr):
        return say(f"target-promql-rule: {error}: {expr}")
    selectors = SELECTOR.findall(expr)
    if not selectors:
        say(f"no selector in {expr}")
    for name, matchers in selectors:
        for label in ("cluster", "namespace", "job", "instance"):
            if f'{label}=~"${label}"' not in matchers:
                say(f"target-{label}-rule: {name}")
        if name not in KNOWN:
            say(f"{name} is not scraped")
        for variable in re.findall(r"\$\{?(\w+)", matchers):
            if variable not in variables:
                say(f"unknown variable ${variable}")
    for window in re.findall(r"\brate\([^\[\]]*\[([^\]]+)\]", re.sub(r'"[^"]*"', '""', expr)):
        # A burn rate is defined by its own windows.
        if window != "$__rate_interval" and not panel["title"].startswith("Error budget"):
            say(f"target-rate-interval-rule: {window}")
    for name in re.findall(r"(\w+_total)\{[^{}]*\}(?!\[| offset )", expr):
        say(f"target-counter-agg-rule: {name}")
    if "histogram_quantile" in expr and "by (le" not in expr:
        say("quantile without le")
    if panel["type"] == "timeseries" and not target.get("legendFormat"):
        say("no legend")
    check_template(target.get("legendFormat", ""), say)


uids = set()
for file in files:
    board = json.load(open(file))
    say = lambda text: problems.append(f"{board.get('uid')}: {text}")
    check_settings(board, say)
    variables = check_variables(board, say)
    check_annotations(board, say)
    check_layout(board, say)
    for panel in panels(board):
        check_panel(panel, variables, lambda text: say(f"'{panel.get('title')}': {text}"))
    if board.get("uid") in uids:
        say("uid used twice")
    uids.add(board.get("uid"))
print("\n".join(problems))
print(f"{len(files)} dashboards, {len(problems)} problems")
sys.exit(bool(problems))
