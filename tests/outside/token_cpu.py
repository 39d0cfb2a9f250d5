"""The CPU time that a node and SGLang's router each take for a token of 64 chat streams.

Both stand before a stand-in for SGLang that sends events of the real size, one to each stream in every step. The router passes
SGLang's text on as it is; the node reads token ids, and detokenises and parses them.
"""

import asyncio
import json
import time
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from statistics import median

from servers import free_port, running

STREAMS, TOKENS, STEP_S, ROUNDS = 64, 500, 0.01, 5
ID = "08eb8c7ac99848d5bce53f1290b4fe28"


@cache
def event(path, count):
    end = "length" if count == TOKENS else None
    if path == "/generate":
        meta = {"id": ID, "finish_reason": end and {"type": end}, "prompt_tokens": 40, "weight_version": "default"}
        meta |= {"num_retractions": 0, "reasoning_tokens": 0, "completion_tokens": count, "cached_tokens": 0}
        told = {"text": " word", "output_ids": [1000 + count], "meta_info": meta | {"cached_tokens_details": None, "dp_rank": None}}
    else:
        delta = {"role": None, "content": " word", "reasoning_content": None, "tool_calls": None}
        choice = {"index": 0, "delta": delta, "logprobs": None, "finish_reason": end, "matched_stop": None}
        told = {"id": ID, "object": "chat.completion.chunk", "created": 1798374610, "model": "m", "choices": [choice], "usage": None}
    text = f"data: {json.dumps(told, separators=(',', ':'))}\n\n" + "data: [DONE]\n\n" * bool(end)
    return f"{len(text):x}\r\n{text}\r\n".encode() + b"0\r\n\r\n" * bool(end)


class Engine:
    def __init__(self, model):
        self.streams = []
        self.facts = {"data": [{"id": "m", "owned_by": "sglang", "root": model, "max_model_len": 8192}], "version": "1.0.1"}
        self.facts |= {"model_path": model, "served_model_name": "m", "is_generation": True, "incremental_streaming_output": True}

    async def serve(self, reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode().lower():
                length = head.partition("content-length: ")[2].partition("\r")[0]
                if json.loads(await reader.readexactly(int(length or 0)) or "{}").get("stream"):
                    writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
                    self.streams.append((writer, head.split()[1]))
                else:
                    body = json.dumps(self.facts)
                    writer.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())

    async def answer(self):
        """Streams join as they come, until all have ended."""
        running, ended, due = [], 0, time.monotonic()
        while ended < STREAMS:
            running, self.streams = running + [[*it, 0] for it in self.streams], []
            for stream in running:
                stream[2] += 1
                stream[0].write(event(*stream[1:]))
            ended += sum(count == TOKENS for *_, count in running)
            running, due = [it for it in running if it[2] < TOKENS], due + STEP_S
            await asyncio.sleep(due - time.monotonic())


async def client(port, number):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    tools = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}]
    body = {"model": "m", "messages": [{"role": "user", "content": f"Hello {number}"}], "tools": tools}
    body = json.dumps(body | {"stream": True, "max_tokens": TOKENS})
    head = "POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json"
    writer.write(f"{head}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
    answer = bytearray()
    while not answer.endswith(b"\r\n0\r\n\r\n"):
        more = await reader.read(1 << 16)
        assert more, answer[-500:]
        answer += more
    assert answer.count(b'"content"') > 0.9 * TOKENS, answer[:1000]
    writer.close()


def cpu_s(pid):
    return sum(int(it.read_text().split()[0]) for it in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


async def rounds(node, model, python, folder):
    engine, (port, ours, theirs) = Engine(model), (free_port() for _ in range(3))
    server = await asyncio.start_server(engine.serve, "127.0.0.1", port, backlog=256)
    (folder / "node.toml").write_text("[engine.server]\nconnector = false\n")
    start = [node, "start", "--config", folder / "node.toml", "--data-dir", folder / "data", "--engine", "sglang"]
    start += f"--engine-url {port} --http 127.0.0.1:{ours} --listen 127.0.0.1:{free_port()}".split()
    router = [python, "-m", "sglang_router.launch_router", "--worker-urls", f"http://127.0.0.1:{port}", "--log-level", "warn"]
    router += f"--host 127.0.0.1 --port {theirs} --prometheus-host 127.0.0.1 --prometheus-port {free_port()}".split()
    arms, figures = {"node": (start, ours, "/health"), "sglang-router": (router, theirs, "/readiness")}, {}
    with ExitStack() as stack:
        waits = {name: stack.enter_context(running(it[0], folder / name, *it[1:])) for name, it in arms.items()}
        await asyncio.gather(*map(asyncio.to_thread, waits.values()))
        for name in list(arms) * (ROUNDS + 1):
            before = cpu_s(waits[name].pid)
            clients = [client(arms[name][1], number) for number in range(STREAMS)]
            await asyncio.gather(engine.answer(), *clients)
            figures.setdefault(name, []).append((cpu_s(waits[name].pid) - before) / STREAMS / TOKENS * 1e6)
    server.close()
    return {name: times[1:] for name, times in figures.items()}


def compare(node, model, python, folder):
    figures = asyncio.run(rounds(node, model, python, folder))
    print(f"\nCPU time for a token of {STREAMS} streams at {1 / STEP_S:.0f} tokens/s each, us: median (least to most)")
    for name, times in figures.items():
        print(f"{name:14} {median(times):5.1f} ({min(times):.1f} to {max(times):.1f})")
    print(f"The node takes {median(figures['node']) / median(figures['sglang-router']):.2f} times as much")
