"""What monitoring costs. usage: monitoring_bench.py DYNAMO_NODE [OTHER_BUILD]

Without another build, the same one is compared with its log line and traces off; it then still counts its metrics.
"""

import asyncio
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from statistics import median

import mocks
from servers import ask, free_port

QUICK = "mock = { speedup = 1000.0, answer_tokens = 0, block_kib = 1 }\n"
BODY = json.dumps({"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 4})
REQUEST = f"POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(BODY)}\r\n\r\n{BODY}".encode()
CONNECTIONS, EACH, ROUNDS = 32, 100, 25


class Collector(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")


async def requests(port, each):
    async def connection():
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for _ in range(each):
            writer.write(REQUEST)
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200"), head
            await reader.readexactly(int(head.split(b"content-length: ")[1].split()[0]))
        writer.close()

    await asyncio.gather(*(connection() for _ in range(CONNECTIONS)))


def cpu_us(node):
    before = node.cpu_s()
    asyncio.run(requests(node.port, EACH))
    # Its last traces.
    time.sleep(0.5)
    return (node.cpu_s() - before) * 1e6 / CONNECTIONS / EACH


def short_requests():
    port = free_port()
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", port), Collector).serve_forever, daemon=True).start()
    with (
        mocks.cluster(sys.argv[-1], 1, f'{QUICK}[log]\nlevel = "info,request=off"\n') as (off,),
        mocks.cluster(sys.argv[1], 1, QUICK) as (default,),
        mocks.cluster(sys.argv[1], 1, f'{QUICK}[otlp]\nendpoint = "127.0.0.1:{port}"\n') as (traced,),
    ):
        rounds = [[cpu_us(node) for node in (off, default, traced)] for _ in range(ROUNDS + 1)][1:]
    for at, name in enumerate(["to compare with", "with metrics and the log", "with traces too"]):
        ratio = median(it[at] / it[0] for it in rounds)
        print(f"CPU per short request, {name}: {median(it[at] for it in rounds):.0f} µs, {ratio:.3f} times")


def console(count=64):
    with mocks.cluster(sys.argv[1], count, QUICK + mocks.RARE_HEARTBEATS, sites=mocks.SITES) as nodes:

        def share(is_open):
            began, before = time.monotonic(), nodes[0].cpu_s()
            for _ in range(8):
                snapshot = ask(nodes[0].port, "/admin/v1/snapshot?minutes=5") if is_open else first
                time.sleep(snapshot["refresh_ms"] / 1e3)
            return (nodes[0].cpu_s() - before) / (time.monotonic() - began)

        # Every node gets requests in every step of the history.
        began = time.monotonic()
        while time.monotonic() - began < 300:
            for node in nodes:
                ask(node.port, "/v1/chat/completions", json.loads(BODY))
            time.sleep(5 - (time.monotonic() - began) % 5)
        first = ask(nodes[0].port, "/admin/v1/snapshot?minutes=5")
        assert not first["pending"], first["pending"]
        watched, alone = share(True), share(False)
        print(f"An open console with {count} nodes: {watched - alone:.2%} of a core, beside {alone:.2%} without it")


short_requests()
console()
