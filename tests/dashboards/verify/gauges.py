#!/usr/bin/env python3
"""Checks that each graph of a gauge shows a short incident in a week's view, and the plain gauge in a short view.

usage: gauges.py METRICS.txt DASHBOARD.json...
METRICS.txt is a scrape of the product, which says which metrics are gauges.
"""
import bisect
import itertools
import json
import pathlib
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass

from history import EPOCH, Series, View, prometheus_with, query_range
from prometheus import Prometheus, panels

MINUTE, HOUR, WEEK = 60, 3600, 7 * 86_400
# Each incident has pods of its own. The 60 offsets cover each second of a minute and all parts of an hour.
INCIDENTS = [HOUR + 2 * HOUR * i + 61 * i for i in range(60)]
LIFE = 15 * MINUTE  # of a pod, before its incident and after the incident's start
LOOKBACK = 5 * MINUTE  # A made-up history has no staleness markers, so Prometheus repeats a series' last value for this long.
# Grafana's intervals for a day, 7 days and 30 days.
LONG_STEPS = (120, 900, 3600)
SHORT_STEPS = (5, 15, 30, 60)
PERIOD = 600


@dataclass(frozen=True)
class Service:
    scrape: int
    incident: int = 2 * MINUTE

    @property
    def job(self) -> str:
        return f"{self.scrape}-{self.incident}"


SERVICES = [Service(15), Service(30), Service(60), Service(15, incident=15)]


@dataclass(frozen=True)
class Line:
    """`plain` is the query without the worst value. The ranges include their ends. Without `healthy`, only an incident has points."""
    plain: str
    healthy: tuple[int, int] | None
    incident: tuple[int, int]
    reads_each_scrape: bool = False


SUCCESS, DEADLINE = (f"max by (lock) (tower_lock_job_{name}_timestamp_seconds{{%s}} < +Inf)" for name in ("last_success", "deadline"))
LINES = {
    # Two pods are down, one after the other. A sum of peaks would show 2.
    ("Instances that do not answer", "A"): Line("sum (1 - up{%s})", (0, 0), (1, 1)),
    ("Instances that do not answer", "B"): Line("1 - up{%s} > 0", None, (1, 1), reads_each_scrape=True),
    ("Oldest hold by instance", "A"): Line("tower_lock_oldest_hold_seconds{%s}", (10, 10), (90, 90), reads_each_scrape=True),
    ("Store by instance", "A"): Line("tower_lock_store_up{%s}", (1, 1), (0, 0), reads_each_scrape=True),
    ("Changes are pushed", "A"): Line("tower_lock_watch_up{%s}", (1, 1), (0, 0), reads_each_scrape=True),
    # Two lock names have a peak, one after the other. A sum of peaks would show 14 and 28.
    ("Held and waiting by instance", "A"): Line("sum by (instance) (tower_lock_held{%s})", (2, 2), (8, 8)),
    ("Held and waiting by instance", "B"): Line("sum by (instance) (tower_lock_waiting{%s})", (4, 4), (16, 16)),
    # A healthy job has succeeded just before each scrape. The second pod never learns of a success after its start.
    ("Time since a job's last success", "A"): Line(f"time() - {SUCCESS} and {DEADLINE}", (0, 60), (70, 180)),
    ("Time to a job's deadline", "A"): Line(f"{DEADLINE} - time()", (5, 65), (-115, -5)),
    ("Time to a job's deadline", "B"): Line(f"-max by (lock) (tower_lock_job_period_seconds{{%s}}) and {DEADLINE} < time()",
                                            None, (-PERIOD, -PERIOD)),
}


def pods(service: Service, start: int) -> Iterator[Series]:
    """The series around the incident that begins at `start`."""
    scrapes = range(start - LIFE, start + LIFE, service.scrape)
    incident = range(start, start + service.incident)
    afterwards = range(incident.stop, incident.stop + service.incident)

    def series(name: str, values: list[float | str], pod: str = "a", lock: str = "") -> Series:
        # The half second keeps each scrape off the edge of a window, which Prometheus 2 and 3 treat differently.
        labels = f'job="{service.job}",instance="{pod}{start}"' + (f',lock="{lock}{start}"' if lock else "")
        return f"{name}{{{labels}}}", [(at + 0.5, value) for at, value in zip(scrapes, values, strict=True)]

    def gauge(healthy: int, bad: int, when: range = incident) -> list[float | str]:
        return [bad if at in when else healthy for at in scrapes]

    yield series("tower_lock_build_info", gauge(1, 1))
    yield series("up", gauge(1, 0))
    yield series("up", gauge(1, 0, afterwards), pod="b")
    yield series("tower_lock_oldest_hold_seconds", gauge(10, 90), lock="orders")
    yield series("tower_lock_store_up", gauge(1, 0))
    yield series("tower_lock_watch_up", [0 if at in incident else 1 if at in afterwards else "NaN" for at in scrapes])
    for lock, when in (("orders", incident), ("carts", afterwards)):
        yield series("tower_lock_held", gauge(1, 7, when), lock=lock)
        yield series("tower_lock_waiting", gauge(2, 14, when), lock=lock)
    successes = [EPOCH + (start - service.scrape if at in incident else at) for at in scrapes]
    for pod, known in (("a", successes), ("b", successes[:1] * len(scrapes))):
        yield series("tower_lock_job_last_success_timestamp_seconds", [at + 0.5 for at in known], pod, "bills")
        yield series("tower_lock_job_deadline_timestamp_seconds", [at + 65.5 for at in known[:-1]] + ["+Inf"], pod, "bills")
        yield series("tower_lock_job_period_seconds", gauge(PERIOD, PERIOD), pod, "bills")


def points(prometheus: Prometheus, request: dict, start: int, end: int) -> list[tuple[int, float]]:
    """The points of all series. Grafana draws nothing for NaN."""
    return sorted((at - EPOCH, float(value)) for series in query_range(prometheus, request, start, end)["result"]
                  for at, value in series["values"] if value != "NaN")


def is_in(value: float, limits: tuple[int, int] | None) -> bool:
    return limits is not None and limits[0] <= value <= limits[1]


def is_between(value: float, line: Line) -> bool:
    limits = (*line.incident, *(line.healthy or ()))
    return min(limits) <= value <= max(limits)


def long_view(prometheus: Prometheus, target: dict, line: Line, service: Service, step: int) -> Iterator[str]:
    shown = points(prometheus, View(step).request(target, service.job), 0, WEEK)
    # The second peak follows the first, and a value lasts until the next scrape.
    longest = 2 * service.incident + service.scrape + step
    found = set()
    for at, value in shown:
        start = INCIDENTS[bisect.bisect(INCIDENTS, at + LIFE) - 1]
        if not start - LIFE <= at <= start + LIFE + LOOKBACK + step:
            yield "shows a pod that is gone"
        elif not start < at <= start + longest:
            if not is_in(value, line.healthy):
                yield "shows an incident at the wrong time"
        elif is_in(value, line.incident):
            found.add(start)
        elif not is_between(value, line):
            yield "overstates an incident"
    if len(found) < len(INCIDENTS) and (line.reads_each_scrape or service.incident >= MINUTE):
        yield f"shows {len(found)} of {len(INCIDENTS)} incidents"


def short_view(prometheus: Prometheus, target: dict, line: Line, service: Service, step: int) -> Iterator[str]:
    """A step that is no longer than the scrape interval contains at most one sample, so the graph must show the plain gauge."""
    plain = {"query": line.plain.replace("%s", f'job="{service.job}"'), "step": step}
    request = View(step, source_interval=step).request(target, service.job)
    for start in INCIDENTS[::13]:
        hour = (start - HOUR // 2) // step * step, start + HOUR // 2
        if points(prometheus, request, *hour) != points(prometheus, plain, *hour):
            yield "differs from the plain gauge"


def problems(prometheus: Prometheus, panel: dict) -> Iterator[str]:
    if "at least a step long" not in panel["description"]:
        yield f"{panel['title']}: the description does not say how long an incident looks"
    if panel["fieldConfig"]["defaults"]["custom"]["stacking"]["mode"] != "none":
        yield f"{panel['title']}: a stack is a sum of peaks"
    for target, service in itertools.product(panel["targets"], SERVICES):
        line = LINES[panel["title"], target["refId"]]
        views = [(long_view, step) for step in LONG_STEPS] + [(short_view, step) for step in SHORT_STEPS if step <= service.scrape]
        for view, step in views:
            where = f"{panel['title']} {target['refId']}, scrape {service.scrape} s, incident {service.incident} s, step {step} s"
            yield from (f"{where}: {problem}" for problem in view(prometheus, target, line, service, step))


def graphs_of_gauges(metrics: str, files: list[str]) -> Iterator[dict]:
    """'Leaders' shows one sample for each step, because the highest values would show two leaders at each handover."""
    gauges = set(re.findall(r"^# TYPE (\w+) gauge$", metrics, re.MULTILINE)) | {"up"}
    for file in files:
        for panel in panels(json.loads(pathlib.Path(file).read_text())):
            read = {name for target in panel["targets"] for name in re.findall(r"(\w+)\{", target["expr"])}
            if panel["type"] == "timeseries" and read <= gauges and panel["title"] != "Leaders":
                yield panel


def main() -> None:
    metrics, *files = sys.argv[1:]
    graphs = list(graphs_of_gauges(pathlib.Path(metrics).read_text(), files))
    assert {(panel["title"], target["refId"]) for panel in graphs for target in panel["targets"]} == LINES.keys()
    with prometheus_with(series for service in SERVICES for start in INCIDENTS for series in pods(service, start)) as prometheus:
        found = sorted({problem for panel in graphs for problem in problems(prometheus, panel)})
    print("\n".join(found))
    print(f"{len(LINES)} queries, {len(INCIDENTS)} offsets, {len(found)} problems")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
