"""Runs the scheduled job of an OLD and a NEW `worker` on one Redis, as during an upgrade."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from signal import SIGCONT, SIGSTOP
from threading import Thread
from time import monotonic, sleep, time

from servers import HOST, ask_redis, redis


class Worker:
    """A running `worker`, and the runs that it has reported."""

    def __init__(self, process: subprocess.Popen[str], period: int) -> None:
        self.process = process
        self.period = period
        # The tick of each run in seconds, and its fencing token.
        self.runs: list[tuple[int, int]] = []
        self.is_scheduled = False
        self.reader = Thread(target=self.read)
        self.reader.start()

    def read(self) -> None:
        for line in self.process.stdout or []:
            if "job scheduled" in line:
                self.is_scheduled = True
            if line.startswith("period") and "started" in line:
                words = line.replace(":", "").split()
                self.runs.append((int(words[1]) * self.period, int(words[-1])))

    def terminate(self) -> None:
        self.process.terminate()
        assert self.process.wait(timeout=60) == 0
        self.reader.join()


@contextmanager
def worker(store: int, program: str, period: int) -> Iterator[Worker]:
    command = [program, "--redis-url", f"redis://{HOST}:{store}/", "--every", f"{period}s", "--work", "50ms"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        running = Worker(process, period)
        try:
            yield running
        finally:
            process.kill()
            running.reader.join()


def until(what: str, is_true: Callable[[], bool]) -> None:
    deadline = monotonic() + 120
    while not is_true():
        assert monotonic() < deadline, f"waited in vain for {what}"
        sleep(0.02)


def has_recorded_success(store: int) -> bool:
    return ",succeeded," in ask_redis(store, "GET", "billing:job::bills:record")


def take_turns(store: int, runner: Worker, late: Worker) -> None:
    """Lets `runner` run two ticks. The other instance comes to the second one after its run."""
    count = len(runner.runs)
    until("a run", lambda: ask_redis(store, "EXISTS", "billing:job::bills").strip() == "1")
    until("its end", lambda: ask_redis(store, "EXISTS", "billing:job::bills").strip() == "0")
    late.process.send_signal(SIGSTOP)
    until("two runs", lambda: len(runner.runs) >= count + 2)
    sleep(0.2)
    late.process.send_signal(SIGCONT)


def check_each_tick_runs_once(old_program: str, new_program: str) -> None:
    with redis() as store, worker(store, old_program, 1) as old, worker(store, new_program, 1) as new:
        for runner, late in [(old, new), (new, old)] * 2:
            take_turns(store, runner, late)
        old.terminate()
        new.terminate()
    runs = sorted(old.runs + new.runs)
    print(f"job: {len(old.runs)} runs of the old instance, {len(new.runs)} of the new one")
    for earlier, later in pairwise(runs):
        assert earlier[0] < later[0] and earlier[1] < later[1], (earlier, later)


def check_changed_schedule(old_program: str, new_program: str) -> None:
    """The old instance runs a tick. Its mark is gone before the last new instance starts."""
    with redis() as store, ExitStack() as stack:
        old = stack.enter_context(worker(store, old_program, 3600))
        until("the old run", lambda: bool(old.runs))
        upgraded = stack.enter_context(worker(store, new_program, 3600))
        # SIGTERM kills a worker that is still starting.
        until("the start of the new instance", lambda: upgraded.is_scheduled)
        until("the record of the old run", lambda: has_recorded_success(store))
        old.terminate()
        upgraded.terminate()
        for tick, _ in old.runs:
            ask_redis(store, "DEL", f"billing:job::bills:{tick}000")
        changed = [stack.enter_context(worker(store, new_program, period)) for period in (3600, 7200)]
        sleep(3)
    ticks = [tick for one in [upgraded, *changed] for tick, _ in one.runs]
    print(f"job: {len(ticks)} runs after the old one, with a changed schedule")
    # Only an hour that has begun during the test may have run.
    assert all(old.runs[0][0] < tick <= time() for tick in ticks), (old.runs, ticks)


if __name__ == "__main__":
    check_each_tick_runs_once(*sys.argv[1:])
    check_changed_schedule(*sys.argv[1:])
