"""Runs an OLD and a NEW `orders` on one Redis under load, as during an upgrade."""

import json
import random
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import accumulate, pairwise
from time import monotonic, sleep
from typing import NamedTuple

from servers import ask_redis, post, redis, service

REQUESTS = 3000
CLIENTS = 32
ORDERS = "abcd"
PLACES = 2
# Each version releases to itself and to the other one.
ARRIVALS = ["old", "new", "new", "old", "old", "new"]
LOCK = "orders:order:a"
QUEUE = f"orders:queue:{{{LOCK}}}"


class Hold(NamedTuple):
    start_us: int
    end_us: int
    instance: int
    fencing_token: int


def request(port: int, seed: int) -> dict[str, Hold]:
    """Sends a random request, and returns what it held."""
    choices = random.Random(seed)
    one, other = choices.sample(ORDERS, 2)
    ship = f"/orders/{one}/ship?work_ms=2"
    transfer = f"/transfers?from={one}&to={other}&work_ms=2"
    path = choices.choice([ship, ship, ship, transfer, "/tenants/acme/report?work_ms=20"])
    status, text = post(port, path)
    if status == 429:
        return {}
    assert status == 200, (path, status, text)
    body = json.loads(text)
    if path == ship:
        tokens = {one: body["fencing_token"]}
    elif path == transfer:
        tokens = dict(zip(body["orders"], body["fencing_tokens"], strict=True))
    else:
        tokens = {"reports": 0}
    run = body["started_at_us"], body["finished_at_us"], body["instance"]
    return {key: Hold(*run, token) for key, token in tokens.items()}


def check(key: str, holds: list[Hold], limit: int) -> None:
    events = [(hold.start_us, 1) for hold in holds] + [(hold.end_us, -1) for hold in holds]
    most = max(accumulate(change for _, change in sorted(events)))
    pairs = list(pairwise(sorted(holds)))
    changes = sum(earlier.instance != later.instance for earlier, later in pairs)
    print(f"{key}: {len(holds)} holds, {most} at a time, {changes} changes between old and new")
    assert most == limit
    assert changes >= 4, "the instances did not compete"
    if limit == 1:
        for earlier, later in pairs:
            assert earlier.fencing_token < later.fencing_token, (earlier, later)


def ship(port: int) -> Hold | None:
    status, text = post(port, "/orders/a/ship?work_ms=20")
    assert status in (200, 409), (status, text)
    body = json.loads(text)
    names = "started_at_us", "finished_at_us", "instance", "fencing_token"
    return Hold(*(body[name] for name in names)) if status == 200 else None


def until_queued(store: int, labels: list[str]) -> None:
    """Waits until the queue has one entry of each of these instances."""
    deadline = monotonic() + 30
    while True:
        text = ask_redis(store, "GET", QUEUE)
        if sorted(entry.rpartition(":")[2] for entry in text.splitlines()[1:]) == sorted(labels):
            return
        assert monotonic() < deadline, (labels, text)
        sleep(0.01)


def is_served_in_order(programs: dict[str, str]) -> bool:
    """Lets instances of both versions wait in one queue, behind the lock of another program."""
    labels = [f"{version}-{number}" for number, version in enumerate(ARRIVALS)]
    with ThreadPoolExecutor(len(ARRIVALS)) as pool, redis() as store, ExitStack() as stack:
        ask_redis(store, "SET", LOCK, "another program", "PX", "60000")
        requests = []
        for version, label in zip(ARRIVALS, labels, strict=True):
            instance = service(store, programs[version], "--max-wait", "60s", "--instance", label)
            requests.append(pool.submit(ship, stack.enter_context(instance)))
            until_queued(store, labels[: len(requests)])
            sleep(0.02)  # The order of requests that arrive within about 10 ms is not promised.
        ask_redis(store, "DEL", LOCK)
        holds = [hold for request in requests if (hold := request.result())]
    assert len(holds) == len(ARRIVALS), "a waiter was refused"
    check("a", holds, 1)
    print("served:", *(label for _, label in sorted(zip(holds, labels, strict=True))))
    return holds == sorted(holds)


def main(old_program: str, new_program: str) -> None:
    options = ["--max-wait", "60s", "--reports-per-tenant", str(PLACES)]
    history = defaultdict(list)
    with (
        redis() as store,
        service(store, old_program, *options, "--instance", "old") as old,
        service(store, new_program, *options, "--instance", "new") as new,
        ThreadPoolExecutor(CLIENTS) as pool,
    ):
        for held in pool.map(request, [old, new] * (REQUESTS // 2), range(REQUESTS)):
            for key, hold in held.items():
                history[key].append(hold)
    for order in ORDERS:
        check(order, history[order], 1)
    check("reports", history["reports"], PLACES)
    # A waiter has 50 ms to take its turn, which a busy machine can take away.
    assert any(is_served_in_order({"old": old_program, "new": new_program}) for _ in range(3))


if __name__ == "__main__":
    main(*sys.argv[1:])
