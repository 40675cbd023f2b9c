"""Starts Redis and HTTP services on free loopback ports, and stops them."""

import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

HOST = "127.0.0.1"


def free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        return int(listener.getsockname()[1])


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex((HOST, port)) == 0


@contextmanager
def running(command: list[str], port: int, **environment: str) -> Iterator[None]:
    environment["PATH"] = os.environ["PATH"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
        try:
            deadline = time.monotonic() + 60
            while not is_listening(port):
                assert process.poll() is None, f"{command} has ended"
                assert time.monotonic() < deadline, f"{command} does not listen"
                time.sleep(0.05)
            yield
        finally:
            process.kill()


@contextmanager
def redis(*options: str, port_option: str = "--port") -> Iterator[int]:
    port = free_port()
    command = ["redis-server", "--bind", HOST, *options, port_option, str(port), "--save", ""]
    with tempfile.TemporaryDirectory() as folder, running([*command, "--dir", folder], port):
        yield port


@contextmanager
def redis_with_tls(files: Path | None = None) -> Iterator[int]:
    """Accepts only TLS, and has a self-signed certificate, `certificate.pem` in `files`."""
    with tempfile.TemporaryDirectory() as folder:
        key, certificate = f"{folder}/key.pem", f"{files or folder}/certificate.pem"
        sign = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=redis"]
        sign += ["-addext", "subjectAltName=DNS:localhost", "-addext", "basicConstraints=CA:FALSE"]
        subprocess.run([*sign, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        options = ["--tls-key-file", key, "--tls-cert-file", certificate, "--tls-auth-clients", "no"]
        with redis(*options, "--port", "0", port_option="--tls-port") as port:
            yield port


@contextmanager
def service(redis_port: int, *command: str, tls: bool = False) -> Iterator[int]:
    port = free_port()
    url = f"rediss://{HOST}:{redis_port}/#insecure" if tls else f"redis://{HOST}:{redis_port}/"
    with running(list(command), port, LISTEN=f"{HOST}:{port}", REDIS_URL=url):
        yield port


def ask_redis(port: int, *words: str) -> str:
    """Returns the reply of Redis as text."""
    program = ["redis-cli", "-h", HOST, "-p", str(port), *words]
    return subprocess.run(program, check=True, capture_output=True, text=True, timeout=120).stdout


def get(port: int, path: str) -> tuple[int, str]:
    return send(port, "GET", path)


def post(port: int, path: str) -> tuple[int, str]:
    return send(port, "POST", path)


def send(port: int, method: str, path: str) -> tuple[int, str]:
    with closing(HTTPConnection(HOST, port, timeout=120)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()
