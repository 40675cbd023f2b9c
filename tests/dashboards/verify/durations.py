#!/usr/bin/env python3
"""Checks that a store failure of up to a minute raises none of the alerts in DELAYS, and that a
lasting failure raises them in time, for each phase of the scrapes and of the rule evaluations.

usage: durations.py tower-lock.alerts.yml
"""
import itertools
import json
import pathlib
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass

# Minutes from the first evaluation that can see a lasting failure until the alert must fire.
DELAYS = {"StoreDown": 2, "StoreRefuses": 4, "Bypassed": 7, "RenewalsFailing": 7, "ReleasesFailing": 12}
# All other times are in seconds, and are multiples of STEP.
STEP = 5
LENGTHS = (20, 30, 45, 60)
SCRAPE_INTERVALS = (15, 30)
# The times at which a failure starts, for each evaluation interval. Evaluations begin at 0.
STARTS = {15: (60,), 60: (60, 80, 100)}
END = 16 * 60

STORE_UP = 'tower_lock_store_up{store="default"}'
READONLY = 'tower_lock_store_errors_total{store="default",operation="acquire",kind="readonly"}'
OOM = 'tower_lock_store_errors_total{store="default",operation="acquire",kind="oom"}'
BYPASSED = 'tower_lock_bypassed_total{lock="orders",reason="fail_open"}'
RENEWED = 'tower_lock_renewals_total{lock="orders",outcome="renewed"}'
NOT_RENEWED = 'tower_lock_renewals_total{lock="orders",outcome="error"}'
RELEASED = 'tower_lock_releases_total{lock="orders",outcome="released"}'
NOT_RELEASED = 'tower_lock_releases_total{lock="orders",outcome="error"}'


@dataclass
class Failure:
    name: str
    alerts: tuple[str, ...]  # the alerts that must fire if the failure lasts
    # For each series, its increase in each `period` without and during the failure. For STORE_UP,
    # the numbers are its values.
    series: dict[str, tuple[int, int]]
    period: int = STEP


# The example `orders` exports about these numbers with `Proceed` and 15 requests a second. Most
# store errors come from the health probe, so they continue without requests.
FULL = Failure("full", ("StoreDown", "StoreRefuses", "Bypassed"), {STORE_UP: (1, 0), OOM: (0, 50), BYPASSED: (0, 75)})
DEMOTED = Failure("demoted", FULL.alerts, {STORE_UP: (1, 0), READONLY: (0, 50), BYPASSED: (0, 75)})
# A demoted master also fails renewals and releases, but only until no lock is held. They continue
# to fail here, which is the worst case of a short failure.
EVERYTHING = Failure("everything", tuple(DELAYS),
                     DEMOTED.series | {RENEWED: (3, 0), NOT_RENEWED: (0, 300), RELEASED: (75, 0), NOT_RELEASED: (0, 75)})
RARE = Failure("one event a minute", ("StoreRefuses", "Bypassed", "RenewalsFailing", "ReleasesFailing"),
               {READONLY: (0, 1), BYPASSED: (0, 1), RENEWED: (1, 0), NOT_RENEWED: (0, 1), RELEASED: (1, 0), NOT_RELEASED: (0, 1)},
               period=60)


@dataclass
class Incident:
    failure: Failure
    start: int
    length: int
    scrape_interval: int
    phases: tuple[int, ...]  # for each instance, the time from `start` to its next scrape

    @property
    def job(self) -> str:
        return f"{self.failure.name} at {self.start} for {self.length}, scrapes every {self.scrape_interval} after {self.phases}"

    def scrapes(self, phase: int) -> range:
        return range((self.start + phase) % self.scrape_interval, END + 1, self.scrape_interval)

    def value(self, series: str, at: int) -> int:
        healthy, failing = self.failure.series[series]
        # An instance notices the recovery shortly afterwards, so one more STEP has errors.
        end = self.start + self.length + STEP
        if series == STORE_UP:
            return failing if self.start < at <= end else healthy
        period = self.failure.period
        failed = max(0, min(at, end) - self.start) // period
        total = (at - self.start % period) // period + 1
        return failed * failing + (total - failed) * healthy

    def input_series(self) -> Iterator[dict[str, str]]:
        for (instance, phase), series in itertools.product(enumerate(self.phases), self.failure.series):
            scrapes = self.scrapes(phase)
            values = (str(self.value(series, at)) if at in scrapes else "_" for at in range(0, END + 1, STEP))
            yield {"series": series.replace("{", f'{{job="{self.job}",instance="{instance}",'), "values": " ".join(values)}

    def first_seen(self, evaluation_interval: int) -> int:
        """The first evaluation after a scrape that contains an error."""
        scrape = min(at for phase in self.phases for at in self.scrapes(phase) if at >= self.start + self.failure.period)
        return scrape + -scrape % evaluation_interval


def short_incidents(starts: tuple[int, ...]) -> Iterator[Incident]:
    for start, length, interval in itertools.product(starts, LENGTHS, SCRAPE_INTERVALS):
        # The two instances are scraped together, or about half an interval apart.
        for phase, apart in itertools.product(range(0, interval, STEP), (0, interval // 2 // STEP * STEP)):
            if phase + apart < interval:
                yield Incident(EVERYTHING, start, length, interval, (phase, phase + apart))


def lasting_incidents(starts: tuple[int, ...]) -> Iterator[Incident]:
    """Each has one instance, so that a second one cannot fill the gaps between its errors."""
    for failure, start, interval in itertools.product((FULL, DEMOTED, EVERYTHING, RARE), starts, SCRAPE_INTERVALS):
        for phase in range(0, interval, STEP):
            yield Incident(failure, start, END, interval, (phase,))


def evaluations(state: str) -> str:
    return f'count_over_time(ALERTS{{alertstate="{state}"}}[1h])'


def case(name: str, series: list[dict[str, str]], wrong: dict[str, str]) -> dict[str, object]:
    """`wrong` has a query for each problem. No query may return a series."""
    checks = [{"expr": f'label_replace({query}, "problem", "{problem}", "", "")', "eval_time": f"{END}s"}
              for problem, query in wrong.items()]
    return {"name": name, "interval": f"{STEP}s", "input_series": series, "promql_expr_test": checks}


def short_case(incidents: list[Incident]) -> dict[str, object]:
    return case("a failure of up to a minute raises no alert", [s for i in incidents for s in i.input_series()], {
        "fired": f"group by (alertname, job) ({evaluations('firing')})",
        # Without this check, a misspelled series would pass.
        "some alert was never pending": f"count(group by (alertname) ({evaluations('pending')})) != {len(DELAYS)} "
                                        f"or absent({evaluations('pending')})",
    })


def lasting_case(incidents: list[Incident], evaluation_interval: int) -> dict[str, object]:
    series = [s for incident in incidents for s in incident.input_series()]
    for incident in incidents:
        for alert in incident.failure.alerts:
            deadline = incident.first_seen(evaluation_interval) + DELAYS[alert] * 60
            count = len(range(deadline, END + 1, evaluation_interval))
            assert count > 0, "END is too early"
            series.append({"series": f'must_fire{{alertname="TowerLock{alert}",job="{incident.job}"}}',
                           "values": f"_x{END // STEP} {count}"})
    return case("a lasting failure raises its alerts in time, and without a break", series, {
        "late or interrupted": f"must_fire unless must_fire <= on (alertname, job) {evaluations('firing')}",
    })


def rules_under_test(text: str) -> str:
    """The other alerts would only cost time."""
    rules = [re.search(rf"^      - alert: TowerLock{name}\n(?:        .*\n)+", text, re.MULTILINE)[0] for name in DELAYS]
    return "groups:\n  - name: durations\n    rules:\n" + "".join(rules)


def main() -> None:
    incidents, failed = 0, False
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        (folder / "rules.yml").write_text(rules_under_test(pathlib.Path(sys.argv[1]).read_text()))
        for interval, starts in STARTS.items():
            short, lasting = list(short_incidents(starts)), list(lasting_incidents(starts))
            tests = [short_case(short), lasting_case(lasting, interval)]
            (folder / "test.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "evaluation_interval": f"{interval}s", "tests": tests}))
            print(f"evaluations every {interval} s:", flush=True)
            failed |= subprocess.call(["promtool", "test", "rules", folder / "test.yml"]) != 0
            incidents += len(short) + len(lasting)
    print(f"{incidents} incidents")
    sys.exit(failed)


if __name__ == "__main__":
    main()
