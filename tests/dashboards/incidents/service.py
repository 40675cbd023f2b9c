"""The services under test, each on a Redis: `orders` instances with steady traffic, or another example."""
import contextlib
import http.client
import itertools
import json
import os
import random
import signal
import socket
import subprocess
import threading
import time

_running = []
_over = threading.Event()
_ports = itertools.count(random.randrange(12_000, 22_000))


def free_port():
    """A free port that was not returned before, below those that the system uses for outgoing connections."""
    for port in _ports:
        try:
            socket.create_server(("127.0.0.1", port)).close()
            return port
        except OSError:
            pass


def start(folder, name, command, **environment):
    """Starts a program; its output is appended to FOLDER/NAME.log."""
    with open(folder / f"{name}.log", "ab") as log:
        clean = {k: v for k, v in os.environ.items() if not k.startswith("LOCK_") and k not in ("LISTEN", "REDIS_URL", "INSTANCE")}
        process = subprocess.Popen(command, stdout=log, stderr=log, env=clean | environment)
    _running.append(process)
    return process


def stop(keep=()):
    """Ends all processes that were started, except those in `keep`."""
    _over.set()
    ending = [process for process in _running if process not in keep]
    for process in ending:
        if process.poll() is None:
            process.send_signal(signal.SIGCONT)
            process.kill()
    for process in ending:
        process.wait()


def fake_clock(file):
    """The environment of a program whose wall clock has the offset that `file` contains."""
    library = subprocess.run(["sh", "-c", "ls /usr/lib/*/faketime/libfaketime.so.1"], capture_output=True, text=True).stdout.strip()
    assert library, "install faketime"
    file.write_text("+0s\n")
    return {"LD_PRELOAD": library, "FAKETIME_TIMESTAMP_FILE": str(file), "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


def until_open(port, what):
    for _ in range(600):
        try:
            return socket.create_connection(("127.0.0.1", port), timeout=1).close()
        except OSError:
            time.sleep(0.1)
    raise SystemExit(f"{what} does not start")


class Service:
    """Each instance costs CPU time for its scrapes, so there are as few as the causes need."""
    program, count = "orders", 2
    more_options: tuple[str, ...] = ("--max-wait", "1s", "--inspect")
    namespace = ""  # a label of the targets; Prometheus drops an empty one

    def __init__(self, name, folder, path, ttl):
        self.name, self.folder, self.path = name, folder, path
        self.options = ["--ttl", ttl, *self.more_options]
        self.targets = folder / f"{name}.targets.json"
        self.redis_port = free_port()
        self.ports = [free_port() for _ in range(self.count)]
        self.removed = set()
        self.repaired: float | None = None  # when a cause that ends was removed
        self.redis = self.start_redis()
        self.instances = [self.start_instance(i) for i in range(self.count)]
        for port in self.ports:
            until_open(port, f"an instance of {name}")
        self.publish_targets()

    def start_redis(self):
        command = ["redis-server", "--port", str(self.redis_port), "--bind", "127.0.0.1", "--save", "", "--dir", str(self.folder)]
        process = start(self.folder, f"{self.name}-redis", command)
        until_open(self.redis_port, "redis-server")
        return process

    def restart_redis(self, after: float) -> None:
        """Kills Redis, and starts it again without its data."""
        self.redis.kill()
        self.redis.wait()
        if not _over.wait(after):
            self.redis = self.start_redis()

    def pause_redis(self, seconds: float) -> None:
        self.redis.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self.redis.send_signal(signal.SIGCONT)

    def start_instance(self, index, *options, redis_port=None, label=None, port=None, **environment):
        url = f"redis://127.0.0.1:{redis_port or self.redis_port}"
        command = [self.path, "--listen", f"127.0.0.1:{port or self.ports[index]}", "--redis-url", url,
                   "--instance", label or f"{self.name}-{index + 1}", *self.options, *options]
        environment.setdefault("LOCK_ON_DISCONNECT", "stop")  # so that clients that give up fill *Handlers cancelled*
        return start(self.folder, f"{self.name}-{label or index + 1}", command,
                     **({"RUST_LOG": "info", "NO_COLOR": "1", "TOKIO_WORKER_THREADS": "2"} | environment))

    def replace_instance(self, index, *options, how=signal.SIGTERM, **more):
        """Ends an instance and starts it again, as a deployment does."""
        self.instances[index].send_signal(how)
        self.instances[index].wait()
        self.instances[index] = self.start_instance(index, *options, **more)
        until_open(self.ports[index], f"an instance of {self.name}")

    def remove_instance(self, index):
        """Scales down."""
        self.removed.add(index)
        self.publish_targets()
        self.instances[index].terminate()

    def publish_targets(self):
        targets = [f"127.0.0.1:{port}" for i, port in enumerate(self.ports) if i not in self.removed]
        new = self.targets.with_suffix(".new")
        new.write_text(json.dumps([{"targets": targets, "labels": {"namespace": self.namespace}}]))
        new.rename(self.targets)

    def log(self):
        """The lines of all instances."""
        files = [self.folder / f"{self.name}-{i + 1}.log" for i in range(self.count)]
        return [line for file in files for line in file.read_text(errors="replace").splitlines()]

    def redis_command(self, *words):
        command = ["redis-cli", "-p", str(self.redis_port), *map(str, words)]
        return subprocess.run(command, capture_output=True, text=True, timeout=30).stdout.strip()

    def ship(self, order, work_ms=0, instance=None, timeout=60, port=None, **query):
        """One request; its status, or None."""
        if port is None:
            left = [i for i in range(self.count) if i not in self.removed]
            port = self.ports[random.choice(left) if instance is None else instance]
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
        try:
            more = "".join(f"&{key}={value}" for key, value in query.items())
            connection.request("POST", f"/orders/{order}/ship?work_ms={work_ms}{more}")
            return connection.getresponse().status
        except OSError:
            return None
        finally:
            connection.close()

    def transfer(self, order: str) -> None:
        """One request whose handler locks the order itself, without a layer."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.ports[0], timeout=60)) as connection:
            connection.request("POST", f"/transfers?from={order}&to=other")
            connection.getresponse()

    def hold(self, name: str, count: int, work_ms: int) -> None:
        """Starts requests, and returns while they hold their locks."""
        for i in range(count):
            threading.Thread(target=self.ship, args=(f"{name}-{i}", work_ms), daemon=True).start()
        time.sleep(0.5)

    def repeat(self, action, pause=0.0, times=1):
        """Repeats `action` in `times` threads until the end of the run."""
        def loop():
            while not _over.is_set():
                action()
                _over.wait(pause * random.uniform(0.5, 1.5))
        for _ in range(times):
            threading.Thread(target=loop, daemon=True).start()

    def load(self):
        """About 15 requests per second. Few find their order locked, and all of them are served."""
        self.unique = False  # whether every request has a key of its own
        def order(name):
            return f"{name}-{random.getrandbits(64)}" if self.unique else name
        self.repeat(lambda: self.ship(order(f"o{random.randrange(200)}"), random.randint(5, 30)), 0.3, 3)
        self.repeat(lambda: self.ship(order("popular"), 250), 0.3, 2)
        # Long enough to be watched, renewed and lost.
        for i in range(6):
            self.repeat(lambda i=i: self.ship(order(f"long{i}"), 4000), 0.2)


class Single(Service):
    """One instance, in a namespace."""
    count, namespace = 1, "prod"


class Idle(Single):
    def load(self) -> None:
        """It gets no requests."""


class Quiet(Single):
    def load(self) -> None:
        """A request of 1 s about every 20 s."""
        self.repeat(lambda: self.ship("rare", 1000), 20)


class Leaders(Service):
    """Two instances of the example `leader`."""
    program, count = "leader", 2
    more_options = ()

    def load(self) -> None:
        """A leader gets no requests."""


class Jobs(Service):
    """Two instances of the example `faulty_job`, with a tick every 2 s."""
    program, count = "faulty_job", 2
    more_options = ()

    def load(self) -> None:
        """A job gets no requests."""


class SingleJob(Jobs):
    count, namespace = 1, "prod"


class RareJobs(Jobs):
    """The period is longer than the wait of the alert, as that of a nightly job is."""
    period = 40
    more_options = ("--every", f"{period}s")


class RetriedJob(SingleJob):
    """A tick may start for long enough to outlast a crash, or a short outage of Redis."""
    period = 20
    more_options = ("--every", f"{period}s", "--start-within", "10s")

    def wait_for_tick(self, before: float) -> None:
        time.sleep((-before - time.time()) % self.period)

    def restart_on_crash(self, *options: str, pause: float, seconds: float) -> None:
        """Replaces the instance, and starts it again after each crash, as Kubernetes does."""
        # Not `replace_instance`: an instance that takes over a run can crash before its port opens.
        self.instances[0].terminate()
        self.instances[0].wait()
        self.instances[0] = self.start_instance(0, *options)
        end = time.time() + seconds
        while time.time() < end and not _over.wait(0.1):
            if self.instances[0].poll() is not None and not _over.wait(pause):
                self.instances[0] = self.start_instance(0, *options)


class LongJobs(Jobs):
    """A run lasts far beyond its deadline, and for 15 minutes on the clock of the rules."""
    more_options = ("--every", "50s", "--work", "45s")


class Recipe(Service):
    """One instance of examples/metrics."""
    program, count = "metrics-recipes", 1

    def start_instance(self, index: int, recipe: str = "first-metrics", **environment: str) -> subprocess.Popen[bytes]:
        return start(self.folder, f"{self.name}-{index + 1}", [self.path, recipe], LISTEN=f"127.0.0.1:{self.ports[index]}",
                     REDIS_URL=f"redis://127.0.0.1:{self.redis_port}", **environment)

    def load(self) -> None:
        """Two requests at once for a new order, twice a second. So one of them waits, and a restart leaves no lock in the way."""
        def pair() -> None:
            order = random.getrandbits(64)
            threading.Thread(target=self.ship, args=(order, 50), daemon=True).start()
            self.ship(order, 50)
        self.repeat(pair, 0.4)
