#!/usr/bin/env python3
"""Lets Prometheus 3 convert the histograms of `orders` to native ones, and checks the alert and its cure.

usage: native.py    needs Prometheus 3 first on the PATH, see CONTRIBUTING.md
"""
import json
import pathlib
import re
import subprocess
import sys
import tempfile
import time

from run import DASHBOARDS, HERE, Prometheus, path_of, section_of, series_of
from service import Single, free_port, start, stop, until_open

ALERT = "TowerLockBucketsMissing"
FACTOR = 60  # the alert waits for 5 s


def scrape_options() -> dict[str, dict[str, bool]]:
    """The options of each scrape job. The cure is the one that the runbook and the setup name."""
    converted = {"convert_classic_histograms_to_nhcb": True}
    named = set(re.findall(r"`(\w+): true`", section_of(ALERT)))
    assert all(f"`{option}: true`" in (DASHBOARDS / "README.md").read_text() for option in named)
    return {"classic": {}, "converted": converted, "cured": converted | dict.fromkeys(named, True)}


def check(folder: pathlib.Path, service: Single, *flags: str) -> None:
    rules = folder / "alerts.yml"
    squeeze = [sys.executable, HERE.parent / "verify/squeeze.py"]
    subprocess.run([*squeeze, DASHBOARDS / "tower-lock.alerts.yml", rules, str(FACTOR)], check=True)
    targets = {"file_sd_configs": [{"files": [str(service.targets)]}]}
    jobs = [{"job_name": job} | targets | options for job, options in scrape_options().items()]
    intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config = folder / "prometheus.yml"
    config.write_text(json.dumps({"global": intervals, "rule_files": [str(rules)], "scrape_configs": jobs}))
    subprocess.run(["promtool", "check", "config", config], check=True)  # version 2 fails here
    port = free_port()
    start(folder, "prometheus", ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={folder}/{port}",
                                 f"--web.listen-address=127.0.0.1:{port}", *flags])
    until_open(port, "prometheus")
    time.sleep(30)  # the alert must also stay quiet for the other jobs
    prometheus, now = Prometheus(f"http://127.0.0.1:{port}"), time.time()
    query = f'last_over_time(ALERTS{{alertname="{ALERT}",alertstate="firing"}}[1m])'
    firing = {alert["metric"]["job"] for alert in prometheus.get("/api/v1/query", query=query)["data"]["result"]}
    empty = {job for job in scrape_options() if not any(series_of(prometheus, job, "Acquire latency", now - 5, now))}
    print(f"{flags}: {ALERT} fires for {sorted(firing)}, and the latency panel is empty for {sorted(empty)}")
    assert firing == empty == {"converted"}


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        try:
            service = Single("native", folder, path_of("orders"), "30s")
            service.load()
            check(folder, service, "--enable-feature=native-histograms")
            check(folder, service)  # without the flag, version 3.5 stores neither form
        finally:
            stop()


if __name__ == "__main__":
    main()
