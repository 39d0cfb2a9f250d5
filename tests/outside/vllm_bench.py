"""What a node saves and costs before vLLM. usage: vllm_bench.py DYNAMO_NODE [VLLM]

Two vLLM servers answer prompts with a shared prefix: directly in turn, through nodes without the connector, and
through nodes with it. The latency that a node adds is measured before a server that answers at once, because
vLLM's own varies by far more. Without VLLM only that is measured.
"""

import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from statistics import median

from servers import ask, free_port, running

NODE, VLLM = sys.argv[1], sys.argv[2:]
PREFIX, SUFFIX, ROUNDS = 1500, 20, 3
MODEL = subprocess.check_output([NODE, "pull", "HuggingFaceTB/SmolLM2-135M-Instruct"], text=True).strip()


@contextmanager
def nodes(folder, engines, connector):
    """A node before each engine; yields their HTTP ports."""
    with ExitStack() as stack:
        data, ports, first = Path(tempfile.mkdtemp(dir=folder)), [free_port() for _ in engines], free_port()
        for at, (engine, port) in enumerate(zip(engines, ports)):
            config = data / f"{at}.toml"
            server = f'connector = {json.dumps(connector)}\nsocket = "{folder}/connector{at}"'
            config.write_text(f"[dram]\nmib = 1024\n[nvme]\nmib = 0\n[engine.server]\n{server}\n")
            verb = ["join", f"127.0.0.1:{first}", "--token-file", data / "0/join-token"] if at else ["start"]
            flags = f"--http 127.0.0.1:{port} --listen 127.0.0.1:{free_port() if at else first} --engine-url {engine}"
            command = [NODE, *verb, "--config", config, "--data-dir", data / str(at), "--engine=vllm", *flags.split()]
            stack.enter_context(running(command, data / f"{at}.log", port))()
        yield ports


def tokens(count):
    return [random.randrange(1000, 40000) for _ in range(count)]


def complete(port, prompt, target=None):
    """Milliseconds until the first token, computed tokens, and the node that served."""
    body = {"model": "m", "prompt": prompt, "max_tokens": 1, "temperature": 0}
    began = time.perf_counter()
    answer = ask(port, "/v1/completions", body | {"nvext": {"extra_fields": ["route"], "target": target}})
    took, cached = time.perf_counter() - began, answer["usage"]["prompt_tokens_details"]["cached_tokens"]
    # Events and gossip arrive.
    time.sleep(1)
    return took * 1e3, len(prompt) - cached, answer.get("nvext", {}).get("route", {}).get("serving_node")


def report(name, pairs):
    cells = [f"{median(it[0] for it in runs):7.0f} ms {median(it[1] for it in runs):5}" for runs in zip(*pairs)]
    print(f"{name:24}", *cells, sep="    ", flush=True)


def shared_prefix(folder):
    engines = [free_port(), free_port()]
    variables = {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "TORCHDYNAMO_DISABLE": "1"}
    variables |= {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "VLLM_NO_USAGE_STATS": "1"}
    variables |= {"TMPDIR": str(folder), "PYTHONPATH": str(Path(__file__).resolve().parents[2] / "python")}
    flags = "--served-model-name m --host 127.0.0.1 --dtype float32 --enforce-eager --max-model-len 2048"
    flags += " --block-size 64 --kv-cache-memory-bytes 500000000 --enable-prompt-tokens-details --enable-scale-out"
    with ExitStack() as stack:
        waits = []
        for at, port in enumerate(engines):
            events = {"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": f"ipc://{folder}/events{at}"}
            connector = {"kv_connector": "Connector", "kv_connector_module_path": "dynamo_node.vllm"}
            connector |= {"kv_role": "kv_both", "kv_connector_extra_config": {"socket": f"{folder}/connector{at}"}}
            command = [*VLLM, "serve", MODEL, "--port", str(port), *flags.split()]
            command += ["--kv-events-config", json.dumps(events), "--kv-transfer-config", json.dumps(connector)]
            waits.append(stack.enter_context(running(command, folder / f"{at}.log", port, env=os.environ | variables)))
        for wait, port in zip(waits, engines):
            wait()
            complete(port, tokens(200))

        print(f"TTFT and computed tokens, medians of {ROUNDS} prefixes of {PREFIX} tokens")
        print(f"{'':24}", "   first request", "  second request", " on other engine", sep="    ")
        runs = []
        for prefix in (tokens(PREFIX) for _ in range(ROUNDS)):
            first, second = (complete(port, prefix + tokens(SUFFIX)) for port in engines)
            runs.append((first, second, second))
        report("round-robin", runs)
        for connector in (False, True):
            with nodes(folder, engines, connector) as ports:
                ids, runs = [ask(port, "/admin/v1/status")["self"] for port in ports], []
                for port, node in zip(ports, ids):
                    complete(port, tokens(200), node)
                for prefix in (tokens(PREFIX) for _ in range(ROUNDS)):
                    first, second = (complete(port, prefix + tokens(SUFFIX)) for port in ports)
                    other = ids[1 - ids.index(first[2])]
                    runs.append((first, second, complete(ports[0], prefix + tokens(SUFFIX), other)))
                report("nodes with connector" if connector else "nodes without connector", runs)
                if connector:
                    copies([ask(port, "/admin/v1/status")["engines"][0]["connector"] for port in ports])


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
        ("load, in vLLM", "loaded_blocks", "load_s"),
        ("save, in vLLM", "saved_blocks", "save_s"),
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

    with nodes(folder, [server.server_port], False) as [port]:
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


with tempfile.TemporaryDirectory() as temporary:
    if VLLM:
        shared_prefix(Path(temporary))
    latency(Path(temporary))
