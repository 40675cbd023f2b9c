#!/usr/bin/env python3
"""Injects known causes of incidents into real services, and checks that the alerts name them.

usage: run.py            all causes of causes.py, at the same time: about four minutes
       run.py --quick    those that are marked as quick, in two rounds of three minutes
       run.py NAME...    only these

Each cause has a service (service.py) and a Redis of its own. One Prometheus scrapes them all every
second. It has the shipped rules, but they run FACTOR times as fast, so a minute of a rule is three seconds here.

For each cause: no alert fires before it, the expected alert fires in time, no other alert does that `also` does not name, and the
first step of the alert's section in RUNBOOK.md shows the cause: the panel that it names has the expected series, or the log
line has the expected text. The page of a job or leader fires once, and lasts as long as its cause.
ORDERS=path/of/orders, with `leader` and `faulty_job` beside it, and RECIPES=path/of/metrics-recipes
save the builds; KEEP=folder keeps logs and the data of Prometheus.

With all or the quick causes, whole_run.py then checks the panels and metrics; VICTORIA=1 also runs the panels on victoria-metrics.
`PICTURES=1 run.py bad_day job_panics` draws the pictures of the dashboards (needs Node.js 26, Chromium and 420 MB from npm).
"""
import itertools
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
DASHBOARDS = ROOT / "dashboards"
sys.path.insert(0, str(HERE.parent / "verify"))

import whole_run  # noqa: E402
from causes import CAUSES  # noqa: E402
from prometheus import Prometheus, panels  # noqa: E402
from service import Service, free_port, start, stop  # noqa: E402

FACTOR = 20
HEALTHY = 75  # seconds before the cause: 25 minutes for the rules
LIMIT = 150  # seconds after it
OVERVIEW = json.loads((DASHBOARDS / "tower-lock-overview.json").read_text())


def path_of(program: str) -> str:
    if program == "metrics-recipes":
        return os.environ.get("RECIPES") or build(program, "-p", program)
    if orders := os.environ.get("ORDERS"):
        return orders if program == "orders" else str(pathlib.Path(orders).with_name(program))
    # All causes together need one core. Without optimization, they need two, and instances answer too late.
    return build(program, "--release", "--example", program, "--all-features")


def build(program: str, *options: str) -> str:
    command = ["cargo", "build", "--quiet", *options, "--message-format", "json"]
    lines = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True, text=True).stdout.splitlines()
    built = [json.loads(line) for line in lines]
    return next(one["executable"] for one in built if one.get("executable") and one["target"]["name"] == program)


def write_yesterday(folder: pathlib.Path, job: str) -> None:
    """Stores what the rules would have recorded during the last day of a busy lock."""
    now = int(time.time())
    samples = (f'job_lock:tower_lock_acquisitions:rate5m{{job="{job}",lock="orders"}} 4 {at}\n'
               for at in range(now - 25 * 3600 // FACTOR, now - 600, 10))
    (folder / "yesterday.txt").write_text("".join(samples) + "# EOF\n")
    subprocess.run(["promtool", "tsdb", "create-blocks-from", "openmetrics", folder / "yesterday.txt", folder / "data"],
                   check=True, stdout=subprocess.DEVNULL)


def start_prometheus(folder, services):
    rules = []
    for name in ("tower-lock.rules.yml", "tower-lock.alerts.yml"):
        rules.append(str(folder / name))
        subprocess.run([sys.executable, HERE.parent / "verify/squeeze.py", DASHBOARDS / name, rules[-1], str(FACTOR)], check=True)
    for service in services:
        if CAUSES[service.name].busy_yesterday:
            write_yesterday(folder, service.name)
    jobs = [{"job_name": s.name, "file_sd_configs": [{"files": [str(s.targets)], "refresh_interval": "1s"}]} for s in services]
    config = {"global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
              "rule_files": rules, "scrape_configs": jobs}
    (folder / "prometheus.yml").write_text(json.dumps(config))  # JSON is YAML
    port = free_port()
    process = start(folder, "prometheus", ["prometheus", f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data",
                                           f"--web.listen-address=127.0.0.1:{port}", "--log.level=warn"])
    return process, Prometheus(f"http://127.0.0.1:{port}")


def start_victoria(folder: pathlib.Path) -> tuple[subprocess.Popen[bytes], Prometheus]:
    """It scrapes the targets of Prometheus, and ignores the rules."""
    port = free_port()
    process = start(folder, "victoria", ["victoria-metrics", f"-promscrape.config={folder}/prometheus.yml",
                                         "-promscrape.config.strictParse=false", f"-storageDataPath={folder}/victoria",
                                         f"-httpListenAddr=127.0.0.1:{port}", "-search.latencyOffset=1s"])
    return process, Prometheus(f"http://127.0.0.1:{port}")


def fired(prometheus, job, begin, end):
    """{alert: seconds after `begin` at which it fired first}"""
    answer = prometheus.get("/api/v1/query_range", query=f'ALERTS{{alertstate="firing",job="{job}"}}', start=begin, end=end, step=1)
    alerts = {}
    for series in answer["data"]["result"]:
        name, at = series["metric"]["alertname"], float(series["values"][0][0]) - begin
        alerts[name] = min(at, alerts.get(name, at))
    return alerts


def problems_of_page(prometheus: Prometheus, service: Service, alert: str, begin: float, end: float) -> Iterator[str]:
    """The alert must fire without a break, until the end of the run or until its cause was removed."""
    query = f'count(ALERTS{{alertname="{alert}",alertstate="firing",job="{service.name}"}})'
    for series in prometheus.get("/api/v1/query_range", query=query, start=begin, end=end, step=1)["data"]["result"]:
        times = [float(at) for at, _ in series["values"]]
        if breaks := sum(later - earlier > 1.5 for earlier, later in itertools.pairwise(times)):
            yield f"{alert} fired {breaks + 1} times"
        if times[-1] < (service.repaired or end) - 2:
            yield f"{alert} ended after {times[-1] - begin:.0f} s, although its cause had not"
        if service.repaired and times[-1] > end - 2:
            yield f"{alert} did not end after the repair"


def series_of(prometheus: Prometheus, job: str, title: str, begin: float, end: float) -> Iterator[tuple[dict[str, str], float]]:
    """The labels and the greatest value of each series that a panel of the overview draws."""
    panel = next(panel for panel in panels(OVERVIEW) if panel["title"] in (title, f"{title}, whole range"))
    for target in panel["targets"]:
        expr = target["expr"].replace("$__rate_interval", "5s").replace("$__interval", f"{60 // FACTOR}s").replace("$__range", "60s")
        expr = expr.replace("$job", job).replace("$instance", ".+").replace("$lock", ".+")
        expr = expr.replace("$cluster", ".*").replace("$namespace", ".*")
        answer = prometheus.get("/api/v1/query_range", query=expr, start=begin, end=end, step=1)
        for series in answer["data"]["result"]:
            if values := [float(value) for _, value in series["values"] if value != "NaN"]:
                yield series["metric"], max(values)


def panel_shows(prometheus, job, title, labels, begin, end):
    """Whether the panel has had a series with these labels that is not 0."""
    return any(labels.items() <= found.items() and most > 0 for found, most in series_of(prometheus, job, title, begin, end))


def section_of(alert):
    text = (DASHBOARDS / "RUNBOOK.md").read_text()
    return re.search(rf"^## {alert}$(.*?)(?=^## |\Z)", text, re.M | re.S)[1]


def watch_for_pauses(pauses):
    """Records pauses of the whole machine, as virtual machines sometimes have. Locks expire during them."""
    last = time.time()
    while True:
        time.sleep(0.5)
        now = time.time()
        if now - last > 3:
            pauses.append(now - last)
        last = now


def problems_of(cause, service, prometheus, injected, end):
    before = fired(prometheus, service.name, injected - HEALTHY + 5, injected - 1)
    if before:
        yield f"fired before the cause: {sorted(before)}"
    alerts = fired(prometheus, service.name, injected, end)
    if unexpected := set(alerts) - {cause.alert} - cause.must - cause.also:
        yield f"not expected: { {name: round(alerts[name]) for name in sorted(unexpected)} }"
    def is_empty(title: str) -> bool:
        return not any(series_of(prometheus, service.name, title, end - 5, end))
    if cause.fills_panels:
        yield from (f"panel {p['title']!r} is empty" for p in OVERVIEW["panels"] if p["type"] != "row" and is_empty(p["title"]))
    if cause.alert is None:
        return
    for missing in ({cause.alert} | cause.must) - set(alerts):
        yield f"{missing} did not fire within {end - injected:.0f} s"
    if alerts.get(cause.alert, 0) > cause.minutes * 60 / FACTOR + 5:
        yield f"{cause.alert} fired after {alerts[cause.alert] * FACTOR / 60:.0f} minutes, expected {cause.minutes}"
    for alert in {"TowerLockJobOverdue", "TowerLockNoLeader"} & ({cause.alert} | cause.must):
        yield from problems_of_page(prometheus, service, alert, injected, end)
    section = section_of(cause.alert)
    for kind, title, detail in filter(None, (cause.shows, cause.shows_too)):
        if f"*{title}*" not in section and f"`{title}`" not in section:
            yield f"the section {cause.alert} does not name {title!r}"
        if kind == "panel" and not panel_shows(prometheus, service.name, title, detail, injected, end):
            yield f"panel {title!r} does not show {detail}"
        if kind == "empty" and not is_empty(title):
            yield f"panel {title!r} has data, so it does not show its text"
        if kind == "log" and not any(title in line and detail in line for line in service.log()):
            yield f"no log line with {title!r} and {detail!r}"


def run_quick_causes() -> int:
    """Runs them in two rounds. Together they overload two cores, so that scrapes time out and alerts come late."""
    quick = [name for name, cause in CAUSES.items() if cause.quick]
    first = [name for name in quick if name in whole_run.NEEDED or CAUSES[name].service.program == "faulty_job"]
    second = [name for name in quick if name not in first]
    statuses = [subprocess.call([sys.executable, __file__, *names]) for names in (first, second)]
    return int(any(statuses))


def main():
    names = [name for name in sys.argv[1:] if not name.startswith("--")] or list(CAUSES)
    if "--quick" in sys.argv:
        sys.exit(run_quick_causes())
    required = {name: {CAUSES[name].alert} - {None} | CAUSES[name].must for name in CAUSES}
    shipped = re.findall(r"alert: (\w+)", (DASHBOARDS / "tower-lock.alerts.yml").read_text())
    if untested := set(shipped).difference(*required.values()):
        sys.exit(f"no cause raises {sorted(untested)}")
    kinds = {name: CAUSES[name].service for name in names}
    paths = {kind: path_of(kind.program) for kind in set(kinds.values())}
    folder = pathlib.Path(tempfile.mkdtemp(prefix="incidents-"))
    failed = 0
    pauses = []
    threading.Thread(target=watch_for_pauses, args=(pauses,), daemon=True).start()
    try:
        services = {name: kind(name, folder, paths[kind], CAUSES[name].ttl) for name, kind in kinds.items()}
        prometheus_process, prometheus = start_prometheus(folder, services.values())
        victoria_process, victoria = start_victoria(folder) if os.environ.get("VICTORIA") else (None, None)
        for service in services.values():
            service.load()
        time.sleep(HEALTHY)
        injected = time.time()
        for name, service in services.items():
            threading.Thread(target=CAUSES[name].inject, args=(service,), daemon=True).start()
        # Until every expected alert has fired, and a little longer for those that must not.
        waiting = {name for name in names if CAUSES[name].alert}
        while waiting and time.time() < injected + LIMIT:
            time.sleep(5)
            waiting = {name for name in waiting if required[name] - set(fired(prometheus, name, injected, time.time()))}
        time.sleep(max(10, injected + max(CAUSES[name].watched for name in names) - time.time()))
        end = time.time()
        stop(keep=(prometheus_process, victoria_process))
        for name, service in services.items():
            problems = list(problems_of(CAUSES[name], service, prometheus, injected, end))
            failed += bool(problems)
            alerts = {alert: f"{at:.0f} s = {at * FACTOR / 60:.0f} min" for alert, at in fired(prometheus, name, injected, end).items()}
            print(f"{'FAIL' if problems else 'ok  '}  {name:17} {CAUSES[name].inject.__doc__} {alerts or 'no alert'}")
            print("".join(f"          {problem}\n" for problem in problems), end="")
        phases = whole_run.write_phases(folder, injected - 20, end)
        if whole_run.NEEDED <= services.keys():
            problems = [problem for problem in whole_run.problems(prometheus, victoria, phases) if problem]
            failed += bool(problems)
            print("FAIL" if problems else "ok  ", " panels and metrics", *problems, sep="\n" if problems else " ")
        if os.environ.get("PICTURES") and "bad_day" in services:
            whole_run.draw(prometheus, "|".join(services), phases)
    finally:
        stop()
        if keep := os.environ.get("KEEP"):
            shutil.copytree(folder, keep, dirs_exist_ok=True)
        shutil.rmtree(folder, ignore_errors=True)
    for pause in pauses:
        print(f"Nothing ran for {pause:.0f} s: the machine was paused or overloaded, so locks expired. Run this again.")
    print(f"{len(names)} incidents, {failed} failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
