#!/usr/bin/env python3
"""Checks that 'Instances that do not answer' shows each target of our services that is down, and no other target of a shared job.

usage: silent.py tower-lock-overview.json
"""
import json
import pathlib
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass

from history import EPOCH, Series, View, prometheus_with, query_range
from prometheus import Prometheus, panels

MINUTE, HOUR, DAY = 60, 3600, 86_400
END = DAY + 5 * HOUR + 20 * MINUTE


@dataclass
class Target:
    instance: str
    down: range
    start: int = 0
    end: int = END
    has_locks: bool = True
    is_shown: bool = True
    service: str = 'job="kubernetes-pods",namespace="shop"'

    def series(self) -> Iterator[Series]:
        labels = f'{self.service},instance="{self.instance}"'
        scrapes = range(self.start, self.end, MINUTE)
        yield f"up{{{labels}}}", [(at, int(at not in self.down)) for at in scrapes]
        # Older instances are upgraded in place, so they have two series.
        for version, span in (("old", range(HOUR)), ("new", range(HOUR, END))):
            answered = [(at, 1) for at in scrapes if self.has_locks and at in span and at not in self.down]
            yield f'tower_lock_build_info{{{labels},version="{version}"}}', answered


def never_starts(instance: str, service: str = Target.service, is_shown: bool = True) -> Target:
    return Target(instance, range(6 * HOUR, END), start=6 * HOUR, is_shown=is_shown, service=service)


REPLACED = 'job="kubernetes-pods",cluster="eu",namespace="billing"'
TARGETS = [
    Target("healthy", range(0)),
    Target("frozen for a day", range(END - DAY, END)),
    Target("recovered", range(2 * HOUR, 3 * HOUR)),
    Target("frozen after its first scrape", range(END - 10 * MINUTE, END), start=END - 11 * MINUTE),
    never_starts("new pod alongside old ones"),
    Target("old pod", range(0), end=6 * HOUR, service=REPLACED),
    never_starts("new pod after the old one is gone", REPLACED),
    Target("old process without a namespace", range(0), end=7 * HOUR, service='job="plain"'),
    never_starts("new process without a namespace", 'job="plain"'),
    # No label tells this target from a pod of ours that never starts. The panel's description says so.
    Target("another application", range(HOUR, END), has_locks=False),
    Target("healthy", range(HOUR, END), has_locks=False, is_shown=False,
           service='job="kubernetes-pods",namespace="another application with the same address"'),
    never_starts("another cluster", 'job="kubernetes-pods",cluster="us",namespace="billing"', is_shown=False),
    never_starts("another job", 'job="database",namespace="shop"', is_shown=False),
    never_starts("no namespace", 'job="kubernetes-pods"', is_shown=False),
]
# Values of the variable Instance, which offers only instances that have exported lock metrics.
SELECTIONS = (".+", "healthy", "frozen for a day")


def problems(prometheus: Prometheus, panel: dict, step: int, selection: str) -> Iterator[str]:
    queries = [{"expr": target["expr"].replace("$instance", selection)} for target in panel["targets"]]
    targets = [target for target in TARGETS if target.is_shown and re.fullmatch(selection, target.instance)]
    shown = {(series["metric"].get("instance", "all"), at - EPOCH): float(value)
             for query in queries
             for series in query_range(prometheus, View(step).request(query), 0, END - 1)["result"]
             for at, value in series["values"]}
    expected = {}
    for at in range(0, END, step):
        down = [{target.instance for target in targets if time in target.down} for time in range(at, at - step, -MINUTE)]
        expected |= {(instance, at): 1 for instance in set().union(*down)} | {("all", at): max(map(len, down))}
    for name in sorted({name for (name, _), _ in shown.items() ^ expected.items()}):
        yield f"step {step} s, instance {selection}: the series '{name}' is wrong"


def main() -> None:
    board = json.loads(pathlib.Path(sys.argv[1]).read_text())
    [panel] = [panel for panel in panels(board) if panel["title"] == "Instances that do not answer"]
    with prometheus_with(series for target in TARGETS for series in target.series()) as prometheus:
        found = [problem for step in (15, 300, 2 * HOUR) for selection in SELECTIONS
                 for problem in problems(prometheus, panel, step, selection)]
    print("\n".join(found))
    print(f"{len(TARGETS)} targets, {len(found)} problems")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
