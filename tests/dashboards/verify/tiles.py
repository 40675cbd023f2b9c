#!/usr/bin/env python3
"""Checks what the tiles show during and after an outage of Redis, for time ranges from an hour to 7 days.

usage: tiles.py DASHBOARD.json...
"""
import itertools
import json
import math
import pathlib
import re
import sys
from collections.abc import Iterator

from history import DEFAULT_INTERVAL, EPOCH, Series, View, prometheus_with
from prometheus import Prometheus, panels

MINUTE, HOUR, DAY = 60, 3600, 86_400
END = HOUR
# When Redis is dead, for each job.
OUTAGES = {"recovered": range(END - 8 * MINUTE, END - 2 * MINUTE), "dead": range(END - 2 * MINUTE, END), "always dead": range(END)}
# How much each counter rises per second, with Redis and without.
RATES = {
    'calls_total{outcome="acquired"': (10, 0),
    'calls_total{outcome="contended"': (10, 0),
    'calls_total{outcome="error"': (0, 10),
    'rejections_total{status="503"': (0, 8),
    'bypassed_total{reason="fail_open"': (0, 2),
    'bypassed_total{reason="no_key"': (0, 0),
    'acquire_duration_seconds_bucket{outcome="acquired",le="0.25"': (10, 0),
    'acquire_duration_seconds_bucket{outcome="acquired",le="+Inf"': (10, 0),
    'acquire_duration_seconds_count{outcome="acquired"': (10, 0),
    'acquisitions_total{outcome="acquired"': (10, 0),
    'lost_total{reason="unconfirmed"': (0, 1),
    'releases_total{outcome="error"': (0, 2),
}
# The value of each tile for the jobs "recovered" and "dead". None means no value.
EXPECTED = {
    "Requests, now": (20, 10),
    "Time to get a lock (p99), now": (0.99 * 0.25, None),
    "Lock busy (409, 429), now": (0.5, 0),
    "Failed (5xx), now": (0, 0.8),
    "Instances cut off from the store, now": (0, 1),
    "Requests failed by the store, now": (0, 1),
    "Requests that ran unlocked, now": (0, 0.2),
    "Locks lost, whole range": (360, 120),
    "Failed releases, whole range": (720, 240),
    "Availability, whole range": (1 - 360 / (360 + 2 * 3240), 1 - 120 / (120 + 2 * 3480)),
    "Within 250 ms, whole range": (1, 1),
    "Kept to the end, whole range": (1 - 360 / 32_400, 1 - 120 / 34_800),
}
# The texts that are true if requests arrive, and none of them gets its lock.
TRUE_WITHOUT_REDIS = {"–", "No request got a lock, or no histogram buckets"}
# Pairs of a limit and the interval to which Grafana rounds anything below it. See roundInterval in @grafana/data.
ROUNDING = [(1.5, 1), (3.5, 2), (7.5, 5), (12.5, 10), (17.5, 15), (25, 20), (45, 30), (90, 60), (210, 120), (450, 300), (750, 600),
            (1050, 900), (1500, 1200), (2700, 1800), (5400, 3600)]


def history() -> Iterator[Series]:
    scrapes = range(0, END + 1, DEFAULT_INTERVAL)
    for job, outage in OUTAGES.items():
        labels = f'job="{job}",instance="a",lock="orders"'
        dead_for = {at: len(range(outage.start, min(at, outage.stop))) for at in scrapes}
        yield f"tower_lock_store_up{{{labels}}}", [(at, int(at - 1 not in outage)) for at in scrapes]
        for name, (healthy, failing) in RATES.items():
            yield f"tower_lock_{name},{labels}}}", [(at, healthy * (at - dead) + failing * dead) for at, dead in dead_for.items()]


def queries(tile: dict, job: str, time_range: int, screen: int) -> Iterator[str]:
    """Grafana divides the time range by `maxDataPoints`, which defaults to the panel's width in pixels."""
    points = tile.get("maxDataPoints", screen * tile["gridPos"]["w"] / 24)
    view = View(next(interval for limit, interval in ROUNDING if time_range / points < limit))
    for target in tile["targets"]:
        yield str(view.request(target | {"expr": target["expr"].replace("$__range", f"{time_range}s")}, job)["query"])


def value_of(prometheus: Prometheus, query: str) -> float | None:
    result = prometheus.get("/api/v1/query", query=query, time=EPOCH + END)["data"]["result"]
    return float(result[0]["value"][1]) if result else None


def is_close(shown: float | None, expected: float | None) -> bool:
    """`increase` extrapolates by up to a scrape."""
    return shown is expected if shown is None or expected is None else math.isclose(shown, expected, rel_tol=0.01)


def problems(prometheus: Prometheus, tile: dict, time_range: int, screen: int) -> Iterator[str]:
    where = f"'{tile['title']}' for {time_range // HOUR} h on {screen} pixels"
    for job, expected in zip(("recovered", "dead"), EXPECTED[tile["title"]], strict=True):
        for query in queries(tile, job, time_range, screen):
            if not is_close(shown := value_of(prometheus, query), expected):
                yield f"{where}, {job}: {shown} instead of {expected}"
            window = max(map(int, re.findall(r"\[(\d+)s\]", query)), default=0)
            if tile["title"].endswith(", now") and window > MINUTE + DEFAULT_INTERVAL:
                yield f"{where} looks back for {window} s"
    text = tile["fieldConfig"]["defaults"]["noValue"]
    is_empty = all(value_of(prometheus, query) is None for query in queries(tile, "always dead", time_range, screen))
    if is_empty and text not in TRUE_WITHOUT_REDIS:
        yield f"'{tile['title']}' says '{text}' while 10 requests per second fail"


def main() -> None:
    boards = [json.loads(pathlib.Path(file).read_text()) for file in sys.argv[1:]]
    tiles = [panel for board in boards for panel in panels(board) if panel["type"] == "stat"]
    cases = itertools.product(tiles, (HOUR, DAY, 7 * DAY), (1280, 2560))
    with prometheus_with(history()) as prometheus:
        found = sorted({problem for case in cases for problem in problems(prometheus, *case)})
    print("\n".join(found))
    print(f"{len(tiles)} tiles, {len(found)} problems")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
