"""Runs the programs of tests/applications, which were built into FOLDER, against a real Redis."""

import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from servers import HOST, post, redis, redis_with_tls, service

OF_THE_LOCK = {
    'tower_lock_acquisitions_total{lock="orders",outcome="acquired"} 1',
    'tower_lock_acquire_duration_seconds_bucket{lock="orders",outcome="acquired",le="+Inf"} 1',
    'tower_lock_lost_total{lock="orders",reason="expired"} 0',
    'tower_lock_held{lock="orders"} 0',
    "# HELP tower_lock_held Locks that this process holds.",
}
OF_THE_APPLICATION = {'shipped_total{by="post"} 1', "work_seconds_sum 0.25", "stock 7", "# HELP stock Items in stock."}


def check_metrics(command: list[str], expected: dict[str, set[str]]) -> None:
    """After one request, each path has the expected lines, and none of the others."""
    with redis() as store, service(store, *command) as port:
        assert post(port, "/orders/42/ship?work_ms=250")[0] == 200
        for path, lines in expected.items():
            text = build_opener(ProxyHandler({})).open(f"http://{HOST}:{port}{path}").read().decode()
            found = set(text.splitlines()) & (OF_THE_LOCK | OF_THE_APPLICATION)
            assert found == lines, (command, path, found ^ lines)


def main(folder: str) -> None:
    everything = {"/metrics": OF_THE_LOCK | OF_THE_APPLICATION}
    check_metrics([f"{folder}/own_exporter"], everything)
    apart = {"/metrics": OF_THE_LOCK, "/own-metrics": OF_THE_APPLICATION}
    for steps, expected in [
        ("install record locker", everything),
        ("install locker record-in-a-task", everything),
        ("locker install record-in-a-task", everything),
        ("locker own-recorder install record", apart),
        ("own-recorder install locker record", apart),
        ("own-recorder install record locker", apart),
    ]:
        check_metrics([f"{folder}/own_counters", *steps.split()], expected)

    with tempfile.TemporaryDirectory() as files, redis_with_tls(Path(files)) as port:
        certificate = f"{files}/certificate.pem"
        environment = {"REDIS_URL": f"rediss://localhost:{port}/", "CERTIFICATE": certificate}
        for arguments in [], ["server-first"]:
            subprocess.run([f"{folder}/own_rustls", *arguments], env=environment, check=True, timeout=120)
        environment["SSL_CERT_FILE"] = certificate
        subprocess.run([f"{folder}/own_native_tls"], env=environment, check=True, timeout=120)


if __name__ == "__main__":
    main(*sys.argv[1:])
