#!/usr/bin/env python3
"""Checks that the dashboards and rules stay short enough to edit, and cheap enough to refresh.

usage: limits.py METRICS.txt DASHBOARDS_DIR
METRICS.txt is a scrape of the product, which provides the series that the graphs read.
"""
import json
import pathlib
import re
import sys
from collections.abc import Iterator

from history import (
    DEFAULT_INTERVAL,
    SCRAPE_INTERVALS,
    Series,
    View,
    prometheus_with,
    query_range,
)
from prometheus import Prometheus, panels

MAX_PANELS = {"tower-lock-overview": 35, "tower-lock-detail": 10}
MAX_CHARACTERS = {"panel": 1000, "alert": 1000, "record": 1300}
MAX_SELECTORS = 5
MAX_TIMES_A_PLAIN_RATE = 20

SELECTOR = re.compile(r"\b(?:tower_lock_\w+|up\b)(?:\{[^{}]*\})?")
# The graphs cover the last hour. The history before it is for queries that look back.
START, END = 2 * 3600, 3 * 3600
# Grafana's intervals for ranges from an hour to 7 days.
INTERVALS = (5, 30, 60, 120, 300, 1200)

# What is measured, where, its value and its limit.
Figure = tuple[str, str, float, int]


def sizes_of_panels(board: dict) -> Iterator[Figure]:
    yield "panels", board["uid"], len(panels(board)), MAX_PANELS[board["uid"]]
    for panel in panels(board):
        for target in panel["targets"]:
            yield "characters", panel["title"], len(target["expr"]), MAX_CHARACTERS["panel"]
            yield "selectors", panel["title"], len(SELECTOR.findall(target["expr"])), MAX_SELECTORS


def sizes_of_rules(text: str) -> Iterator[Figure]:
    """Comments and indentation do not count."""
    rules = re.findall(r"- (alert|record): (\S+)\n +expr: \|\n((?: {10}.*\n)+)", text)
    assert len(rules) == text.count(" expr:"), "an expression has another layout"
    for kind, name, expr in rules:
        yield f"characters of {kind}s", name, len(" ".join(re.sub(r"#.*", "", expr).split())), MAX_CHARACTERS[kind]


def history(metrics: str) -> Iterator[Series]:
    """One instance for each scrape interval. The samples of a graph and of a plain rate grow alike with more instances."""
    exported = set(re.findall(r"^(tower_lock_\w+)\{(.*)\}", metrics, re.MULTILINE))
    for interval in SCRAPE_INTERVALS:
        target = f'job="{interval}",instance="a"'
        samples = [(at, 1) for at in range(7, END, interval)]
        yield f"up{{{target}}}", samples
        yield from ((f"{name}{{{target},{labels}}}", samples) for name, labels in exported)


def cost(prometheus: Prometheus, panel: dict, view: View, job: str) -> float:
    """The samples that all queries of a graph read, divided by those of one plain rate of its largest selector."""
    def samples(target: dict) -> int:
        return query_range(prometheus, view.request(target, job), START, END)["stats"]["samples"]["totalQueryableSamples"]

    selectors = {selector for target in panel["targets"] for selector in SELECTOR.findall(target["expr"])}
    plain = max(samples({"expr": f"sum(rate({selector}[$__rate_interval]))"}) for selector in selectors)
    assert plain > 0, f"the history has no series for {panel['title']}"
    return sum(map(samples, panel["targets"])) / plain


def costs(prometheus: Prometheus, board: dict) -> Iterator[Figure]:
    views = {(View(interval, source), str(scrape))
             for interval in INTERVALS for scrape in SCRAPE_INTERVALS for source in (DEFAULT_INTERVAL, scrape)}
    for panel in panels(board):
        # A burn rate is defined by its own windows.
        if panel["type"] in ("timeseries", "heatmap") and panel["title"] != "Error budget burn rate":
            most = max(cost(prometheus, panel, view, job) for view, job in views)
            yield "times a plain rate", panel["title"], round(most, 1), MAX_TIMES_A_PLAIN_RATE


def main() -> None:
    metrics, folder = map(pathlib.Path, sys.argv[1:])
    boards = [json.loads((folder / f"{uid}.json").read_text()) for uid in MAX_PANELS]
    figures = [figure for board in boards for figure in sizes_of_panels(board)]
    figures += sizes_of_rules("".join(path.read_text() for path in folder.glob("tower-lock.*.yml")))
    with prometheus_with(history(metrics.read_text())) as prometheus:
        figures += [figure for board in boards for figure in costs(prometheus, board)]
    problems = [f"{where}: {value} {unit}, but the limit is {limit}" for unit, where, value, limit in figures if value > limit]
    print("\n".join(problems))
    largest = {unit: value for unit, _, value, _ in sorted(figures, key=lambda figure: figure[2])}
    print("at most", ", ".join(f"{value} {unit}" for unit, value in largest.items()))
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
