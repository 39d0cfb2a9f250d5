"""What the benchmarks share: servers on loopback, and requests to them."""

import json
import os
import secrets
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import contextmanager, suppress

HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
GIVEN = set()


def free_port():
    """The next one is free too, as a cluster port needs. Both lie below those of outgoing connections."""
    while True:
        port = secrets.choice(range(20_000, 32_000, 2))
        with suppress(OSError), socket.create_server(("127.0.0.1", port)), socket.create_server(("127.0.0.1", port + 1)):
            if port not in GIVEN:
                GIVEN.add(port)
                return port


def send(port, path, body=None, headers=()):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, {"content-type": "application/json"} | dict(headers))
    return HTTP.open(request)


def ask(port, path, body=None, headers=()):
    return json.loads(send(port, path, body, headers).read() or "null")


@contextmanager
def running(command, log, port, probe="/health", **options):
    """Yields a function that waits until the process answers, and has its `pid`."""
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, **options)

    def wait():
        while process.poll() is None:
            with suppress(OSError):
                return ask(port, probe)
            time.sleep(0.2)
        sys.exit(log.read_text()[-3000:])

    wait.pid = process.pid
    try:
        yield wait
    finally:
        process.terminate()
        process.wait()
        with suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
