"""Runs PROGRAM to its end, with the URL of a new Redis in REDIS_URL. SCHEME is redis or rediss."""

import subprocess
import sys
import tempfile
from pathlib import Path

from servers import redis, redis_with_tls


def main(program: str, scheme: str) -> None:
    with (
        tempfile.TemporaryDirectory() as files,
        redis_with_tls(Path(files)) if scheme == "rediss" else redis() as port,
    ):
        environment = {"REDIS_URL": f"{scheme}://localhost:{port}/", "SSL_CERT_FILE": f"{files}/certificate.pem"}
        subprocess.run([program], env=environment, check=True, timeout=120)


if __name__ == "__main__":
    main(*sys.argv[1:])
