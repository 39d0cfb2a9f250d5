"""Blocks between two processes, beside the limits and other transports; then from a peer into an engine.

usage: transfer_bench.py DYNAMO_NODE TOOLS LOOPBACK_BENCH [ARM...]
"""

import random
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from common import PIP, alone, installed
from servers import ask, free_port, running

BINARY, TOOLS, BENCH, *CHOSEN = sys.argv[1:]
ROOT, RELEASE = Path(__file__).resolve().parents[2], "833b202"
GB, ROUNDS = (512 << 20) / 1e9, 7
ARMS = {
    "bare": "limit: TCP and BLAKE3",
    "cipher": "AES-GCM alone, both ways",
    "plain": "plain TCP",
    "encrypted": "encrypted TCP (default)",
    "encrypted:16": "the same, 16 connections",
    "quic": "QUIC (fallback)",
    "old-quic": f"{RELEASE}, QUIC (its default)",
    "old-tls": f"{RELEASE}, TLS",
    "mooncake": "Mooncake TCP, unverified",
    "nixl": "NIXL TCP, unverified",
}


def released():
    """The same benchmark, built on the release's crates."""
    folder, source = Path(TOOLS, f"transfer-{RELEASE}"), "node/transfer/benches/loopback.rs"
    if not (folder / "Cargo.toml").exists():
        folder.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-x"], input=subprocess.check_output(["git", "archive", RELEASE], cwd=ROOT), cwd=folder, check=True)
        with (folder / "node/transfer/Cargo.toml").open("a") as manifest:
            manifest.write('[dev-dependencies.ring]\nversion = "0.17"\n')
    code = re.sub(r"// The script replaces.*?\n    };", "issuer: issuing.node() };", (ROOT / source).read_text(), flags=re.DOTALL)
    if (folder / source).read_text() != code:
        (folder / source).write_text(code)
    command = ["cargo", "bench", "-p", "transfer", "--no-run", "--bench", "loopback", "--target-dir", "target"]
    built = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    return folder / (re.search(r"Executable .*\((.*)\)", built.stderr) or sys.exit(built.stderr))[1]


def peers():
    folder = Path(TOOLS, "transports")
    pip = [folder / "bin/pip", *PIP]
    steps = [["python3", "-m", "venv", folder], [*pip, "numpy", "mooncake-transfer-engine-non-cuda==0.3.13.post1"]]
    if why := installed([*steps, [*pip, "--no-deps", "nixl-cu12==1.5.2"]], folder):
        sys.exit(f"cannot install Mooncake and NIXL: {why}")
    return folder / "bin/python"


def command(arm):
    if arm in ("mooncake", "nixl"):
        return [peers(), Path(__file__).with_name("transfer_peer.py"), arm]
    return [released(), arm[4:]] if arm.startswith("old-") else [BENCH, arm]


class Pair:
    def __init__(self, stack, command, mib):
        def start(*more):
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
            process = subprocess.Popen([*command, str(mib), *more], **pipes)
            stack.callback(lambda: (process.kill(), process.wait()))
            return process

        holder = start()
        self.both, self.rounds = (holder, start(*holder.stdout.readline().split())), []
        self.round(), self.round()
        self.rounds.clear()

    def times(self):
        tasks = (task for it in self.both for task in Path(f"/proc/{it.pid}/task").iterdir())
        return {task: (int((task / "schedstat").read_text().split()[0]) / 1e9, (task / "comm").read_text()) for task in tasks}

    def round(self):
        """Notes GB/s, CPU-seconds per GB, and the share of those outside the threads for blocks."""
        before, began = self.times(), time.perf_counter()
        print(file=self.both[1].stdin, flush=True)
        assert self.both[1].stdout.readline() == "done\n", f"{self.both[1].args[:3]} failed"
        took = time.perf_counter() - began
        used = [(seconds - before.get(task, [0])[0], name) for task, (seconds, name) in self.times().items()]
        cpu = sum(seconds for seconds, _ in used)
        self.rounds.append((GB / took, cpu / GB, sum(seconds for seconds, name in used if name != "blocks\n") / cpu))


def transports(commands, mib):
    results = {}
    # The arms take turns, so that all see the same machine; NIXL spins while it waits, so it runs alone.
    for group in ([arm for arm in commands if arm != "nixl"], [arm for arm in commands if arm == "nixl"]):
        with ExitStack() as stack:
            pairs = {arm: Pair(stack, commands[arm], mib) for arm in group}
            for _ in range(ROUNDS):
                for pair in pairs.values():
                    pair.round()
            results |= {arm: [median(it) for it in zip(*pair.rounds)] for arm, pair in pairs.items()}
    print(f"\n{f'blocks of {mib} MiB':32}{'GB/s':>6}{'CPU-s/GB':>10}{'of its limit':>14}{'outside the pool':>18}")
    for arm, (rate, cpu, outside) in results.items():
        limit = results["bare"][1] + (0 if arm.startswith(("plain", "bare", "mooncake", "nixl")) else results["cipher"][1])
        share = f"{limit / cpu:.2f}" if arm != "cipher" else ""
        print(f"{ARMS.get(arm, arm):32}{rate:6.2f}{cpu:10.3f}{share:>14}{f'{outside:.1%}' if outside < 1 else '':>18}", flush=True)


def into_the_engine(throttle, dram):
    """Prompts of 256 blocks of 1 MiB on mock engines, which copy and hash real bytes."""
    config = f'[engine]\nkind = "mock"\n[engine.mock]\nblock_kib = 1024\nkv_tokens = 4608\n[dram]\nmib = {dram}\n[nvme]\nmib = 0\n'
    # The prefill is slow, because a node stops a fetch that takes longer than computing.
    config += f"[engine.mock.timing]\nprefill_linear_ms = 0.5\n[placement]\nassume_bandwidth_mb_s = 100000.0\n[transfer]\nthrottle_mb_s = {throttle}\n"
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        folder, nodes, first = Path(scratch), [], free_port()
        (folder / "node.toml").write_text(config)
        for name, verb in (("a", ["start"]), ("b", ["join", str(first), "--token-file", folder / "a/join-token"])):
            port = free_port()
            start = [BINARY, *verb, "--config", folder / "node.toml", "--data-dir", folder / name, "--http", str(port)]
            status = stack.enter_context(running([*start, "--listen", str(free_port() if nodes else first)], folder / f"{name}.log", port, "/admin/v1/status"))
            while status()["engines"][0]["state"] != "up":
                time.sleep(0.1)
            nodes.append((port, status()["self"]))

        def complete(node, prompt, source=None):
            body = {"model": "builtin", "prompt": prompt, "max_tokens": 1, "nvext": {"target": node[1], "extra_fields": ["route"]}}
            # Copies into DRAM and gossip follow each request.
            time.sleep(1.5)
            began = time.perf_counter()
            cached = ask(node[0], "/v1/completions", body)["nvext"]["route"]["cached_tokens"]
            assert source is None or cached[source] >= 0.85 * len(prompt), (source, cached)
            return (time.perf_counter() - began) * 1e3

        (a, b), rows, prompts = nodes, [], [[random.randrange(32, 120) for _ in range(4097)] for _ in range(6)]
        for before, prompt in zip([None, *prompts], prompts):
            complete(a, prompt)
            whole, fixed = complete(b, prompt, "peer"), complete(b, prompt, "gpu")
            if before:
                rows.append((whole - fixed, complete(b, before, "dram") - fixed))
        found = next(it["found"] for it in ask(b[0], "/admin/v1/doctor", {"": 0})["checks"] if it["name"].startswith("peer"))
        (whole, engine), wire = map(median, zip(*rows)), (256 << 20) / 1e3 / (throttle or float(found.split()[0]))
        link = f"{throttle} MB/s" if throttle else "loopback"
        print(f"{link:12}{wire:9.0f}{engine:16.0f}{whole:12.0f}{whole / max(wire, engine):19.2f}", flush=True)


def main():
    arms = [it for it in CHOSEN or ARMS if it != "engine"]
    commands = {arm: command(arm) for arm in ["bare", "cipher", *arms]} if arms else {}
    # Mooncake listens on all addresses.
    if why := alone():
        print(f"Mooncake and NIXL are left out: {why}")
        commands = {arm: it for arm, it in commands.items() if arm not in ("mooncake", "nixl")}
    for mib in (1, 16) if arms else ():
        transports(commands, mib)
    if not CHOSEN or "engine" in CHOSEN:
        for tier, dram in (("full", 768), ("still growing", 4096)):
            print(f"\nDRAM tier {tier}\n{'256 MiB, ms':12}{'transfer':>9}{'DRAM to engine':>16}{'both':>12}{'of the slower leg':>19}")
            for throttle in (0, 1250, 500):
                into_the_engine(throttle, dram)


main()
