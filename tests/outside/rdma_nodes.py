"""Two real nodes on Soft-RoCE, inside the machine of rdma.py. usage: rdma_nodes.py DYNAMO_NODE [TEST...]"""

import glob
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from common import run_cases
from servers import ask, free_port, running

BINARY, *CHOSEN = sys.argv[1:]
BLOCK, TOKENS = 128 << 10, 513
# An emulated processor is slow.
CONFIG = """
[engine]
kind = "mock"
[engine.mock]
block_kib = 128
kv_tokens = 4096
speedup = 0.005
[dram]
mib = 32
[nvme]
mib = 0
[gossip]
suspect_ms = 20000
dead_ms = 40000
[placement]
assume_prefill_tokens_s = 20.0
assume_bandwidth_mb_s = 1000.0
[transfer]
{}
"""


def until(what, probe):
    began = time.monotonic()
    while not (found := probe()):
        assert time.monotonic() - began < 120, f"never: {what}"
        time.sleep(0.2)
    return found


def sent():
    return int(Path("/sys/class/net/veth0/statistics/tx_bytes").read_text())


class Node:
    def __init__(self, folder, stack, settings, wrapper=(), seed=None):
        self.folder, self.stack, self.port, self.listen = folder, stack, free_port(), free_port()
        folder.mkdir()
        (folder / "node.toml").write_text(CONFIG.format(settings))
        verb = ["join", f"127.0.0.1:{seed.listen}", "--token-file", seed.folder / "join-token"] if seed else ["start"]
        self.command = [*wrapper, BINARY, *verb, "--config", folder / "node.toml", "--data-dir", folder]
        self.command += ["--http", str(self.port), "--listen", str(self.listen)]
        self.start()

    def start(self):
        self.status = self.stack.enter_context(running(self.command, self.folder / "log", self.port, "/admin/v1/status"))
        until("its engine is up", lambda: self.status()["engines"][0]["state"] == "up")
        self.id = self.status()["self"]

    def path(self, other):
        member = next((it for it in self.status()["nodes"] if it["id"] == other.id), {})
        return (member.get("path") or {}).get("blocks") or {}

    def body(self, prompt):
        nvext = {"target": self.id, "extra_fields": ["route", "completion_token_ids"]}
        return {"model": "builtin", "prompt": prompt, "temperature": 0, "max_tokens": 3, "nvext": nvext}

    def complete(self, prompt):
        """The answer's tokens, and the prompt's tokens that came from a peer."""
        nvext = ask(self.port, "/v1/completions", self.body(prompt))["nvext"]
        return nvext["completion_token_ids"], nvext["route"]["cached_tokens"]["peer"]

    def would_fetch(self, prompt):
        candidates = ask(self.port, "/admin/v1/route/explain", self.body(prompt))["candidates"]
        own = [it for it in candidates if it["node"] == self.id and not it["wait_ms"]]
        return any(source["end"] == TOKENS - 1 for it in own for source in it["sources"])

    def doctor(self):
        ran = subprocess.run([BINARY, "doctor", "--json", "--node", str(self.port)], capture_output=True, check=False)
        return {check["name"].split()[0]: check for check in json.loads(ran.stdout)["checks"]}


def rdma(device):
    return f'rdma = true\nrdma_devices = ["{device}"]'


@contextmanager
def nodes(settings, wrapper=()):
    """A holder with RDMA, and a reader with these settings."""
    subprocess.run(["tc", "qdisc", "del", "dev", "veth0", "root"], stderr=subprocess.DEVNULL, check=False)
    subprocess.run(["ip", "link", "set", "veth1", "mtu", "9000"], check=True)
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        holder = Node(Path(scratch, "holder"), stack, rdma("rxe0"))
        reader = Node(Path(scratch, "reader"), stack, settings, wrapper, holder)
        try:
            yield holder, reader
        except Exception:
            print(*((it.folder / "log").read_text()[-2000:] for it in (holder, reader)), sep="\n")
            raise


def cached(holder, reader):
    """A prompt that only the holder has, and its answer."""
    prompt = [random.randrange(32, 120) for _ in range(TOKENS)]
    answer, _ = holder.complete(prompt)
    until("the reader knows the prefix", lambda: reader.would_fetch(prompt))
    return prompt, answer


def fetches(holder, reader):
    """Returns the bytes that went through the cable."""
    prompt, answer = cached(holder, reader)
    before, fetched = sent(), reader.complete(prompt)
    assert fetched == (answer, TOKENS - 1), (fetched, answer)
    return sent() - before


def equal_tokens_a_killed_holder_and_its_restart():
    with nodes(rdma("10.77.0.2")) as (holder, reader):
        until("RDMA is tested", lambda: reader.path(holder).get("via") == "rdma")
        assert fetches(holder, reader) > TOKENS // 16 * BLOCK
        checks = reader.doctor()
        assert checks["peer"]["ok"] and "rdma with" in checks["peer"]["found"], checks
        assert checks["rdma"]["found"] == "rxe1:1 (10.77.0.2, MTU 4096)", checks

        prompt, answer = cached(holder, reader)
        subprocess.run(["tc", "qdisc", "add", "dev", "veth0", "root", "netem", "limit", "10000", "rate", "8mbit"], check=True)
        before, cut = sent(), ThreadPoolExecutor().submit(reader.complete, prompt)
        until("blocks are under way", lambda: sent() > before + 3 * BLOCK)
        os.kill(holder.status.pid, signal.SIGKILL)
        assert cut.result()[0] == answer and cut.result()[1] < TOKENS - 1, cut.result()

        subprocess.run(["tc", "qdisc", "del", "dev", "veth0", "root"], check=True)
        holder.start()
        until("RDMA is back", lambda: (path := reader.path(holder)).get("via") == "rdma" and path["connections"] and not path["why"])
        assert fetches(holder, reader) > TOKENS // 16 * BLOCK


def falls_back(settings, wrapper, line, remedy):
    with nodes(settings, wrapper) as (holder, reader):
        fetches(holder, reader)
        checks = reader.doctor()
        assert not checks[line]["ok"] and remedy in checks[line]["remedy"], checks
        assert reader.path(holder)["via"] == "encrypted-tcp" and reader.path(holder)["why"], reader.path(holder)
        assert fetches(holder, reader) < BLOCK


def on_one_side_only():
    falls_back("", (), "peer", "set it on both nodes")


def no_library():
    [library] = glob.glob("/usr/lib/*/libibverbs.so.1")
    hidden = ["unshare", "--mount", "--propagation", "unchanged", "sh", "-c", f'mount --bind /dev/null {library} && exec "$@"', "sh"]
    falls_back(rdma("rxe1"), hidden, "rdma", "install the package ibverbs-providers")


def low_lock_limit():
    # Enough for the test blocks, but not for the DRAM tier.
    falls_back(rdma("rxe1"), ["prlimit", f"--memlock={8 << 20}", "setpriv", "--bounding-set", "-ipc_lock"], "locked", "LimitMEMLOCK=infinity")


def attempt(test):
    try:
        return test()
    except (Exception, SystemExit):  # noqa: BLE001 - the other tests still run
        return traceback.format_exc()


TESTS = (equal_tokens_a_killed_holder_and_its_restart, on_one_side_only, no_library, low_lock_limit)
TESTS = [it for it in TESTS if not CHOSEN or any(word in it.__name__ for word in CHOSEN)]
sys.exit(run_cases([(it.__name__, None, lambda it=it: attempt(it)) for it in TESTS]))
