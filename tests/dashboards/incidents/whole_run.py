"""Checks of the dashboards and metrics that need the data of several causes."""
import json
import pathlib
import subprocess
import sys
from collections.abc import Iterator

from prometheus import Prometheus

VERIFY = pathlib.Path(__file__).resolve().parent.parent / "verify"
DASHBOARDS = VERIFY.parents[2] / "dashboards"
BOARDS = [DASHBOARDS / "tower-lock-overview.json", DASHBOARDS / "tower-lock-detail.json"]
# Together, these causes move the metrics and fill the panels, except for those in verify/exceptions.txt.
ORDERS = ("outage", "overwritten", "too_long", "hot_order", "blocked", "direct_calls")
BUSY = (*ORDERS, "leader", "job_fails", "job_panics", "job_interrupted")
NEEDED = {*BUSY, "idle"}


def failure(script: str, *arguments: object) -> str:
    """The output of a script in `verify` if it fails, otherwise nothing."""
    command = [sys.executable, VERIFY / script, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return f"{script}: {result.stdout}{result.stderr}" if result.returncode else ""


def write_phases(folder: pathlib.Path, begin: float, end: float) -> pathlib.Path:
    file = folder / "phases.json"
    file.write_text(json.dumps({"warm-up": begin, "good again": end}))
    return file


def problems(prometheus: Prometheus, victoria: Prometheus | None, phases: pathlib.Path) -> Iterator[str]:
    jobs = "|".join(BUSY)
    def panels(mode: str, server: Prometheus, job: str) -> str:
        return failure("panels.py", mode, server.url, job, phases, "/dev/null", *BOARDS)
    yield failure("moves.py", prometheus.url, jobs, phases)
    yield from (panels("loaded", server, jobs) for server in (prometheus, victoria) if server)
    yield panels("quiet", prometheus, "idle")
    if "empty" not in panels("loaded", prometheus, "idle"):
        yield "panels.py does not notice the empty panels of a service without requests"
    # The instance without requests shows how many series there are before the first order.
    orders = "|".join(ORDERS)
    sizes = prometheus.get("/api/v1/query", query=f'max_over_time(scrape_samples_scraped{{job=~"{orders}|idle"}}[1h])')
    if len(counts := {series["value"][1] for series in sizes["data"]["result"]}) != 1:
        yield f"the number of series depends on the traffic: {counts}"
    for group in prometheus.get("/api/v1/rules")["data"]["groups"]:
        yield from (f"rule {rule['name']}: {rule.get('lastError')}" for rule in group["rules"] if rule["health"] != "ok")


def draw(prometheus: Prometheus, job: str, phases: pathlib.Path) -> None:
    """Replaces the pictures. One service leaves some panels empty, which does not matter here."""
    frames = phases.with_name("frames.json")
    failure("panels.py", "loaded", prometheus.url, job, phases, frames, *BOARDS)
    subprocess.run([VERIFY / "pictures/draw.sh", frames, DASHBOARDS], check=True)
