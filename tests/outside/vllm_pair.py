"""Nodes that each start a real vLLM or SGLang on the CPU, with a tiny model."""

import json
import os
import random
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from itertools import zip_longest
from pathlib import Path

from servers import ask, free_port, running, send

FIXTURES = Path(__file__).resolve().parents[1] / "fixtures"
VLLM_FLAGS = "--enforce-eager --max-model-len 4096 --max-num-seqs 8 --max-num-batched-tokens 512"
VLLM_FLAGS += " --kv-cache-memory-bytes 134217728 --worker-extension-cls probe.Extension"
FLAGS = {"vllm": VLLM_FLAGS, "sglang": "--context-length 4096 --max-running-requests 8 --chunked-prefill-size 512"}
VARIABLES = {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "TORCHDYNAMO_DISABLE": "1"}
# Without cached bytecode, each of its processes takes twice as long to start.
VARIABLES |= {"PYTHONDONTWRITEBYTECODE": ""}
PATIENCE_S = 600


def model(vllm, folder, name):
    """The folder of a tiny model, which is made once."""
    if not (folder / name / "chat_template.jinja").exists():
        command = [Path(vllm).with_name("python"), FIXTURES / "make_hybrids.py", folder, name]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return folder / name


def until(what, probe):
    began = time.monotonic()
    while not (found := probe()):
        assert time.monotonic() - began < PATIENCE_S, f"never: {what}"
        time.sleep(0.1)
    return found


def tokens(count):
    return [random.randrange(10, 1000) for _ in range(count)]


def core(node):
    """The process of its engine's scheduler."""
    return int(subprocess.check_output(["pgrep", "--pgroup", str(node.engine()["pid"]), "--full", "EngineCore"]))


class Node:
    def __init__(self, folder):
        self.folder, self.port = folder, free_port()
        self.fault, self.log = folder / "fault", folder / "log"

    def status(self):
        return ask(self.port, "/admin/v1/status")

    def engine(self):
        return self.status()["engines"][0]

    def metric(self, name):
        """Of vLLM itself."""
        lines = send(int(self.engine()["url"].strip("/").rsplit(":", 1)[1]), "/metrics").read().decode().splitlines()
        return float(next(line for line in lines if line.startswith(f"vllm:{name}{{")).split()[-1])

    def body(self, prompt, length, salt):
        nvext = {"target": self.id, "cache_salt": salt, "extra_fields": ["route", "completion_token_ids"]}
        return {"model": "m", "prompt": prompt, "temperature": 0, "logprobs": 1, "max_tokens": length, "nvext": nvext}

    def complete(self, prompt, length, salt="s"):
        """The answer's tokens, their log probabilities, and the prompt's cached tokens by source."""
        answer = ask(self.port, "/v1/completions", self.body(prompt, length, salt))
        logprobs = answer["choices"][0]["logprobs"]["token_logprobs"]
        return answer["nvext"]["completion_token_ids"], logprobs, answer["nvext"]["route"]["cached_tokens"]

    def would_fetch(self, prompt, salt="s"):
        """The tokens up to which it would fetch a prompt from a node that has them now."""
        explained = ask(self.port, "/admin/v1/route/explain", self.body(prompt, 1, salt))
        own = next(it for it in explained["candidates"] if it["node"] == self.id)
        return 0 if own.get("wait_ms") else max((source["end"] for source in own["sources"]), default=0)


@contextmanager
def nodes(binary, vllm, path, flags, count=2, config="", dram_mib=512, each=(), variables=(), engines=(), kind="vllm", usual=True):
    """They fetch whatever they can. `config` has further sections; the next three add flags, variables and keys to each engine."""
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        all, first, waits = [Node(Path(temporary) / str(at)) for at in range(count)], free_port(), []
        for node, own, more, keys in zip_longest(all, each, variables, engines, fillvalue=""):
            node.folder.mkdir()
            env = VARIABLES | {"PYTHONPATH": str(FIXTURES / "vllm_probe"), "PROBE_FAULT": str(node.fault)} | dict(more)
            env = ", ".join(f"{name} = {json.dumps(value)}" for name, value in env.items())
            (node.folder / "node.toml").write_text(
                f'[engine]\nkind = "{kind}"\nmodel = "{path}"\nserved_name = "m"\n{keys}\n'
                f'server.command = ["{vllm}"]\nserver.args = {json.dumps(f"{FLAGS[kind] * usual} {flags} {own}".split())}\n'
                f"server.env = {{ {env} }}\n[dram]\nmib = {dram_mib}\n[nvme]\nmib = 0\n"
                f"[placement]\nassume_prefill_tokens_s = 50.0\nassume_bandwidth_mb_s = 1000.0\n{config}"
            )
        # A node without an engine is there at once, so the others load side by side.
        hub = Node(Path(temporary) / "hub")
        for node in (hub, *all):
            token, ready = hub.folder / "join-token", node is not hub
            verb = ["join", f"127.0.0.1:{first}", "--token-file", token, "--config", node.folder / "node.toml"]
            command = [binary, *(verb if ready else ["start", "--engine", "none"]), "--data-dir", node.folder]
            command += ["--http", f"127.0.0.1:{node.port}", "--listen", f"127.0.0.1:{free_port() if ready else first}"]
            node.folder.mkdir(exist_ok=True)
            waits.append(stack.enter_context(running(command, node.log, node.port, "/admin/v1/status", env=os.environ)))
            if not ready:
                waits.pop()()
        for node, wait in zip(all, waits):
            while wait()["engines"][0]["state"] == "loading":
                time.sleep(0.2)
            node.id, node.pid = wait()["self"], wait.pid
        try:
            for node in all:
                until("it knows all engines", lambda node=node: sum(len(it["engines"]) for it in node.status()["nodes"]) == count)
            yield all
        except Exception:
            for node in all:
                print(node.log.read_text()[-6000:])
            raise
