"""Runs the programs of tests/applications, which were built into FOLDER, against a real Redis."""

import subprocess
import sys
import tempfile
from pathlib import Path

from servers import free_port, get, post, redis, redis_with_tls, service

OF_THE_LOCK = {
    'tower_lock_acquisitions_total{lock="orders",outcome="acquired"} 1',
    'tower_lock_acquire_duration_seconds_bucket{lock="orders",outcome="acquired",le="+Inf"} 1',
    'tower_lock_lost_total{lock="orders",reason="expired"} 0',
    'tower_lock_held{lock="orders"} 0',
    "# HELP tower_lock_held Locks that this process holds.",
}
OF_THE_APPLICATION = {'shipped_total{by="post"} 1', "work_seconds_sum 0.25", "stock 7", "# HELP stock Items in stock."}


def missing_metrics(*command: str, listener: int | None = None) -> set[str]:
    """Returns the lines of the lock and of the application that /metrics lacks after one request."""
    with redis() as store, service(store, *command) as port:
        assert post(port, "/orders/42/ship?work_ms=250")[0] == 200
        return (OF_THE_LOCK | OF_THE_APPLICATION) - set(get(listener or port, "/metrics")[1].splitlines())


def check_metrics(*command: str, listener: int | None = None) -> None:
    missing = missing_metrics(*command, listener=listener)
    assert not missing, (command, missing)


def main(folder: str) -> None:
    # Exporter 0.19 drops the series of `metrics` 0.24. The guide has three ways to keep them.
    assert missing_metrics(f"{folder}/own_exporter-0_24") == OF_THE_APPLICATION
    check_metrics(f"{folder}/own_counters-0_24", "install-with", "locker", "record")
    check_metrics(f"{folder}/own_exporter")
    listener = free_port()
    check_metrics(f"{folder}/own_listener", str(listener), listener=listener)

    for steps in "install record locker", "install-with locker record-in-a-task", "locker install record-in-a-task":
        check_metrics(f"{folder}/own_counters", *steps.split())
    refused = subprocess.run(
        [f"{folder}/own_counters", "own-recorder", "install"], check=False, capture_output=True, text=True, timeout=120
    )
    assert refused.returncode != 0 and "install_with" in refused.stderr, refused

    with tempfile.TemporaryDirectory() as files, redis_with_tls(Path(files)) as port:
        certificate = f"{files}/certificate.pem"
        environment = {"REDIS_URL": f"rediss://localhost:{port}/", "REDIS_PORT": str(port), "CERTIFICATE": certificate}
        for program, roots in [
            ("own_aws_lc", {}),
            ("own_ring", {"SSL_CERT_FILE": "/dev/null"}),
            ("both_providers", {"SSL_CERT_FILE": certificate}),
            ("own_native_tls", {"SSL_CERT_FILE": certificate}),
        ]:
            subprocess.run([f"{folder}/{program}"], env=environment | roots, check=True, timeout=120)


if __name__ == "__main__":
    main(*sys.argv[1:])
