"""What a node saves and costs before an engine. usage: engines_bench.py DYNAMO_NODE CACHE PART...

vllm, sglang: of two nodes with that engine each, one computes a long prompt and the other loads it, alone and beside a running
answer. The variables DYNAMO_TEST_VLLM and DYNAMO_TEST_SGLANG name the commands.
latency: what a node adds before a server that answers at once, because a real one's own varies by far more.
cpu: the CPU time for each token, beside SGLang's router.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path
from statistics import mean, median

import token_cpu
import vllm_pair
from servers import free_port, running, send
from vllm_pair import tokens, until

NODE = sys.argv[1]
PREFIX, SUFFIX, LONG, ROUNDS = 1500, 20, 3072, 3
MODEL = subprocess.check_output([NODE, "pull", "HuggingFaceTB/SmolLM2-135M-Instruct"], text=True).strip()


def timed(node, prompt):
    """When a request for one token began and ended, and its cached tokens by source."""
    began = time.perf_counter()
    cached = node.complete(prompt, 1)[2]
    return began, time.perf_counter(), cached


def beside_an_answer(node, work):
    """The answer's ITLs before the work and during it."""
    times, stop = [], threading.Event()

    def read():
        body = node.body(tokens(20), 2000, "answer") | {"stream": True, "ignore_eos": True}
        with send(node.port, "/v1/completions", body) as stream:
            while not stop.is_set() and (line := stream.readline()):
                times.extend([time.perf_counter()] * line.startswith(b"data"))

    reader = threading.Thread(target=read)
    reader.start()
    until("the answer runs", lambda: len(times) > 40)
    began, ended, cached = work()
    assert cached["peer"] == LONG, cached
    stop.set()
    reader.join()
    gaps = list(pairwise(times[5:]))
    # The last step also computes the other request's token.
    return [b - a for a, b in gaps if b < began], [b - a for a, b in gaps if began < b < ended][:-1]


def loads(kind, name, path):
    flags = "--dtype float32 --kv-cache-memory-bytes 1000000000" if kind == "vllm" else "--max-total-tokens 16384"
    command = os.environ[f"DYNAMO_TEST_{kind.upper()}"]
    with vllm_pair.nodes(NODE, command, path, flags, dram_mib=2048, kind=kind) as (first, second):
        computed, loaded, alone, beside = [], [], [], []
        for number in range(2 * ROUNDS):
            prompt = tokens(LONG + 16)
            began, ended, _ = timed(first, prompt)
            computed.append(ended - began)
            prompt = prompt[: LONG + 1]
            until("the other node knows the prefix", lambda prompt=prompt: second.would_fetch(prompt) == LONG)
            if number % 2:
                before, during = beside_an_answer(second, lambda prompt=prompt: timed(second, prompt))
                alone, beside = alone + before, beside + during
            else:
                began, ended, cached = timed(second, prompt)
                assert cached["peer"] == LONG, cached
                loaded.append(ended - began)
        figures = [node.engine()["connector"] for node in (first, second)]
    size, block, checkpoint = (figures[0][key] for key in ("block_tokens", "block_bytes", "checkpoint_bytes"))
    print(f"\n{kind}, {name}, a prefix of {LONG} tokens")
    print(f"TTFT computed {median(computed) * 1e3:.0f} ms, from the peer {median(loaded) * 1e3:.0f} ms:", end=" ")
    print(f"{median(computed) / median(loaded):.1f} times sooner")
    print(f"ITL alone {mean(alone) * 1e3:.1f} ms, beside the load {mean(beside) * 1e3:.1f} ms:", end=" ")
    print(f"{mean(beside) / mean(alone):.2f} times; longest {max(alone) * 1e3:.0f} and {max(beside) * 1e3:.0f} ms")
    print(f"DRAM for 100,000 tokens {block / size * 1e5 / 2**20:.0f} MiB, for a checkpoint {checkpoint / 2**20:.1f} MiB")
    if not checkpoint:
        copies(figures)


def copies(figures):
    size = figures[0]["block_bytes"]
    source, target, times = memoryview(os.urandom(size) * 64), memoryview(bytearray(size * 64)), []
    for at in list(range(0, size * 64, size)) * 2:
        began = time.perf_counter()
        target[at : at + size] = source[at : at + size]
        times.append(time.perf_counter() - began)
    plain = median(times[64:])
    print(f"\nOne block of {size} bytes on one thread; memcpy takes {plain * 1e6:.0f} us")
    for name, blocks, seconds in [
        ("load, in the engine", "loaded_blocks", "load_s"),
        ("save, in the engine", "saved_blocks", "save_s"),
        ("copy and hash, in node", "copied_blocks", "copy_s"),
    ]:
        each = sum(it[seconds] for it in figures) / sum(it[blocks] for it in figures)
        print(f"{name:24} {each * 1e6:6.0f} us {size / each / 1e9:6.2f} GB/s {each / plain:5.1f} x memcpy")


class Instant(BaseHTTPRequestHandler):
    """Answers as vLLM does. With a `client`, it times each token's way there before it sends the next."""

    protocol_version, disable_nagle_algorithm, client, delays = "HTTP/1.1", True, None, ()

    def log_message(self, *_):
        pass

    def do_GET(self):
        models = {"data": [{"id": "m", "owned_by": "vllm", "root": MODEL, "max_model_len": 8192}]}
        body = json.dumps(models if self.path == "/v1/models" else {"version": "0.32.0"})
        self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        head = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"

        def chunk(end):
            event = f'data: {{"choices":[{{"token_ids":[260],"finish_reason":{end}}}]}}\n\n'
            return f"{len(event):x}\r\n{event}\r\n".encode()

        for _ in range(1000 if Instant.client else 0):
            data, head = head + chunk("null"), b""
            began = time.perf_counter()
            self.wfile.write(data)
            Instant.client.recv(1 << 16)
            Instant.delays += (time.perf_counter() - began,)
            time.sleep(0.001)
        self.wfile.write(head + chunk('"length"') + b"0\r\n\r\n")
        self.server.done.set()


def latency(folder):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Instant)
    server.done = threading.Event()
    threading.Thread(target=server.serve_forever, daemon=True).start()

    def post(client, prompt, max_tokens):
        body = json.dumps({"model": "m", "prompt": prompt, "max_tokens": max_tokens, "stream": True})
        head = "POST /v1/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json"
        data, answer = f"{head}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode(), b""
        server.done.clear()
        began = time.perf_counter()
        client.sendall(data)
        if Instant.client:
            server.done.wait()
        while not answer.endswith(b"0\r\n\r\n"):
            answer += client.recv(1 << 16)
        return time.perf_counter() - began

    port, config = free_port(), folder / "node.toml"
    config.write_text("[engine.server]\nconnector = false\n")
    flags = f"--http 127.0.0.1:{port} --listen 127.0.0.1:{free_port()} --engine vllm --engine-url {server.server_port}"
    with running([NODE, "start", "--config", config, "--data-dir", folder, *flags.split()], folder / "log", port) as wait:
        wait()
        clients = [socket.create_connection(("127.0.0.1", to)) for to in (server.server_port, port)]
        prefix, rows = tokens(PREFIX), {}
        for name, start in (("request of 20 tokens", []), (f"request of {PREFIX + SUFFIX} tokens", prefix)):
            pairs = [[post(client, start + tokens(SUFFIX), 1) for client in clients] for _ in range(1000)]
            rows[name] = [median(times) for times in zip(*pairs)]
        for client in clients:
            Instant.client, Instant.delays = client, ()
            post(client, tokens(SUFFIX), 1001)
            rows.setdefault("token", []).append(median(Instant.delays))
    print(f"\n{'Median latency, us':24}  direct    node   added")
    for name, (direct, through) in rows.items():
        print(f"{name:24}", *(f"{it * 1e6:7.0f}" for it in (direct, through, through - direct)))


for part in sys.argv[3:]:
    with tempfile.TemporaryDirectory() as temporary:
        if part == "latency":
            latency(Path(temporary))
        elif part == "cpu":
            token_cpu.compare(NODE, MODEL, Path(os.environ["DYNAMO_TEST_SGLANG"]).with_name("python"), Path(temporary))
        else:
            loads(part, "SmolLM2-135M", MODEL)
    if part == "vllm":
        gemma = vllm_pair.model(os.environ["DYNAMO_TEST_VLLM"], Path(sys.argv[2]) / "models", "gemma3-60m")
        loads(part, "a Gemma 3 with random weights", gemma)
