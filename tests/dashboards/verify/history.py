"""Queries a made-up history on a real Prometheus, with the step and windows that Grafana would choose."""
import contextlib
import pathlib
import re
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from prometheus import Prometheus

# All times are in seconds since this midnight.
EPOCH = 20_000 * 86_400
SCRAPE_INTERVALS = (15, 30, 60)
DEFAULT_INTERVAL = 15  # of a data source in Grafana

# The name and labels of a series, and its times and values.
Series = tuple[str, Iterable[tuple[float, float]]]


def seconds(duration: str) -> int:
    return int(duration[:-1]) * {"s": 1, "m": 60}[duration[-1]]


@dataclass(frozen=True)
class View:
    """`interval` is the time range divided by the panel's width. `source_interval` is the data source's scrape interval."""
    interval: int
    source_interval: int = DEFAULT_INTERVAL
    sent_interval: int | None = None  # the interval in the browser's request, if that is not the step

    def request(self, target: dict, job: str = ".+") -> dict[str, object]:
        """The query and step for a target of a panel. Follows pkg/promlib/models/query.go in Grafana."""
        min_step = seconds(target["interval"]) if "interval" in target else self.source_interval
        step = max(self.interval, min_step)
        window = max((self.sent_interval or step) + min_step, 4 * min_step)
        values = {"__interval": f"{step}s", "__rate_interval": f"{window}s", "job": job}
        return {"query": re.sub(r"\$(\w+)", lambda match: values.get(match[1], ".*"), target["expr"]), "step": step}


def query_range(prometheus: Prometheus, request: dict[str, object], start: int, end: int) -> dict:
    answer = prometheus.get("/api/v1/query_range", **request, start=EPOCH + start, end=EPOCH + end, stats="all")
    assert answer["status"] == "success", (request, answer)
    return answer["data"]


def store(history: Iterable[Series], folder: pathlib.Path) -> None:
    text = folder / "history.txt"
    with text.open("w") as file:
        for name, samples in history:
            file.writelines(f"{name} {value} {EPOCH + at}\n" for at, value in samples)
        file.write("# EOF\n")
    subprocess.run(["promtool", "tsdb", "create-blocks-from", "openmetrics", "--max-block-duration=1000h", text, folder / "data"],
                   check=True, stdout=subprocess.DEVNULL)


def wait_until_ready(url: str) -> None:
    for _ in range(600):
        with contextlib.suppress(OSError), urllib.request.urlopen(f"{url}/-/ready"):
            return
        time.sleep(0.1)
    raise SystemExit("Prometheus does not start")


@contextlib.contextmanager
def prometheus_with(history: Iterable[Series]) -> Iterator[Prometheus]:
    with tempfile.TemporaryDirectory() as folder:
        store(history, pathlib.Path(folder))
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        with subprocess.Popen(["prometheus", "--config.file=/dev/null", f"--storage.tsdb.path={folder}/data",
                               f"--web.listen-address={address}", "--log.level=error"]) as server:
            try:
                wait_until_ready(f"http://{address}")
                yield Prometheus(f"http://{address}")
            finally:
                server.kill()
