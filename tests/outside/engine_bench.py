"""Speed and fairness of the embedded engine. usage: engine_bench.py DYNAMO_NODE [MODEL]

If MODEL is a GGUF file, Ollama and llama.cpp serve it too, where `ollama` and `llama-server` are installed. The
servers take turns, so a busy machine slows them alike.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import mean, median

from servers import free_port, running, send

NODE, MODEL = sys.argv[1], (sys.argv[2:] or ["HuggingFaceTB/SmolLM2-135M-Instruct"])[0]
ROUNDS = 3
WORDS = ["the", "node", "holds", "a", "block", "and", "tells", "others", "where", "it", "is", "when", "they", "ask"]
COUNT = "\n1, 2, 3, 4, 5,"


def words(count):
    return " ".join(random.choices(WORDS, k=count))


def arrivals(port, prompt, max_tokens):
    """Yields the milliseconds from the request to each of its tokens."""
    body = {"model": "m", "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "stream": True}
    began = time.perf_counter()
    with send(port, "/v1/completions", body) as stream:
        for line in stream:
            if line.startswith(b"data: {") and any(choice["text"] for choice in json.loads(line[6:])["choices"]):
                yield (time.perf_counter() - began) * 1e3


def ttft(port, prompt):
    return min(arrivals(port, prompt, 1))


@contextmanager
def node(folder, engine):
    port, data = free_port(), Path(tempfile.mkdtemp(dir=folder))
    (data / "node.toml").write_text(f'[nvme]\nmib = 0\n[engine]\nserved_name = "m"\n{engine}\n')
    addresses = f"--http 127.0.0.1:{port} --listen 127.0.0.1:{free_port()}".split()
    command = [NODE, "start", "--config", data / "node.toml", "--data-dir", data / "data", *addresses]
    with running(command, data / "log", port) as wait:
        wait()
        yield port


@contextmanager
def ollama(folder, threads):
    port = free_port()
    env = os.environ | {"OLLAMA_HOST": f"127.0.0.1:{port}", "HOME": str(folder), "OLLAMA_NO_CLOUD": "1"}
    settings = f'TEMPLATE "{{{{ .Prompt }}}}"\nPARAMETER num_thread {threads}\nPARAMETER num_ctx 4096'
    (folder / "Modelfile").write_text(f"FROM {Path(MODEL).resolve()}\n{settings}\n")
    with running(["ollama", "serve"], folder / "ollama.log", port, "/api/version", env=env) as wait:
        wait()
        subprocess.run(["ollama", "create", "m", "-f", folder / "Modelfile"], env=env, check=True, capture_output=True)
        yield port


@contextmanager
def llama(folder, threads):
    port = free_port()
    flags = f"--host 127.0.0.1 --port {port} --threads {threads} --ctx-size 4096 --parallel 1".split()
    with running(["llama-server", "--model", MODEL, *flags], folder / "llama.log", port) as wait:
        wait()
        yield port


def turns(port):
    """TTFT of a cold prompt and of its next turn; tokens per second after a short prompt and after that one."""
    prompt = words(1000)
    cold = ttft(port, prompt)
    long, short = (list(arrivals(port, text + COUNT, 64)) for text in (prompt, words(5)))
    return cold, long[0], *((len(times) - 1) * 1e3 / (times[-1] - times[0]) for times in (short, long))


def speed(folder, threads):
    with ExitStack() as stack:
        ports = {"dynamo-node": stack.enter_context(node(folder, f"model = {json.dumps(MODEL)}\nthreads = {threads}"))}
        for name, program, server in (("Ollama", "ollama", ollama), ("llama.cpp", "llama-server", llama)):
            if MODEL.endswith(".gguf") and shutil.which(program):
                ports[name] = stack.enter_context(server(folder, threads))
        for port in ports.values():
            ttft(port, words(20))
        rounds = [[turns(port) for port in ports.values()] for _ in range(ROUNDS)]
    rows = [[median(column) for column in zip(*runs)] for runs in zip(*rounds)]
    heads = ["1,000 words, ms", "next turn, ms", "decode, tok/s", "after 1,000 words"]
    print(f"\n{f'threads: {threads}':14}", *(f"{head:>19}" for head in heads))
    for name, row in zip(ports, rows):
        ratios = [ours / theirs if at > 1 else theirs / ours for at, (ours, theirs) in enumerate(zip(rows[0], row))]
        print(f"{name:14}", *(f"{value:11.1f} ({ratio:4.2f}x)" for value, ratio in zip(row, ratios)), flush=True)


def fairness(port, name, long, short):
    """Short prompts beside one long prefill, and a running answer beside another."""

    def until(prefill, measure):
        values = []
        while not prefill.done():
            values.append(measure())
        return values[:-1]

    def one_short():
        time.sleep(random.random() * 0.2)
        return ttft(port, short())

    with ThreadPoolExecutor() as pool:
        alone = ttft(port, long())
        calm = [one_short() for _ in range(20)]
        prefill = pool.submit(ttft, port, long())
        beside = until(prefill, one_short)
        print(f"\n{name}; alone it takes {alone / 1e3:.1f} s")
        compare("TTFT of 20 tokens", calm, beside, prefill.result())
        answer = arrivals(port, COUNT, 8000)
        calm = [next(answer) for _ in range(100)]
        prefill = pool.submit(ttft, port, long())
        beside = until(prefill, lambda: next(answer))
        # The answer's steps grow with its context, so it is timed alone both before and after.
        after = [next(answer) for _ in range(100)]
        answer.close()
        calm, beside, after = ([b - a for a, b in pairwise(times)] for times in (calm, beside, after))
        compare("ITL", calm + after, beside, prefill.result())


def compare(what, calm, beside, prefill):
    means = f"{mean(calm):.1f} ms alone, {mean(beside):.1f} ms beside it ({mean(beside) / mean(calm):.2f}x)"
    print(f"{what}: mean {means}, at most {max(beside):.0f} ms; the prefill takes {prefill / 1e3:.1f} s", flush=True)


def ids(count):
    return [random.randrange(97, 123) for _ in range(count)]


with tempfile.TemporaryDirectory() as temporary:
    for count in sorted({1, len(os.sched_getaffinity(0))}):
        speed(Path(temporary), count)
    with node(Path(temporary), f"model = {json.dumps(MODEL)}") as real:
        fairness(real, "A prefill of 3,000 words", lambda: words(3000), lambda: words(20))
    with node(Path(temporary), 'kind = "mock"\n[engine.mock]\nanswer_tokens = 0') as mock:
        fairness(mock, "A prefill of 100,000 tokens on the mock", lambda: ids(100_000), lambda: ids(20))
