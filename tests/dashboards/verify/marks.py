#!/usr/bin/env python3
"""Checks that the annotations mark each lost lock and each firing alert at every zoom level, and nothing else.

usage: marks.py DASHBOARD.json...
"""
import collections
import itertools
import json
import pathlib
import random
import sys
from collections.abc import Iterator
from dataclasses import dataclass

from counts import END, Process, scrapes
from history import EPOCH, SCRAPE_INTERVALS, Series, View, prometheus_with, query_range
from prometheus import Prometheus

TIMINGS = 40
STEPS = (5, 60, 120, 300, 900, 3600)
# Grafana 10 and 11 send an annotation's query without an interval. Their server widens the step, but computes
# $__rate_interval from its default interval of 1 s. See annotationQuery in their Prometheus data source.
VIEWS = {"current Grafana": [View(step) for step in STEPS], "Grafana 11": [View(step, sent_interval=1) for step in STEPS]}
LOST, ALERTS = "Lock lost", "Firing lock alerts"


@dataclass
class Case:
    annotation: str
    name: str
    series: Series  # `%s` in its name stands for the labels that tell the cases apart
    event: tuple[float, float] | None  # when it began, and the time by which Prometheus had seen its end


def losses(at: int, first: float, interval: int) -> Iterator[Case]:
    before, after = at - interval - 1, at + interval + 1
    for name, processes, has_loss in [
        ("one loss", [Process([at])], True),
        ("loss before its pod ends", [Process([at], end=after)], True),
        ("loss on a new pod", [Process([at], start=before)], True),
        ("loss before a restart", [Process([at], end=after), Process(start=after)], True),
        ("loss after a restart", [Process(end=before), Process([at], start=before)], True),
        ("no loss", [Process()], False),
        # These losses are older than the first scrape.
        ("old losses", [Process([-1, -1])], False),
        ("old losses and a restart", [Process([-1, -1], end=at), Process(start=at)], False),
        ("old losses and a gap in the scrapes", [Process([-1, -1], unreachable=range(at, at + 1200))], False),
    ]:
        series = ('tower_lock_lost_total{%s,reason="deleted"}', list(scrapes(processes, first, interval)))
        yield Case(LOST, name, series, (at, after) if has_loss else None)


def alerts(at: int, first: float, interval: int) -> Iterator[Case]:
    """Rules are evaluated every `interval`."""
    for name, alert, state, seconds, is_marked in [
        ("alert of five minutes", "TowerLockLost", "firing", 300, True),
        ("alert of one evaluation", "TowerLockStoreDown", "firing", interval, True),
        ("pending alert", "TowerLockStoreDown", "pending", 300, False),
        ("alert of other rules", "DiskFull", "firing", 300, False),
    ]:
        times = [at + first + offset for offset in range(0, seconds, interval)]
        series = (f'ALERTS{{%s,alertname="{alert}",alertstate="{state}"}}', [(time, 1) for time in times])
        yield Case(ALERTS, name, series, (times[0], times[-1]) if is_marked else None)


def all_cases() -> Iterator[Case]:
    """The first timing has scrapes exactly at the steps."""
    choices = random.Random(1)
    for interval, timing in itertools.product(SCRAPE_INTERVALS, range(TIMINGS)):
        first = choices.randrange(interval) + 0.5 if timing else 0
        at = choices.randrange(900, 2100)
        yield from losses(at, first, interval)
        yield from alerts(at, first, interval)


def fault(case: Case, marks: list[float], step: int) -> str | None:
    if case.event is None:
        return "marked" if marks else None
    if not marks:
        return "not marked"
    # The limit that dashboards/README.md states.
    if marks[0] < case.event[0] or marks[-1] > case.event[1] + max(step + 60, 240):
        return "marked at the wrong time"
    return "marked with gaps" if any(later - earlier > step for earlier, later in itertools.pairwise(marks)) else None


def faults(prometheus: Prometheus, cases: list[Case], annotation: dict, view: View) -> Iterator[str]:
    request = view.request({"expr": annotation["expr"], "interval": annotation["step"]})
    marks = {int(series["metric"]["lock"]): [at - EPOCH for at, value in series["values"] if float(value) > 0]
             for series in query_range(prometheus, request, 0, END)["result"]}
    for lock, case in enumerate(cases):
        if case.annotation == annotation["name"] and (found := fault(case, marks.get(lock, []), request["step"])):
            yield f"step {request['step']} s: {case.name}: {found}"


def main() -> None:
    boards = [json.loads(pathlib.Path(file).read_text()) for file in sys.argv[1:]]
    annotations = [annotation for board in boards for annotation in board["annotations"]["list"] if "expr" in annotation]
    assert collections.Counter(annotation["name"] for annotation in annotations) == {LOST: len(boards), ALERTS: len(boards)}
    cases = list(all_cases())
    history = ((case.series[0] % f'job="shop",instance="a",lock="{lock}"', case.series[1]) for lock, case in enumerate(cases))
    with prometheus_with(history) as prometheus:
        problems = collections.Counter(f"{grafana}, {found}" for grafana, views in VIEWS.items() for view in views
                                       for annotation in annotations for found in faults(prometheus, cases, annotation, view))
    for problem, count in problems.items():
        print(f"{problem} ({count} times)")
    print(f"{len(annotations)} annotations, {len(cases)} histories, {len(STEPS)} steps, {problems.total()} wrong")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
