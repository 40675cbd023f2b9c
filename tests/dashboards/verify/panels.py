#!/usr/bin/env python3
"""Runs every panel query as Grafana would, against a Prometheus that has scraped the product.

usage: panels.py loaded|quiet PROMETHEUS_URL JOB PHASES.json FRAMES_OUT DASHBOARD.json...
loaded: each query has to answer with at least one number, unless exceptions.txt names its metric.
quiet: each query has to answer, and no stat may show NaN.
The answers are written to FRAMES_OUT, which the pictures are drawn from.
"""
import json
import math
import pathlib
import re
import sys

from prometheus import Prometheus, panels, read_exceptions

mode, url, job, phases, out, *files = sys.argv[1:]
phases = json.load(open(phases))
prometheus = Prometheus(url)
still = read_exceptions(pathlib.Path(__file__).with_name("exceptions.txt"))
start, end = phases["warm-up"], phases["good again"]
seconds = round(end - start)
step = max(1, seconds // 240)
values = {
    "__rate_interval": f"{max(step + 1, 4)}s", "__range": f"{seconds}s",
    "cluster": ".*", "namespace": ".*", "job": job, "instance": ".+", "lock": ".+",
}


def fill_in(text, values):
    return re.sub(r"\$\{?(\w+)\}?", lambda match: values[match[1]], text)


def step_of(target):
    """The run lasts for minutes instead of an hour, so a bar with a minimum step is 3 s wide."""
    return max(step, 3) if "interval" in target else step


def run(target):
    own_step = step_of(target)
    expr = fill_in(target["expr"], values | {"__interval": f"{own_step}s"})
    if target.get("instant"):
        return prometheus.get("/api/v1/query", query=expr, time=end)
    return prometheus.get("/api/v1/query_range", query=expr, start=start, end=end, step=own_step)


problems, count, frames = [], 0, []
for file in files:
    board = json.load(open(file))
    for variable in board["templating"]["list"]:
        if variable["type"] != "query":
            continue
        selector, label = re.fullmatch(r"label_values\((.+), *(\w+)\)", variable["query"]["query"]).groups()
        answer = prometheus.get(f"/api/v1/label/{label}/values",
                                **{"match[]": fill_in(selector, values), "start": start, "end": end})
        if answer["status"] != "success" or not answer.get("data") and variable.get("allValue") != ".*":
            problems.append(f"{board['uid']}: variable {variable['name']} has no values")
    if board["uid"] == "tower-lock-detail":
        values["lock"] = "orders"  # the lock that has the load
    for panel in panels(board):
        for target in panel["targets"]:
            count += 1
            where = f"{board['uid']} '{panel['title']}' {target['refId']}"
            answer = run(target)
            if answer["status"] != "success":
                problems.append(f"{where}: {answer['error']}")
                continue
            result = answer["data"]["result"]
            numbers = [float(v) for series in result for _, v in series.get("values") or [series["value"]]]
            frames.append({"dashboard": board["uid"], "panel": panel["id"], "refId": target["refId"],
                           "legend": target["legendFormat"], "step": step_of(target), "result": result})
            if mode == "quiet":
                if panel["type"] == "stat" and any(map(math.isnan, numbers)):
                    problems.append(f"{where}: NaN without traffic")
            elif not any(map(math.isfinite, numbers)):
                names = set(re.findall(r"tower_lock_\w+?(?=(?:_bucket|_sum|_count)?\{)", target["expr"]))
                if not names & still.keys():
                    problems.append(f"{where}: empty")

json.dump({"start": start, "end": end, "frames": frames}, open(out, "w"))
print("\n".join(problems))
print(f"{count} queries, {len(problems)} problems")
sys.exit(bool(problems))
