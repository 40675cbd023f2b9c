#!/usr/bin/env python3
"""Freezes a TLS Redis under a fleet of `orders`, and prints how the fleet recovers.

Redis runs on one core, and the instances share another. Needs Linux, redis-server and openssl.
BENCHMARKS.md has the commands and the results.
"""

import argparse
import asyncio
import math
import os
import re
import signal
import socket
import subprocess
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count
from time import monotonic

WARM_UP = 4
FREEZE = 5
# Longer than the TTL, so that each lock has been renewed or lost by the end.
OBSERVE = 35
REQUEST_EVERY = 0.5


@dataclass
class Instance:
    process: subprocess.Popen[str]
    port: int
    # When the long handler answered, which it does only if its lock is lost.
    stopped_at: float | None = None
    # The first success after the last failure. Infinite while requests fail.
    served_at: float = math.inf
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    async def hold(self) -> None:
        await ship(await asyncio.open_connection("127.0.0.1", self.port), f"long-{self.port}", 200_000)
        self.stopped_at = monotonic()

    async def send_requests(self) -> None:
        connection = await asyncio.open_connection("127.0.0.1", self.port)
        for number in count():
            next_at = monotonic() + REQUEST_EVERY
            is_served = await ship(connection, f"{self.port}-{number}", 0)
            self.served_at = min(self.served_at, monotonic()) if is_served else math.inf
            await asyncio.sleep(next_at - monotonic())


async def ship(connection: tuple[asyncio.StreamReader, asyncio.StreamWriter], order: str, work_ms: int) -> bool:
    reader, writer = connection
    writer.write(f"POST /orders/{order}/ship?work_ms={work_ms} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    head = await reader.readuntil(b"\r\n\r\n")
    await reader.readexactly(int(head.partition(b"content-length: ")[2].split()[0]))
    return head.startswith(b"HTTP/1.1 200")


def start(stack: ExitStack, core: int, command: list[str]) -> subprocess.Popen[str]:
    pinned = ["taskset", "-c", str(core), *command]
    # Any other variable could change an option of `orders`. Errors still reach the terminal.
    environment = {"PATH": os.environ["PATH"], "RUST_LOG": "off"}
    process = subprocess.Popen(pinned, stdout=subprocess.PIPE, env=environment, text=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def wait_for(process: subprocess.Popen[str], pattern: str) -> re.Match[str]:
    for line in process.stdout or ():
        if match := re.search(pattern, line):
            return match
    raise SystemExit(f"{process.args!r} ended before it was ready")


def start_redis(stack: ExitStack, core: int, folder: str, port: int) -> subprocess.Popen[str]:
    command = ["redis-server", "--bind", "127.0.0.1", "--port", "0", "--tls-port", str(port), "--dir", folder]
    command += ["--tls-cert-file", "cert.pem", "--tls-key-file", "key.pem", "--tls-auth-clients", "no", "--save", ""]
    redis = start(stack, core, command)
    wait_for(redis, "Ready to accept")
    # Redis logs each abandoned handshake, and would block on a full pipe.
    drain = subprocess.Popen(["cat"], stdin=redis.stdout, stdout=subprocess.DEVNULL)
    stack.enter_context(drain)
    stack.callback(drain.kill)
    return redis


async def measure(stack: ExitStack, orders: str, size: int, is_replaced: bool) -> None:
    redis_core, fleet_core = sorted(os.sched_getaffinity(0))[:2]
    os.sched_setaffinity(0, {fleet_core})
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    certificate = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=redis"
    names = ["-addext", "subjectAltName=IP:127.0.0.1"]
    await asyncio.to_thread(
        subprocess.run, ["openssl", *certificate.split(), *names], cwd=folder, check=True, capture_output=True
    )
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    redis = start_redis(stack, redis_core, folder, port)
    command = [orders, "--listen=127.0.0.1:0", f"--redis-url=rediss://127.0.0.1:{port}/"]
    fleet = []
    for _ in range(size):
        process = start(stack, fleet_core, [*command, f"--redis-ca={folder}/cert.pem"])
        fleet.append(Instance(process, int(wait_for(process, r"listening on .*:(\d+)")[1])))
    for instance in fleet:
        instance.tasks = [asyncio.create_task(instance.hold()), asyncio.create_task(instance.send_requests())]
        await asyncio.sleep(2 / size)
    await asyncio.sleep(WARM_UP)
    if any(instance.stopped_at or instance.served_at == math.inf for instance in fleet):
        raise SystemExit("requests failed before the freeze")

    redis.send_signal(signal.SIGSTOP)
    await asyncio.sleep(FREEZE)
    if is_replaced:
        redis.kill()
        redis.wait()
        redis = start_redis(stack, redis_core, folder, port)
    else:
        redis.send_signal(signal.SIGCONT)
    back = monotonic()
    await asyncio.sleep(OBSERVE)

    for process in [redis, *(instance.process for instance in fleet)]:
        if process.poll() is not None:
            raise SystemExit(f"{process.args!r} ended during the measurement")
    served = max(instance.served_at for instance in fleet) - back
    stops = [instance.stopped_at - back for instance in fleet if instance.stopped_at]
    last = f", the last after {max(stops):.1f} s" if stops else ""
    print(f"all served after {served:.1f} s; {len(stops)} of {size} handlers stopped{last}")
    for instance in fleet:
        for task in instance.tasks:
            task.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("orders", help="a release build of the example `orders`")
    parser.add_argument("instances", type=int)
    parser.add_argument("--replace", action="store_true", help="replace the frozen Redis with an empty one")
    options = parser.parse_args()
    if options.instances < 1 or len(os.sched_getaffinity(0)) < 2:
        parser.error("the benchmark needs at least one instance, and two cores")
    # Without this, SIGTERM would leave a frozen Redis behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        asyncio.run(measure(stack, options.orders, options.instances, options.replace))


if __name__ == "__main__":
    main()
