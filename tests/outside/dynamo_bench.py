"""One load of agents on NVIDIA Dynamo and on dynamo-node, each with four simulated engines of equal speed.

usage: dynamo_bench.py DYNAMO_NODE TOOLS MODEL [SEEDS [ARM...]]

An arm is `dynamo:MODE`, `node:POLICY`, or `node:POLICY:dram` for nodes that can fetch from each other. TOOLS has
the environments `dynamo` and `aiperf`. The arms take turns for each seed. All runs in a network namespace of its
own, because Dynamo's event sockets listen on every address.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import common
from servers import ask, running

BINARY, TOOLS, MODEL = map(Path, sys.argv[1:4])
if sys.argv[4:] and not (sys.argv[4].isdecimal() and int(sys.argv[4]) > 0):
    sys.exit(f"error: {sys.argv[4]} is no number of seeds\nhelp: write ./dev bench dynamo [SEEDS [ARM...]]")
SEEDS = int(sys.argv[4]) if sys.argv[4:] else 3
ARMS = sys.argv[5:] or ["dynamo:kv", "node:kv", "node:kv:dram"]
SECONDS = int(os.environ.get("DYNAMO_BENCH_SECONDS", "60"))
# The agents begin during the first seconds, which are left out.
RAMP_S = 5
ENGINES, AGENTS, PORT = 4, 24, 8000
BLOCK_TOKENS, KV_TOKENS = 16, 262_144
CLIENT = os.environ | {"DO_NOT_TRACK": "1", "AIPERF_HTTP_X_DYNAMO_SESSION_ID_FROM_CORRELATION_ID": "true"}


def long_model(folder):
    """The default model with a context that holds the conversations."""
    folder.mkdir()
    for file in MODEL.iterdir():
        if file.name in ("config.json", "tokenizer_config.json"):
            longer = {"max_position_embeddings": 131_072, "model_max_length": 131_072}
            (folder / file.name).write_text(json.dumps(json.loads(file.read_text()) | longer))
        else:
            (folder / file.name).symlink_to(file.resolve())
    return folder


def dynamo(folder, model, mode):
    """The command of each process, and the port on which it answers."""
    python = [TOOLS / "dynamo/bin/python", "-m"]
    planes = ["--discovery-backend", "file", "--request-plane", "tcp", "--event-plane", "zmq"]
    mocker = [*python, "dynamo.mocker", "--model-path", model, "--model-name", "mock", "--block-size", BLOCK_TOKENS]
    mocker += ["--num-gpu-blocks-override", KV_TOKENS // BLOCK_TOKENS, *planes]
    frontend = [*python, "dynamo.frontend", "--http-port", PORT, "--router-mode", mode, *planes]
    return [(frontend, PORT)] + [(mocker, PORT)] * ENGINES


def node(folder, model, policy, dram=False):
    # The mocker has no tiers, charges nothing for a prefill's context, and makes up for late wake-ups.
    (folder / "node.toml").write_text(
        f'[engine]\nkind = "mock"\nmodel = "{model}"\nserved_name = "mock"\n'
        f"[engine.mock]\nanswer_tokens = 0\nkv_tokens = {KV_TOKENS}\nblock_tokens = {BLOCK_TOKENS}\n"
        "[engine.mock.timing]\nattention_ms = 0.0\ncatch_up_ms = 5.0\n"
        f"[dram]\nmib = {256 if dram else 1}\n[nvme]\nmib = 0\n"
        f'[placement]\npolicy = "{policy}"\n[log]\nlevel = "warn"\n'
    )
    for at in range(ENGINES):
        verb = ["join", "127.0.0.1:7600", "--token-file", folder / "0/join-token"] if at else ["start"]
        command = [BINARY, *verb, "--config", folder / "node.toml", "--data-dir", folder / str(at)]
        yield [*command, "--http", f"127.0.0.1:{PORT + at}", "--listen", f"127.0.0.1:{7600 + 2 * at}"], PORT + at


def engines(side):
    """How many the entry address knows."""
    if side == "node":
        return sum(len(it["engines"]) for it in ask(PORT, "/admin/v1/status")["nodes"])
    listed = ask(PORT, "/v1/models")["data"]
    return sum(it["endpoint"] == "generate" for it in ask(PORT, "/health")["instances"]) if listed else 0


def usage(pids):
    """The time, and the processes' CPU seconds and MiB of memory that no file backs."""
    cpu = memory = 0
    for pid in pids:
        cpu += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        memory += sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon", "RssShmem")))
    return time.time(), cpu / os.sysconf("SC_CLK_TCK"), memory / 1024


def aiperf(folder, model, seed):
    flags = f"""--model mock --url http://127.0.0.1:{PORT} --endpoint-type chat --streaming --use-server-token-count
        --random-seed {seed} --concurrency {AGENTS} --concurrency-ramp-duration {RAMP_S - 1}
        --benchmark-duration {SECONDS} --benchmark-grace-period 10
        --shared-system-prompt-length 4096 --isl 800 --isl-stddev 200 --osl 64
        --conversation-turn-mean 10 --conversation-turn-stddev 2
        --conversation-turn-delay-mean 1000 --conversation-turn-delay-stddev 333
        --dataset-sampling-strategy sequential --num-dataset-entries {AGENTS * (2 + SECONDS // 7)}
        --workers-max 1 --record-processors 1 --no-gpu-telemetry --no-server-metrics --ui none"""
    return [TOOLS / "aiperf/bin/aiperf", "profile", *flags.split(), "--tokenizer", model, "--artifact-dir", folder]


def run(arm, seed, folder, model):
    """The turns after the ramp, how many failed, the CPU seconds meanwhile, and the most memory."""
    side, *options = arm.split(":")
    hosts = ("DYN_TCP_RPC_HOST", "DYN_EVENT_PLANE_HOST", "DYN_TCP_RESPONSE_STREAM_HOST")
    env = os.environ | {"HF_HUB_OFFLINE": "1"} | dict.fromkeys(hosts, "127.0.0.1")
    env |= {"DYN_FILE_KV": str(folder), "DYN_LOG": "warn"}
    with ExitStack() as stack:
        waits = []
        for at, (command, port) in enumerate({"dynamo": dynamo, "node": node}[side](folder, model, *options)):
            waits.append(stack.enter_context(running(list(map(str, command)), folder / f"{at}.log", port, env=env)))
            waits[-1]()
        while engines(side) < ENGINES:
            for wait in waits:
                wait()
            time.sleep(0.2)
        samples, log = [], folder / "aiperf.log"
        client = subprocess.Popen(aiperf(folder, model, seed), env=CLIENT, stdout=log.open("w"), stderr=subprocess.STDOUT)
        stack.callback(client.terminate)
        while client.poll() is None:
            samples.append(usage(wait.pid for wait in waits))
            with suppress(subprocess.TimeoutExpired):
                client.wait(0.25)
        if client.returncode:
            sys.exit(log.read_text()[-3000:])
    rows = [json.loads(line) for line in (folder / "profile_export.jsonl").read_text().splitlines()]
    began = min(row["metadata"]["request_start_ns"] for row in rows) / 1e9 + RAMP_S
    rows = [row for row in rows if row["metadata"]["request_start_ns"] / 1e9 >= began]
    turns = [{name: it["value"] for name, it in row["metrics"].items()} for row in rows if not row.get("error")]
    samples = [sample for sample in samples if began <= sample[0] <= began + SECONDS - RAMP_S]
    return turns, len(rows) - len(turns), samples[-1][1] - samples[0][1], max(sample[2] for sample in samples)


def row(name, runs):
    turns, counts = [turn for it in runs for turn in it[0]], [len(it[0]) for it in runs]

    def spread(metric, digits):
        cuts = statistics.quantiles((turn[metric] for turn in turns if metric in turn), n=100)
        return " / ".join(f"{cuts[at - 1]:.{digits}f}" for at in (50, 90, 99))

    def total(metric):
        return sum(turn.get(metric, 0) for turn in turns)

    cells = [name, f"{statistics.mean(counts):.0f} ({min(counts)}–{max(counts)})", sum(it[1] for it in runs)]
    cells += [spread("request_latency", 0), spread("time_to_first_token", 0), spread("inter_token_latency", 1)]
    cells += [f"{total('usage_prompt_cache_read_tokens') / total('usage_prompt_tokens'):.2f}"]
    cells += [f"{sum(it[2] for it in runs) / len(turns) * 1e3:.1f}", f"{max(it[3] for it in runs):.0f}"]
    return "| " + " | ".join(map(str, cells)) + " |"


if unknown := [arm for arm in ARMS if arm.split(":")[0] not in ("dynamo", "node") or ":" not in arm]:
    sys.exit(f"error: unknown arm {unknown[0]}\nhelp: write dynamo:MODE, node:POLICY or node:POLICY:dram")
if why := common.alone():
    sys.exit(f"error: this benchmark needs a network namespace: {why}\nhelp: run it as root")
results = {arm: [] for arm in ARMS}
with tempfile.TemporaryDirectory() as scratch:
    shared = long_model(Path(scratch) / "model")
    for number in range(1, SEEDS + 1):
        for name, done in results.items():
            done.append(run(name, number, Path(tempfile.mkdtemp(dir=scratch)), shared))
            print(row(f"{name}, seed {number}", done[-1:]), file=sys.stderr, flush=True)
heads = [f"Turns in {SECONDS - RAMP_S} s", "Failed", "Turn, ms", "TTFT, ms", "ITL, ms", "Cached", "CPU per turn, ms", "MiB"]
print("| | " + " | ".join(heads) + " |\n" + "|---" * (len(heads) + 1) + "|")
for name, done in results.items():
    print(row(name, done))
print(f"Times are p50 / p90 / p99 over {SEEDS} seeds. CPU and memory are those of all server processes.")
