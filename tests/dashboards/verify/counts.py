#!/usr/bin/env python3
"""Checks with promtool that each panel that counts events shows every event once.

usage: counts.py METRICS.txt DASHBOARD.json...
METRICS.txt is a scrape of the product, from which the counters get their labels.
Bars must add up to the number of events. A line that names its window must rise to that number.
"""
import json
import pathlib
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from prometheus import panels

END = 3600  # All times are in seconds.
RESOLUTION = 5
TOLERANCE = 0.05
# The steps that Grafana chooses for an hour, for 6 hours and for 7 days, by scrape interval.
# Grafana assumes an interval of 15 s unless the data source is configured with another one.
STEPS = {15: (15, 60, 600), 30: (15, 1200)}
ASSUMED_INTERVAL = 15


@dataclass
class Process:
    events: Sequence[int] = ()
    start: int = 0
    end: int = END
    instance: str = "a"
    first_scrape: int = 5
    unreachable: range = range(0)
    exports_zero: bool = True


CASES = {
    "no event": [Process()],
    "one event": [Process([1501])],
    "one event between the scrapes of two steps": [Process([1199])],
    "scrapes exactly at the steps": [Process([1199, 1201], first_scrape=0)],
    "burst of 19": [Process(range(1181, 1219, 2))],
    "steady events": [Process(range(100, 3400, 7))],
    "series begins with its event": [Process([1501], exports_zero=False)],
    "event during a gap in the scrapes": [Process([100, 1501], unreachable=range(700, 2500))],
    "instance ends after its event": [Process([1301], end=1340)],
    "event before the first scrape of a new instance": [Process(end=1400), Process([1501], start=1500, instance="b")],
    "restart within a step": [Process([100, 200, 1441], end=1480), Process([1501], start=1480)],
    "restart between two steps": [Process([100], end=1200), Process([1301, 1401], start=1200)],
    "new process overtakes the old count": [Process([100], end=1300), Process([1401, 1501, 1601], start=1300)],
    "crash loop": [Process([start + 61], start, start + 150) for start in range(900, 2700, 200)],
}
# Both instances have an event at the same time, but Prometheus sees the two in different steps.
TWO_INSTANCES = [Process([1192]), Process([1192], instance="b", first_scrape=10)]
# As with run_once: after a restart, the series is absent until it has its old value again.
RETURNING_SERIES = [Process([100], end=1100), Process([1501], start=1100, exports_zero=False)]
# Prometheus has deleted the early scrapes, or has only just begun to scrape the service.
OLD_PROCESS = [Process([100, 200, 300, 2501], unreachable=range(1300))]


@dataclass
class Query:
    name: str
    expr: str
    counter: str
    is_bars: bool


def counting_queries(files: list[str]) -> Iterator[Query]:
    """The queries of all graphs that draw a counter as neither a rate nor a ratio."""
    for file in files:
        for panel in panels(json.loads(pathlib.Path(file).read_text())):
            defaults = panel["fieldConfig"]["defaults"]
            if panel["type"] != "timeseries" or defaults["unit"] != "short":
                continue
            for target in panel["targets"]:
                counter = re.search(r"tower_lock_\w+_total", target["expr"])
                if counter and " / " not in target["expr"]:
                    is_bars = defaults["custom"]["drawStyle"] == "bars"
                    assert is_bars or "last hour" in panel["title"], f"{panel['title']} does not name its window"
                    yield Query(f"{panel['title']} {target['refId']}", target["expr"], counter[0], is_bars)


def scrapes(processes: list[Process], interval: int) -> tuple[str, str]:
    """The values of a counter and of build_info for one instance, in promtool's notation."""
    counter, info = (["_"] * (END // RESOLUTION) for _ in range(2))
    for at in range(processes[0].first_scrape, END, interval):
        cell = at // RESOLUTION
        counter[cell] = info[cell] = "stale"
        for process in processes:
            if process.start <= at < process.end and at not in process.unreachable:
                info[cell] = "1"
                count = sum(event <= at for event in process.events)
                if count or process.exports_zero:
                    counter[cell] = str(count)
    return " ".join(counter), " ".join(info)


def input_series(processes: list[Process], interval: int, labels: dict[str, str]) -> Iterator[dict[str, str]]:
    for instance in {process.instance for process in processes}:
        counter, info = scrapes([process for process in processes if process.instance == instance], interval)
        target = f'job="shop",instance="{instance}"'
        yield {"series": f"tower_lock_build_info{{{target}}}", "values": info}
        for name, own_labels in labels.items():
            yield {"series": f"{name}{{{target},{own_labels}}}", "values": counter}


def check(case: str, query: Query, step: int, expected: int) -> dict[str, str]:
    """A query that returns how many events the panel shows too many or too few, if that is over the tolerance."""
    rate_interval = max(step + ASSUMED_INTERVAL, 4 * ASSUMED_INTERVAL)
    expr = query.expr.replace("$__interval", f"{step}s").replace("$__rate_interval", f"{rate_interval}s")
    expr = re.sub(r"\$\w+", ".*", expr)
    shown = f"sum({'sum' if query.is_bars else 'max'}_over_time(({expr})[{END}s:{step}s])) or vector(0)"
    subject = f"{query.name}: {case}, step {step} s: {expected} events, off by"
    wrong = f"abs(({shown}) - {expected}) > {expected * TOLERANCE}"
    return {"expr": f'label_replace({wrong}, "wrong", "{subject}", "", "")', "eval_time": f"{END}s"}


def cases(queries: list[Query]) -> Iterator[tuple[str, list[Process], list[int]]]:
    """The name and processes of each case, and the number of events that each query has to show."""
    for name, processes in CASES.items():
        yield name, processes, [sum(len(process.events) for process in processes)] * len(queries)
    # Each instance reports the same missed tick.
    yield "two instances", TWO_INSTANCES, [1 if "missed_ticks" in query.counter else 2 for query in queries]
    # The window of a line contains both processes, and shows no restart because the value never drops.
    yield "series returns after a restart", RETURNING_SERIES, [2 if query.is_bars else 1 for query in queries]
    # A job often runs before the first scrape of a new service, so its panel includes earlier runs.
    yield "process older than the data", OLD_PROCESS, [4 if "job_runs" in query.counter else 1 for query in queries]


def main() -> None:
    metrics, *files = sys.argv[1:]
    queries = list(counting_queries(files))
    assert queries, "no panel counts events"
    exported = dict(re.findall(r"^(\w+)\{(.*)\}", pathlib.Path(metrics).read_text(), re.MULTILINE))
    labels = {query.counter: exported[query.counter] for query in queries}
    tests = [{
        "interval": f"{RESOLUTION}s",
        "input_series": list(input_series(processes, interval, labels)),
        "promql_expr_test": [check(f"{name}, scraped every {interval} s", query, step, count)
                             for query, count in zip(queries, counts, strict=True) for step in steps],
    } for name, processes, counts in cases(queries) for interval, steps in STEPS.items()]
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"evaluation_interval": f"{END}s", "tests": tests}, file)
        file.flush()
        result = subprocess.run(["promtool", "test", "rules", file.name], capture_output=True, text=True, check=False)
    report = result.stdout + result.stderr
    problems = [f"{subject} {float(by):.3g}" for subject, by in re.findall(r'got: \{wrong="(.*)"\} (\S+)', report)]
    print("\n".join(problems) or report)
    print(f"{len(queries)} queries, {sum(len(test['promql_expr_test']) for test in tests)} checks, {len(problems)} problems")
    sys.exit(result.returncode)


if __name__ == "__main__":
    main()
