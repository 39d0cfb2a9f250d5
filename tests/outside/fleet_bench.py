"""How soon a new machine serves, and what engines on demand cost. usage: fleet_bench.py DYNAMO_NODE"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from mocks import until
from servers import ask, free_port, running

BINARY, MODEL, ROUNDS = os.path.abspath(sys.argv[1]), "HuggingFaceTB/SmolLM2-135M-Instruct", 3
TEXT = " ".join(map(str, range(250)))


class Node:
    """One that joins has an empty cache and no hub."""

    def __init__(self, stack, flags, config="", peer=None):
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=Path.home())))
        self.port, self.listen, self.log = free_port(), free_port(), self.folder / "log"
        (self.folder / "node.toml").write_text(f"[nvme]\nmib = 0\n{config}")
        verb = f"join {peer.listen} --token-file {peer.folder}/data/join-token" if peer else "start"
        command = f"{BINARY} {verb} --config node.toml --data-dir data --http {self.port} --listen {self.listen} {flags}"
        offline = {"HF_HUB_CACHE": str(self.folder / "hub"), "HF_ENDPOINT": "http://127.0.0.1:1"} if peer else {}
        stack.enter_context(running(command.split(), self.log, self.port, cwd=self.folder, env=os.environ | offline))
        while not (ready := re.search(r"(?m)^ready .* node=(\w+)", self.log.read_text())):
            assert "error: " not in self.log.read_text(), self.log.read_text()
            time.sleep(0.005)
        self.id = ready[1]

    def first_token(self, text, **fields):
        began = time.monotonic()
        body = {"messages": [{"role": "user", "content": text}], "max_tokens": 1, "nvext": {"target": self.id}}
        ask(self.port, "/v1/chat/completions", body | fields)
        return time.monotonic() - began


def mirror(first):
    with ExitStack() as stack:
        began = time.monotonic()
        Node(stack, "--mirror", peer=first).first_token("Hello")
        return time.monotonic() - began


def weights(first):
    """MB/s of the files, and of blocks between the same two nodes."""
    with ExitStack() as stack:
        node = Node(stack, "--mirror", peer=first)
        mb, ms = re.search(r"the model has come.* mb=(\d+) ms=(\d+)", node.log.read_text()).groups()
        blocks = re.search(r"(\d+) MB/s verified", json.dumps(ask(node.port, "/admin/v1/doctor", {})))[1]
        began = time.monotonic()
        with (node.folder / "plain").open("wb", buffering=0) as file:
            for _ in range(int(mb)):
                file.write(bytes(10**6))
            os.fsync(file.fileno())
        return int(mb) * 1e3 / int(ms), int(blocks), int(mb) / (time.monotonic() - began)


subprocess.run([BINARY, "pull", MODEL], check=True, stdout=subprocess.DEVNULL)
with ExitStack() as stack:
    first = Node(stack, f"--model {MODEL}")
    print(f"join --mirror to the first token, without a hub: {median(mirror(first) for _ in range(ROUNDS)):.1f} s")
    files, blocks, disk = map(median, zip(*(weights(first) for _ in range(ROUNDS))))
    print(f"Its weights: {files:.0f} MB/s, {files / blocks:.2f} of blocks ({blocks}); the disk alone writes {disk:.0f}")

with ExitStack() as stack:
    node, times = Node(stack, f"--model {MODEL}", "[engine]\nidle_s = 1\n"), []
    for number in range(ROUNDS):
        for _ in ("cold", "cached"):
            until("it stops", lambda: ask(node.port, "/admin/v1/status")["engines"][0]["state"] == "standby")
            times.append(node.first_token(f"{number} {TEXT}"))
    print(f"First token of a long prompt after an idle stop: {median(times[1::2]):.2f} s; never seen before: {median(times[::2]):.2f} s")

with ExitStack() as stack:
    both = [("a", MODEL), ("b", Path(__file__).resolve().parents[1] / "fixtures/tiny-qwen3")]
    node = Node(stack, "", "".join(f'[[engine]]\nmodel = "{it}"\nserved_name = "{name}"\ngroup = "gpu"\n' for name, it in both))
    began, waits = time.monotonic(), []
    while time.monotonic() - began < 60:
        waits.append(node.first_token("Hello", model="ab"[len(waits) % 2]))
    starts = node.log.read_text().count("is needed, and starts") * 3600 / (time.monotonic() - began)
    print(f"Two models asked in turn in one group: {starts:.0f} starts an hour; a request waits {median(waits):.1f} s")
