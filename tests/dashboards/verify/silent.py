#!/usr/bin/env python3
"""Checks that 'Instances that do not answer' shows each instance of ours that is down, and no other target of a shared job.

usage: silent.py tower-lock-overview.json
"""
import json
import pathlib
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
    has_locks: bool = True
    namespace: str = "shop"

    def series(self) -> Iterator[Series]:
        labels = f'job="kubernetes-pods",namespace="{self.namespace}",instance="{self.instance}"'
        scrapes = range(self.start, END, MINUTE)
        yield f"up{{{labels}}}", [(at, int(at not in self.down)) for at in scrapes]
        # Older instances are upgraded in place, so they have two series.
        for version, span in (("old", range(HOUR)), ("new", range(HOUR, END))):
            answered = [(at, 1) for at in scrapes if self.has_locks and at in span and at not in self.down]
            yield f'tower_lock_build_info{{{labels},version="{version}"}}', answered


TARGETS = [
    Target("healthy", range(0)),
    Target("frozen for a day", range(END - DAY, END)),
    Target("recovered", range(2 * HOUR, 3 * HOUR)),
    Target("frozen after its first scrape", range(END - 10 * MINUTE, END), start=END - 11 * MINUTE),
    Target("another application", range(HOUR, END), has_locks=False),
    Target("healthy", range(HOUR, END), has_locks=False, namespace="another application with the same address"),
]


def problems(prometheus: Prometheus, panel: dict, step: int) -> Iterator[str]:
    shown = {(series["metric"].get("instance", "all"), at - EPOCH): float(value)
             for query in panel["targets"]
             for series in query_range(prometheus, View(step).request(query), 0, END - 1)["result"]
             for at, value in series["values"]}
    expected = {}
    for at in range(0, END, step):
        down = {(target.instance, at): 1 for target in TARGETS if target.has_locks and at in target.down}
        expected |= down | {("all", at): len(down)}
    for name in sorted({name for (name, _), _ in shown.items() ^ expected.items()}):
        yield f"step {step} s: the series '{name}' is wrong"


def main() -> None:
    board = json.loads(pathlib.Path(sys.argv[1]).read_text())
    [panel] = [panel for panel in panels(board) if panel["title"] == "Instances that do not answer"]
    with prometheus_with(series for target in TARGETS for series in target.series()) as prometheus:
        found = [problem for step in (15, 300, 2 * HOUR) for problem in problems(prometheus, panel, step)]
    print("\n".join(found))
    print(f"{len(TARGETS)} targets, {len(found)} problems")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
