#!/usr/bin/env python3
"""Checks that the bars of each panel that counts events add up to the events that happened.

usage: counts.py METRICS.txt DASHBOARD.json...
METRICS.txt is a scrape of the product, from which the counters get their labels.
"""
import collections
import json
import pathlib
import random
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from history import SCRAPE_INTERVALS, Series, View, prometheus_with, query_range
from prometheus import Prometheus, panels

EARLIEST, END = -120, 3600  # The graphs begin at 0.
TIMINGS = 40
# Grafana's intervals for ranges of about an hour, 12 hours, a day, 7 days and 30 days.
VIEWS = [View(interval) for interval in (5, 60, 120, 1200, 3600)]
HEADLINES = ("Lost locks by reason", "Failed releases")
JOB_RUNS = "tower_lock_job_runs_total"


@dataclass
class Process:
    events: Sequence[int] = ()
    start: int = 0
    end: int = END
    instance: str = "a"
    unreachable: range = range(0)
    exports_zero: bool = True


@dataclass
class Case:
    name: str
    processes: list[Process]
    missed: int = 0  # a limit that dashboards/README.md states, which job runs do not have
    only_counter: str | None = None
    widest_bar: int = END

    def applies_to(self, counter: str, view: View) -> bool:
        return self.only_counter in (None, counter) and view.interval <= self.widest_bar

    def expected(self, counter: str) -> int:
        return sum(len(process.events) for process in self.processes) - (0 if counter == JOB_RUNS else self.missed)


def cases(at: int, interval: int) -> list[Case]:
    """Each case has an event or a disruption at the time `at`. One scrape happens in any `interval`."""
    before, after = at - interval - 1, at + interval + 1
    return [
        Case("one event", [Process([at])]),
        # The process is older than the first bar, because a bar in which it starts is only an estimate.
        Case("steady events", [Process(range(at - 700, at + 1300, 23), start=EARLIEST)]),
        Case("burst on two pods", [Process(range(at, at + 38, 2)), Process([at], instance="b")]),
        Case("event before its pod ends", [Process([at], end=after)]),
        Case("event on a new pod", [Process(end=before), Process([at], start=before, instance="b")]),
        Case("event before a restart", [Process([at], end=after), Process(start=after)]),
        Case("event after a restart", [Process(end=before), Process([at], start=before)]),
        Case("event in a pause of a minute", [Process([at], unreachable=range(at - 30, at + 30))]),
        Case("event in a pause of 8 minutes", [Process([at], unreachable=range(at - 240, at + 240))]),
        Case("restart after earlier events", [Process([200, 300], end=at), Process(start=at)]),
        Case("gap of 20 minutes after earlier events", [Process([200, 300], unreachable=range(at, at + 1200))]),
        Case("series begins with its event", [Process([at], exports_zero=False)], missed=1),
        # Only run_once begins a series with an event. A wider bar would contain both processes, and is then only an estimate.
        Case("run_once fails 3 times, and once 20 minutes after a restart",
             [Process([200, 300, 400], end=at, exports_zero=False), Process([at + 1200], start=at, exports_zero=False)],
             only_counter=JOB_RUNS, widest_bar=1200),
    ]


def scrapes(processes: list[Process], first: float, interval: int) -> Iterator[tuple[float, int]]:
    for second in range(EARLIEST + int(first), END, interval):
        for process in processes:
            if process.start <= second < process.end and second not in process.unreachable:
                count = sum(event <= second for event in process.events)
                if count or process.exports_zero:
                    yield second + first % 1, count


def services() -> Iterator[tuple[Case, float, int]]:
    """Each case with the time of its first scrape, and its scrape interval. The first timing has scrapes exactly at the steps."""
    choices = random.Random(1)
    for interval in SCRAPE_INTERVALS:
        for timing in range(TIMINGS):
            first = choices.randrange(interval) + 0.5 if timing else 0
            yield from ((case, first, interval) for case in cases(choices.randrange(900, 2100), interval))


SERVICES = list(services())


def history(labels: dict[str, str]) -> Iterator[Series]:
    for job, (case, first, interval) in enumerate(SERVICES):
        for instance in {process.instance for process in case.processes}:
            samples = list(scrapes([process for process in case.processes if process.instance == instance], first, interval))
            yield from ((f'{counter}{{job="{job}",instance="{instance}",{own}}}', samples) for counter, own in labels.items())


def counting_targets(files: list[str]) -> Iterator[tuple[str, str, dict]]:
    """The title, counter and target of each graph whose legend shows sums, and of the headline graphs in any case."""
    for file in files:
        for panel in panels(json.loads(pathlib.Path(file).read_text())):
            if panel["title"] in HEADLINES or panel["options"].get("legend", {}).get("calcs") == ["sum"]:
                yield from ((panel["title"], re.search(r"tower_lock_\w+_total", target["expr"])[0], target) for target in panel["targets"])


def wrong_totals(prometheus: Prometheus, counter: str, target: dict, view: View) -> Iterator[str]:
    request = view.request(target)
    # One query returns the bars of all services.
    request["query"] = re.sub(r"^sum (by \()?", lambda match: "sum by (job, " if match[1] else "sum by (job) ", request["query"])
    shown = collections.Counter()
    for series in query_range(prometheus, request, 0, END)["result"]:
        shown[int(series["metric"]["job"])] += sum(float(value) for _, value in series["values"])
    for job, (case, _, interval) in enumerate(SERVICES):
        if case.applies_to(counter, view) and shown[job] != case.expected(counter):
            fault = "nothing" if shown[job] == 0 else "too few" if shown[job] < case.expected(counter) else "too many"
            yield f"{case.name}, scraped every {interval} s, interval {view.interval} s: shows {fault}"


def main() -> None:
    metrics, *files = sys.argv[1:]
    targets = list(counting_targets(files))
    assert {title for title, _, _ in targets} > set(HEADLINES)
    exported = dict(re.findall(r"^(\w+)\{(.*)\}", pathlib.Path(metrics).read_text(), re.MULTILINE))
    labels = {counter: exported[counter] for _, counter, _ in targets}
    labels["tower_lock_releases_total"] = 'lock="orders",outcome="error"'
    with prometheus_with(history(labels)) as prometheus:
        problems = collections.Counter(f"{title}: {problem}" for title, counter, target in targets for view in VIEWS
                                       for problem in wrong_totals(prometheus, counter, target, view))
    for problem, count in problems.items():
        print(f"{problem} in {count} of {TIMINGS} timings")
    totals = sum(case.applies_to(counter, view) for _, counter, _ in targets for view in VIEWS for case, _, _ in SERVICES)
    print(f"{len(targets)} queries, {totals} totals, {problems.total()} wrong")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
