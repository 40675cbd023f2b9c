"""The causes of incidents: how each is injected, and the alert that it must raise.

`minutes` is how long the alert may take on the clock of the rules.
"""
import asyncio
import random
import signal
import threading
import time
import urllib.request
from dataclasses import dataclass, field
from typing import Callable

from service import Idle, Jobs, Leaders, LongJobs, Quiet, RareJobs, Recipe, RetriedJob, Service, Single, SingleJob, fake_clock, free_port

CAUSES = {}


@dataclass
class Cause:
    inject: Callable
    alert: str | None
    minutes: int
    shows: tuple | None  # ("panel", title, labels), ("empty", title, None) or ("log", event, text)
    shows_too: tuple | None = None
    watched: int = 0  # seconds for which the run continues after the cause, even if all its alerts have fired
    must: set[str] = field(default_factory=set)  # further alerts that have to fire
    also: set = field(default_factory=set)  # alerts that may follow
    quick: bool = False
    ttl: str = "6s"
    service: type[Service] = Service
    fills_panels: bool = False  # every open panel of the overview has data at the end
    busy_yesterday: bool = False  # Prometheus starts with a day of its traffic


def cause(alert=None, minutes=0, shows=None, **more):
    def register(inject):
        CAUSES[inject.__name__] = Cause(inject, alert, minutes, shows, **more)
        return inject
    return register


# Alerts that a failing store and lost locks can raise.
STORE_FAILS = {"TowerLockErrorBudgetBurn", "TowerLockStoreDown", "TowerLockRenewalsFailing", "TowerLockReleasesFailing", "TowerLockLost"}
LOSSES = {"TowerLockReleasesFailing", "TowerLockRenewalsFailing"}


def lost(reason):
    return ("panel", "Lost locks by reason", {"reason": reason})


@cause("TowerLockLost", 5, lost("expired"), also=LOSSES | {"TowerLockInstanceSilent"}, ttl="2s")
def paused(service):
    """One instance is paused for longer than the ttl, again and again."""
    for _ in range(10):
        service.instances[0].send_signal(signal.SIGSTOP)
        time.sleep(4)
        service.instances[0].send_signal(signal.SIGCONT)
        time.sleep(4)


@cause("TowerLockStoreRefuses", 6, ("panel", "Store errors", {"kind": "noperm"}), quick=True,
       also=STORE_FAILS | {"TowerLockRequestsRefused", "TowerLockWatchDown"})
def forbidden(service):
    """Scripts are forbidden in Redis."""
    service.redis_command("ACL", "SETUSER", "default", "-evalsha", "-eval")


@cause("TowerLockLost", 3, lost("deleted"), also=STORE_FAILS, quick=True)
def restarted(service):
    """Redis is killed and comes back without its data."""
    service.hold("held", 5, 5000)
    service.restart_redis(after=1)


@cause("TowerLockLost", 3, ("panel", "Locks lost", {}), shows_too=("log", "lock lost", "deleted"), also={"TowerLockReleasesFailing"},
       service=Recipe, quick=True)
def flushed(service: Recipe) -> None:
    """Redis is flushed once, under a handler of 50 ms."""
    flush_if_locked = "return redis.call('DBSIZE') > 0 and redis.call('FLUSHDB')"
    while not service.redis_command("EVAL", flush_if_locked, 0):
        time.sleep(0.02)


def hang_and_crash(service: Service) -> None:
    service.hold("paused", 6, 7800)  # longer than the ttl
    service.pause_redis(8)
    time.sleep(3)
    service.hold("crashed", 6, 3000)
    service.restart_redis(after=4)
    time.sleep(3)


@cause("TowerLockBypassed", 12, ("panel", "Store errors", {"kind": "timeout"}), quick=True,
       must={"TowerLockErrorBudgetBurn", "TowerLockRenewalsFailing", "TowerLockLost"},
       also=STORE_FAILS | {"TowerLockRequestsRefused", "TowerLockStoreSlow"})
def outage(service: Service) -> None:
    """Redis hangs and crashes by turns, and one instance proceeds without locks."""
    service.replace_instance(1, "--on-store-error", "proceed")
    service.repeat(lambda: hang_and_crash(service))


def change_locks(service: Service) -> None:
    for command in ("'SET', key, 'stranger', 'PX', 200", "'DEL', key"):
        service.redis_command("EVAL", f"for _, key in ipairs(redis.call('KEYS', 'orders:*')) do redis.call({command}) end", 0)
        time.sleep(1)


@cause("TowerLockLost", 3, lost("taken_over"), must={"TowerLockReleasesFailing"}, also=LOSSES, service=Single, quick=True)
def overwritten(service: Single) -> None:
    """Another program overwrites and deletes held locks."""
    service.repeat(lambda: change_locks(service))


@cause("TowerLockStoreRefuses", 6, ("panel", "Store errors", {"kind": "oom"}), must={"TowerLockStoreDown"}, also=STORE_FAILS)
def full(service):
    """Redis is full and does not evict."""
    service.redis_command("CONFIG", "SET", "maxmemory", "100kb")


@cause("TowerLockStoreDown", 4, ("panel", "Store errors", {"kind": "readonly"}), must={"TowerLockStoreRefuses"},
       also=STORE_FAILS | {"TowerLockWatchDown"})
def demoted(service: Service) -> None:
    """Redis becomes a replica, and the service keeps its address."""
    service.redis_command("REPLICAOF", "127.0.0.1", free_port())


@cause(also={"TowerLockErrorBudgetBurn"}, watched=50, ttl="30s")
def failover(service: Service) -> None:
    """Redis is a replica for a minute of the rules, and one instance proceeds without locks."""
    service.replace_instance(1, "--on-store-error", "proceed")
    demoted(service)
    time.sleep(3)
    service.redis_command("REPLICAOF", "NO", "ONE")


@cause("TowerLockLost", 5, lost("deleted"), also=LOSSES | {"TowerLockStoreRefuses"})
def evicted(service):
    """Redis evicts lock keys for the data of another program."""
    service.redis_command("CONFIG", "SET", "maxmemory-policy", "allkeys-random")
    service.redis_command("CONFIG", "SET", "maxmemory", 3_000_000)
    service.repeat(lambda: service.redis_command(
        "EVAL", "for i = 1, 400 do redis.call('SET', ARGV[1] .. i, string.rep('x', 1000)) end", 0, random.random()), 0.2)


@cause("TowerLockInstanceSilent", 15, ("panel", "Instances that do not answer", {}), quick=True,
       also=LOSSES | {"TowerLockRequestsRefused", "TowerLockLost", "TowerLockErrorBudgetBurn", "TowerLockStoreSlow"})
def blocked(service):
    """Handlers block the threads of the runtime on one instance."""
    service.repeat(lambda: service.ship(f"block{random.random()}", instance=1, block_ms=3500), 1, 3)


@cause("TowerLockInstanceSilent", 15, ("panel", "Instances that do not answer", {}), also={"TowerLockRequestsRefused"})
def frozen(service):
    """One instance hangs and does not recover."""
    service.instances[1].send_signal(signal.SIGSTOP)


@cause("TowerLockStoreDown", 6, ("panel", "Store errors", {"kind": "connect"}), also={"TowerLockErrorBudgetBurn"}, quick=True)
def cut_off(service):
    """One instance cannot reach Redis, the other can."""
    service.replace_instance(1, redis_port=free_port())


@cause("TowerLockNotLocking", 12, ("panel", "Requests without a lock", {"reason": "disabled"}), quick=True)
def unlocked(service):
    """A deployment runs every request without its lock."""
    for i in range(service.count):  # killed, because they would finish their requests first, and the alert would come late
        service.replace_instance(i, "--disabled", how=signal.SIGKILL)


@cause("TowerLockContentionGone", 45, ("panel", "Contention by lock", {}))
def unique(service):
    """Since a deployment, every request has a key of its own."""
    service.unique = True


@cause("TowerLockRequestsRefused", 18, ("panel", "Requests by outcome", {"outcome": "cancelled"}))
def impatient(service):
    """Clients give up after 150 ms and try again."""
    service.repeat(lambda: service.ship("popular-order", 300, timeout=0.15), 0, 8)


@cause("TowerLockKeyWithoutExpiry", 10, ("log", "lock key has no expiry", 'holder="importing'), service=Single, quick=True,
       also={"TowerLockRequestsRefused"})
def without_expiry(service):
    """Another program sets lock keys without an expiry."""
    for i in range(0, 60):
        service.redis_command("SET", f"orders:order:o{i}", "importing old orders", "NX")


@cause("TowerLockRequestsRefused", 18, ("log", "lock held by another process", "warehouse-1"))
def foreign(service):
    """Another service uses the same prefix."""
    port = free_port()
    service.start_instance(0, port=port, label="warehouse-1")
    time.sleep(1)
    for order in ("popular", *(f"o{i}" for i in range(80))):
        service.repeat(lambda order=order: service.ship(order, 5000, port=port), 0.1)


@cause("TowerLockRequestsRefused", 18, ("panel", "Refused and failed by lock", {"lock": "orders"}), service=Single, quick=True)
def hot_order(service):
    """Many requests are sent for the same order. Some clients give up, and some name no order."""
    service.repeat(lambda: service.ship("hot", 300), 0.1, 12)
    service.repeat(lambda: service.ship("hot", 300, timeout=0.3), 2)
    service.repeat(lambda: service.ship("abandoned", 5000, timeout=1), 5)  # cancels a running handler
    service.repeat(lambda: service.ship(""), 5)


@cause("TowerLockHeldLeak", 10, lost("max_hold"), service=Single, quick=True)
def too_long(service: Single) -> None:
    """A handler runs for longer than max_hold."""
    service.replace_instance(0, "--max-hold", "8s")
    service.hold("endless", 1, 10_000)


@cause("TowerLockHeldLeak", 15, ("panel", "Oldest hold by instance", {}), service=Single, quick=True,
       also={"TowerLockRequestsRefused"})
def hanging(service):
    """Handlers never end."""
    for i in range(5):
        threading.Thread(target=service.ship, args=(f"o{i}", 600_000), kwargs={"timeout": 600}, daemon=True).start()


@cause("TowerLockStoreSlow", 18, ("panel", "Store round trip by instance", {}), also=LOSSES | {"TowerLockRequestsRefused"})
def distant(service):
    """One instance is far away from Redis."""
    port = free_port()
    threading.Thread(target=asyncio.run, args=(slow_proxy(port, service.redis_port, 0.06),), daemon=True).start()
    time.sleep(0.5)
    service.replace_instance(1, redis_port=port)


@cause("TowerLockStoreSlow", 18, ("panel", "Store round trip by instance", {}), service=Single, quick=True,
       also=STORE_FAILS | {"TowerLockRequestsRefused"})
def slow(service: Single) -> None:
    """Redis answers only five times a second."""
    service.repeat(lambda: service.pause_redis(0.2), 0.02)


@cause("TowerLockInstanceSilent", 40, ("panel", "Instances that do not answer", {}),
       also=STORE_FAILS | {"TowerLockRequestsRefused", "TowerLockStoreSlow"})
def bad_day(service: Service) -> None:
    """Several causes follow each other, and then an instance is killed for good. The pictures show this."""
    hang_and_crash(service)
    time.sleep(8)
    change_locks(service)
    time.sleep(8)
    hot_order(service)
    time.sleep(20)
    service.instances[1].kill()


async def slow_proxy(port, target, delay, drops=lambda data: False):
    """Forwards data after `delay` seconds, in both directions. A connection hangs after the first data that it `drops`."""
    async def pipe(reader, writer):
        loop = asyncio.get_running_loop()
        while data := await reader.read(65536):
            if drops(data):
                await reader.read()
                break
            loop.call_later(delay, writer.write, data)
        loop.call_later(delay, writer.close)

    async def accept(reader, writer):
        there, back = await asyncio.open_connection("127.0.0.1", target)
        await asyncio.gather(pipe(reader, back), pipe(there, writer), return_exceptions=True)

    # Connections break when the incident ends.
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    async with await asyncio.start_server(accept, "127.0.0.1", port) as server:
        await server.serve_forever()


@cause("TowerLockLost", 3, lost("deleted"), also=LOSSES)
def clock_of_redis(service):
    """The clock of the Redis host jumps forward, so all keys expire at once."""
    # libfaketime does not work with the allocator of redis-server.
    service.redis_command("EVAL", "for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('PEXPIRE', key, 1) end", 0)


@cause("TowerLockWatchDown", 20, ("log", "lock watch failed", ""))
def untracked(service: Service) -> None:
    """Redis forbids client tracking, and closes its connections."""
    service.redis_command("ACL", "SETUSER", "default", "-client|tracking")
    service.redis_command("CLIENT", "KILL", "TYPE", "normal")


@cause("TowerLockWatchDown", 40, ("log", "lock watch failed", ""), service=Quiet)
def tracking_hangs(service: Quiet) -> None:
    """A proxy stops answering CLIENT TRACKING, and each request ends before its watch has failed."""
    port, hangs = free_port(), threading.Event()
    proxy = slow_proxy(port, service.redis_port, 0, lambda data: hangs.is_set() and b"TRACKING" in data)
    threading.Thread(target=asyncio.run, args=(proxy,), daemon=True).start()
    time.sleep(0.5)
    service.replace_instance(0, redis_port=port)
    hangs.set()


@cause("TowerLockAllRejected", 13, ("panel", "Refused and failed requests", {"status": "500"}), service=Recipe, quick=True)
def misrouted(service: Recipe) -> None:
    """Since a deployment, the key names a parameter that the route does not have."""
    service.replace_instance(0, LOCK_PARAMETER="number")


@cause("TowerLockRequestsGone", 28, service=Recipe, busy_yesterday=True)
def abandoned(service: Recipe) -> None:
    """Requests no longer reach a lock that was busy all day."""
    service.ship = lambda *_: None


@cause("TowerLockMetricsMissing", 18, service=Recipe)
def no_recorder(service: Recipe) -> None:
    """A deployment installs no recorder."""
    service.replace_instance(0, "no-recorder")


@cause("TowerLockBucketsMissing", 8, ("empty", "Acquire latency", None), service=Recipe, quick=True)
def no_buckets(service: Recipe) -> None:
    """A deployment installs a plain PrometheusBuilder."""
    service.replace_instance(0, "no-buckets")


def add_recipe(name: str) -> None:
    def deploy(service: Recipe) -> None:
        """A deployment uses this recipe of the guide."""
        service.replace_instance(0, name)
    CAUSES[name] = Cause(deploy, None, 0, None, service=Recipe, fills_panels=True, quick=True)


for recipe in ("first-metrics", "own-builder", "axum-prometheus", "prometheus-crate"):
    add_recipe(recipe)


@cause("TowerLockNoLeader", 6, ("log", "lock lost", "taken_over"), also=LOSSES | {"TowerLockLost"},
       service=Leaders, quick=True)
def leaderless(service: Leaders) -> None:
    """Another program takes the key of the leader."""
    service.redis_command("SET", "relay:leader", "importing old orders", "EX", 600)


@cause(service=Leaders, quick=True)
def leader(service: Leaders) -> None:
    """A healthy leader and an instance that stands by are deployed again."""
    for i in range(2):
        service.replace_instance(i)
        time.sleep(2)


@cause(watched=60, ttl="30s", service=Leaders, quick=True)
def leader_waits(service: Leaders) -> None:
    """Redis does not answer a leader and its standby for a minute of the rules."""
    service.pause_redis(3)


def runs(outcome: str) -> tuple[str, str, dict[str, str]]:
    return ("panel", "Job runs by outcome", {"outcome": outcome})


NO_SUCCESS = ("panel", "Time since a job's last success", {"lock": "bills"})


@cause("TowerLockJobFailing", 16, runs("failed"), must={"TowerLockJobOverdue"}, service=Jobs, quick=True)
def job_fails(service: Jobs) -> None:
    """Since a deployment, each run of a job returns an error."""
    for i in range(service.count):
        service.replace_instance(i, "--fault", "fails")


@cause("TowerLockJobFailing", 16, runs("panicked"), must={"TowerLockJobOverdue"}, service=SingleJob, quick=True)
def job_panics(service: SingleJob) -> None:
    """Since a deployment, each run of a job panics."""
    service.replace_instance(0, "--fault", "panics")


@cause("TowerLockJobFailing", 13, ("log", "job returned an error", "report"), shows_too=runs("failed"), service=SingleJob, quick=True)
def job_fails_once(service: SingleJob) -> None:
    """The first and only call of run_once fails."""
    urllib.request.urlopen(f"http://127.0.0.1:{service.ports[0]}/report", data=b"", timeout=60).close()


@cause("TowerLockJobOverdue", 10, NO_SUCCESS, service=Jobs, quick=True)
def job_hangs(service: Jobs) -> None:
    """Since a deployment, the run of a job never ends."""
    for i in range(service.count):
        service.replace_instance(i, "--fault", "hangs")


@cause("TowerLockJobOverdue", 25, NO_SUCCESS, also={"TowerLockInstanceSilent"}, watched=90, service=RareJobs, quick=True)
def job_skipped(service: RareJobs) -> None:
    """All instances are down at a tick, and new ones start when it is too late to run it."""
    time.sleep((-2 - time.time()) % service.period)
    for instance in service.instances:
        instance.kill()
    time.sleep(6)
    for i in range(service.count):
        service.replace_instance(i)
    service.repaired = time.time() + (-time.time()) % service.period  # the next tick


@cause("TowerLockJobOverdue", 25, ("log", "job interrupted", "bills"), shows_too=NO_SUCCESS, also={"TowerLockInstanceSilent"},
       watched=115, service=RetriedJob, quick=True)
def job_crashes(service: RetriedJob) -> None:
    """Each run kills the only instance, which is restarted after five minutes. Then a deployment repairs the job."""
    service.restart_on_crash("--fault", "crashes", pause=15, seconds=70)
    service.repaired = time.time()
    service.replace_instance(0, how=signal.SIGKILL)


@cause("TowerLockJobOverdue", 15, ("empty", "Time to a job's deadline", None), watched=60, service=SingleJob, quick=True)
def job_gone(service: SingleJob) -> None:
    """The last instance of a service with a job is deleted, and is no target any more."""
    service.remove_instance(0)


@cause("TowerLockJobOverdue", 17, ("panel", "Instances that do not answer", {}), watched=60, service=Jobs,
       also={"TowerLockInstanceSilent"})
def worker_down(service: Jobs) -> None:
    """The only instance with a job is killed, while another instance of the service answers."""
    service.replace_instance(0, "--name", "invoices")
    service.instances[1].kill()


@cause(watched=60, service=SingleJob, quick=True)
def job_renamed(service: SingleJob) -> None:
    """A deployment renames a job."""
    service.replace_instance(0, "--name", "invoices")


@cause(watched=90, service=RetriedJob, quick=True)
def job_delayed(service: RetriedJob) -> None:
    """Redis is away for a minute of the rules at a tick, which then succeeds."""
    service.wait_for_tick(before=0.2)
    service.restart_redis(after=3)


@cause(also=STORE_FAILS, service=SingleJob, quick=True)
def job_interrupted(service: SingleJob) -> None:
    """Redis restarts three times under a job, which recovers before it is overdue."""
    for _ in range(3):
        service.restart_redis(after=3)
        time.sleep(6)


@cause(service=Jobs, quick=True)
def job_deployed(service: Jobs) -> None:
    """A healthy job has two rolling restarts, then a scale-down."""
    for i in (0, 1, 0, 1):
        service.replace_instance(i)
        time.sleep(2.5)
    service.remove_instance(1)


@cause(service=RareJobs, quick=True)
def rare_job_deployed(service: RareJobs) -> None:
    """A healthy job has a rolling restart between two ticks."""
    time.sleep((5 - time.time()) % service.period)
    for i in range(service.count):
        service.replace_instance(i)
        time.sleep(2)


@cause(service=LongJobs, quick=True)
def long_job(service: LongJobs) -> None:
    """A healthy job runs for most of its period."""


@cause()
def clock_of_instance(service):
    """The wall clock of one instance is an hour ahead, which has no effect."""
    file = service.folder / f"{service.name}.instance.clock"
    environment = fake_clock(file)
    file.write_text("+1h\n")
    service.replace_instance(0, **environment)


@cause(ttl="2s")
def killed(service):
    """Instances are killed and started again, one after the other."""
    for i in range(service.count):
        service.replace_instance(i, how=signal.SIGKILL)
        time.sleep(15)


@cause(quick=True)
def deployed(service):
    """A rolling deployment, then a scale-down."""
    for i in range(service.count):
        service.replace_instance(i)
        time.sleep(2)
    time.sleep(10)
    service.remove_instance(1)


@cause(also=STORE_FAILS, watched=20, service=Idle, quick=True)
def direct_calls(service: Idle) -> None:
    """One call without a layer finds its order locked, and another finds Redis away."""
    service.redis_command("SET", "orders:order:held", "importing old orders", "EX", 60)
    service.transfer("held")
    service.redis.kill()
    service.transfer("free")
    service.restart_redis(after=0)


@cause(service=Idle, quick=True)
def idle(service: Idle) -> None:
    """A service gets no requests at all."""


@cause()
def nothing(service):
    """Nothing happens."""
