"""The connector in real vLLMs. usage: vllm_models.py DYNAMO_NODE CACHE VLLM [TEST...]

The last line is `N passed, N failed, N skipped`.
"""

import base64
import os
import random
import signal
import struct
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.error
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import vllm_pair
from servers import ask, free_port, send
from vllm_pair import tokens, until

BINARY, CACHE, VLLM = sys.argv[1:4]
FLOAT, HALF = "--dtype float32", "--dtype bfloat16"
SMALL = f"{FLOAT} --num-gpu-blocks-override 12 --max-model-len 1024"
# The others' log probabilities depend on the batch, by up to 0.4 without any connector. For these,
# vllm_releases.py checks the bytes after preemptions.
EXACT = ("qwen3", "gemma3")
NGRAM = '--speculative-config {"method":"ngram","num_speculative_tokens":3,"prompt_lookup_min":1,"prompt_lookup_max":3}'
DRAFT = '--speculative-config {"method":"draft_model","model":"%s","num_speculative_tokens":2}'
MODELS = Path(CACHE) / "models"


def nodes(name, flags, **options):
    return vllm_pair.nodes(BINARY, VLLM, vllm_pair.model(VLLM, MODELS, name), flags, **options)


def distance(one, other):
    """Between the log probabilities of two answers, up to the first token in which they differ."""
    same = next((at for at, (a, b) in enumerate(zip(one[0], other[0])) if a != b), len(one[0]))
    return max(abs(a - b) for a, b in zip(one[1][: same + 1], other[1]))


def is_clean(node, deaths=0):
    engine = node.engine()
    assert (engine["deaths"], engine["warnings"]) == (deaths, []), engine
    until("no block is held", lambda: node.metric("kv_cache_usage_perc") == 0)
    until("no lease is left", lambda: b"\ndynamo_node_leases 0" in send(node.port, "/metrics").read())


def emulated(fault=""):
    """The variables with which a CPU vLLM uses the CUDA copier."""
    file, source = Path(CACHE, "cuda/libcuda.so"), Path(__file__).parents[2] / "kernels/cuda/emulator/libcuda.cpp"
    if not file.exists() or file.stat().st_mtime < max(it.stat().st_mtime for it in source.parents[1].rglob("*.c*")):
        file.parent.mkdir(exist_ok=True)
        subprocess.run(["c++", "-std=c++20", "-O2", "-shared", "-fPIC", "-DCUDA=13000", "-o", file, source], check=True)
    return {"DYNAMO_COPIER": "cuda", "DYNAMO_EMULATOR": fault, "LD_LIBRARY_PATH": str(file.parent)}


def second_turn(name, flags, copiers=("torch", "torch")):
    variables = [emulated() if it == "cuda" else {} for it in copiers]
    # Slow enough that the first blocks are loaded while later ones are on their way.
    with nodes(name, flags, config="[transfer]\nthrottle_mb_s = 4.0\n", variables=variables) as (first, second):
        figures = first.engine()["connector"]
        size, hybrid = figures["block_tokens"], figures["checkpoint_bytes"] > 0
        assert hybrid == (name != "qwen3"), figures

        def turn(blocks):
            """The next prompt after an answer of so many blocks, and where its cached prefix ends.

            Few tokens follow the prefix, because a model soon forgets a wrong state.
            """
            end = (max(1024 // size, 1) + blocks) * size
            prompt = tokens(end - blocks * size + 1)
            prompt += first.complete(prompt, blocks * size + 1)[0]
            until("the other node knows the prefix", lambda: second.would_fetch(prompt) >= end)
            return prompt, end

        # The first engine goes on from its own cache at the same token, so the arithmetic is the same.
        prompt, end = turn(0)
        fetched, own = second.complete(prompt, 12), first.complete(prompt, 12)
        assert (fetched[2]["peer"], own[2]["gpu"]) == (end, end), (end, fetched, own)
        assert fetched[:2] == own[:2], (fetched, own)

        controls = []
        for fault in ["blocks", "checkpoints"][: 1 + hybrid]:
            prompt, end = turn(0)
            second.fault.write_text(fault)
            spoiled = second.complete(prompt, 12)
            second.fault.unlink()
            controls.append(distance(spoiled, first.complete(prompt, 12)))
            assert spoiled[2]["peer"] == end and controls[-1] > 1e-3, (fault, controls, spoiled)

        # No engine has a cache of its own at the end of an answer, and other steps round differently.
        prompt, end = turn(1)
        fetched, computed = second.complete(prompt, 12), second.complete(prompt, 12, salt="cold")
        assert fetched[2]["peer"] == end and not any(computed[2].values()), (end, fetched, computed)
        error = distance(fetched, computed)
        assert error < (1e-3 if name in EXACT else controls[-1] / 2), (error, controls)

        assert copiers == tuple(it.engine()["connector"]["copier"]["path"].split("-")[0] for it in (first, second))
        loaded = second.engine()["connector"]
        assert 0 < loaded["loaded_ahead"] <= loaded["loaded_blocks"], loaded
        assert "ngram" not in flags or second.metric("spec_decode_num_drafts_total") > 0
        is_clean(first), is_clean(second)
        return f"blocks of {size}; exact, {error:.1e} after an answer, {min(controls):.1e} in the control"


def scarce_memory(name, pages, events):
    flags = f"{FLOAT} --block-size 32 --num-gpu-blocks-override {pages} --max-model-len 256"
    with nodes(name, flags) as both:
        head = tokens(64)
        prompts = [head[: random.choice((0, 64))] + tokens(random.randrange(20, 90)) for _ in range(16)]
        right = [both[0].complete(prompt, 72, salt="alone") for prompt in prompts]
        counts, lock = {"cancels": 0, "answers": 0, "loaded": 0}, threading.Lock()

        def preemptions():
            return int(sum(node.metric("num_preemptions_total") for node in both))

        def work(number):
            at, node, salt = random.randrange(len(prompts)), both[number % 2], str(random.randrange(4))
            if number % 5:
                body = node.body(prompts[at], 72, salt) | {"stream": True}
                with send(node.port, "/v1/completions", body):
                    time.sleep(random.random() * 0.1)
                done = {"cancels": 1}
            else:
                answer = node.complete(prompts[at], 72, salt)
                if name in EXACT:
                    is_same(answer, right[at])
                done = {"answers": 1, "loaded": answer[2]["dram"] + answer[2]["peer"]}
            with lock:
                counts.update({key: counts[key] + more for key, more in done.items()})

        with ThreadPoolExecutor(14) as pool:
            while counts["cancels"] + preemptions() < events or preemptions() < events / 10:
                assert counts["cancels"] < 4000, "too few preemptions"
                list(pool.map(work, range(200), timeout=vllm_pair.PATIENCE_S))
        for node in both:
            is_clean(node)
        figures = [node.engine()["connector"] for node in both]
        again = sum(it["loaded_again"] for it in figures)
        assert counts["loaded"] > 0 and again > 0, (counts, figures)
        return f"{counts['cancels']} cancels, {preemptions()} preemptions, {again} blocks loaded after these"


def equal_ranks():
    with nodes("qwen3-one-head", f"{SMALL} --tensor-parallel-size 2", count=1) as [node]:
        # Four layers have keys and values of one head.
        figures = node.engine()["connector"]
        assert figures["block_bytes"] == figures["block_tokens"] * 4 * 2 * 64 * 4, figures
        prompt = tokens(900)
        node.complete(prompt, 1)
        own = node.complete(prompt, 12)
        for _ in range(2):
            node.complete(tokens(900), 1)
        loaded = node.complete(prompt, 12)
        assert loaded[2]["dram"] == own[2]["gpu"] > 0 and loaded[:2] == own[:2], (loaded, own)
        is_clean(node)


def wrong_copy():
    with nodes("qwen3", SMALL, count=1) as [node]:
        port = int(node.engine()["url"].strip("/").rsplit(":", 1)[1])
        for path in ("/invocations", "/tokenize"):
            try:
                send(port, path, {"model": "m", "prompt": "Hello"})
            except urllib.error.HTTPError as error:
                assert error.code == 401, error
            else:
                raise AssertionError(f"{path} needs no key")
        prompt, right = reload(node)
        node.fault.write_text("flip")
        try:
            answer = node.complete(prompt, 12)
        except urllib.error.HTTPError as error:
            assert error.code == 503, error
        else:
            assert answer[:2] == right[:2], (answer, right)
        engine = until("it is back", lambda: (it := node.engine())["deaths"] == 1 and it["state"] == "up" and it)
        assert "differs from its copy" in str(engine["warnings"]) and engine["connector"] is None, engine
        own = next(it for it in node.status()["nodes"] if it["id"] == node.id)
        assert own["blocks"]["dram"] == 0, own
        assert node.complete(prompt, 12)[:2] == right[:2]


def reload(node):
    """Returns a prompt and its answer, which the engine must load from DRAM next time."""
    prompt = tokens(900)
    right = node.complete(prompt, 12)
    for _ in range(2):
        node.complete(tokens(900), 1)
    return prompt, right


def falls_back(node, words, deaths=0):
    engine = node.engine()
    assert (engine["connector"]["copier"]["path"], engine["deaths"]) == ("torch", deaths), engine
    assert len(engine["warnings"]) == 1 and words in engine["warnings"][0], engine
    prompt, right = reload(node)
    again = node.complete(prompt, 12)
    assert again[2]["dram"] > 0, again
    is_same(again, right)


def cuda_self_test():
    with nodes("qwen3", SMALL, variables=[emulated("stride"), emulated("crash")]) as (wrong, crashed):
        for node, words in [(wrong, "differs from its copy"), (crashed, "in the copier's self-test")]:
            falls_back(node, words)


def cuda_faults():
    with nodes("qwen3", SMALL, count=1, variables=[emulated("cuModuleLoadData:222")]) as [node]:
        said = subprocess.check_output([BINARY, "status", "--node", str(node.port)], text=True)
        assert "copies by cuda-" in said and "cuda-kernel is not available" in said, said
        prompt, right = reload(node)
        node.fault.write_text("cuda")
        again = node.complete(prompt, 12)
        assert again[2]["dram"] > 0, again
        is_same(again, right)
        falls_back(node, "CUDA_ERROR_UNKNOWN")
    with nodes("qwen3", SMALL, count=1, variables=[emulated()]) as [node]:
        prompt, _ = reload(node)
        node.fault.write_text("flip")
        with suppress(urllib.error.HTTPError):
            node.complete(prompt, 12)
        node.fault.unlink()
        until("it is back", lambda: (it := node.engine())["deaths"] == 1 and it["state"] == "up")
        falls_back(node, "by the CUDA copier", deaths=1)


def lent(source, target):
    """A prompt that one node has computed and another would fetch, and the answer from the first's own cache."""
    prompt = tokens(1025)
    source.complete(prompt, 1)
    until("the other node knows the prefix", lambda: target.would_fetch(prompt) >= 896)
    return prompt, source.complete(prompt, 12)


def is_same(one, other):
    assert one[0] == other[0] and distance(one, other) < 1e-3, (one, other)


def deaths():
    with nodes("gemma3", FLOAT, config="[transfer]\nthrottle_mb_s = 1.0\n") as (first, second), ThreadPoolExecutor() as pool:

        def during(copy, prompt, pid):
            """Kills a process while the second engine makes a copy for the prompt. Its answer, if it has one."""
            second.fault.write_text(copy)
            answer = pool.submit(second.complete, prompt, 12)
            until(f"a {copy} has begun", lambda: not second.fault.exists())
            os.kill(pid, signal.SIGKILL)
            return None if isinstance(answer.exception(), OSError) else answer.result()

        for count, copy in enumerate(["load", "save"], 1):
            prompt = lent(first, second)[0] + tokens(200)
            right = first.complete(prompt, 12, salt="alone")
            is_same(during(copy, prompt, second.engine()["pid"]) or right, right)
            until("it is back", lambda count=count: (it := second.engine())["deaths"] == count and it["state"] == "up")
            is_same(second.complete(prompt, 12), right)

        # The prompt leaves the other before its checkpoint, so DRAM has blocks that are of no use.
        prompt = prompt[:600] + tokens(100)
        branched = second.complete(prompt, 12)
        assert not any(branched[2].values()), branched
        is_same(branched, first.complete(prompt, 12, salt="alone"))

        # The holder dies while its blocks and checkpoint are on their way.
        prompt, right = lent(first, second)
        answer = pool.submit(second.complete, prompt, 12)
        until("the first blocks have arrived", lambda: second.metric("kv_cache_usage_perc") > 0)
        os.kill(first.pid, signal.SIGKILL)
        assert not any(answer.result()[2].values()), answer.result()
        is_same(answer.result(), right)
        assert second.engine()["connector"]["lost_checkpoints"] == second.log.read_text().count("did not arrive") == 1
        is_clean(second, deaths=2)

        engine = second.engine()["pid"]
        during("save", tokens(1025), second.pid)
        until("the engine has ended with its node", lambda: not Path(f"/proc/{engine}/cwd").exists())


def different_layouts(name, flags):
    with nodes(name, FLOAT, each=["", flags]) as both:
        prompt = tokens(1025)
        for source, target, salt in [(*both, "one"), (*both[::-1], "other")]:
            right = source.complete(prompt, 12, salt)
            until("it is saved", lambda source=source: source.engine()["connector"]["copied_blocks"] > 0)
            until("it is named", lambda target=target: "different block layouts" in target.log.read_text())
            computed = target.complete(prompt, 12, salt)
            assert not any(computed[2].values()), computed
            is_same(computed, right)
        for node in both:
            assert node.log.read_text().count("different block layouts") == 1
            is_clean(node)


def no_prefix_caching():
    with nodes("qwen3", f"{FLOAT} --no-enable-prefix-caching", count=1) as [node]:
        engine = node.engine()
        assert engine["connector"] is None and "prefix caching is off" in str(engine["warnings"]), engine
        assert len(node.complete(tokens(300), 4)[0]) == 4


def nixl():
    roles = [f'role = "{role}"\nserver.nixl = {free_port()}' for role in ("prefill", "decode")]
    with nodes("qwen3", FLOAT, engines=roles) as (prefill, decode):
        assert prefill.engine()["nixl"] and decode.engine()["nixl"], prefill.engine()
        until("both offer NIXL", lambda: sum("nixl=0" in it["labels"] for it in decode.status()["nodes"]) == 2)

        def request(prompt):
            body = decode.body(prompt, 12, "s")
            del body["nvext"]["target"]
            return body

        def hand_over(meanwhile=lambda: None):
            """Returns how many reads and how many computed prompts that added."""
            prompt, before = tokens(1500), decode.engine()["nixl"]
            answer = ThreadPoolExecutor().submit(ask, decode.port, "/v1/completions", request(prompt))
            meanwhile()
            answer = answer.result()
            answer = answer["nvext"]["completion_token_ids"], answer["choices"][0]["logprobs"]["token_logprobs"]
            is_same(answer, decode.complete(prompt, 12, salt="cold"))
            return [decode.engine()["nixl"][key] - before[key] for key in ("read", "computed")]

        def when_held(act):
            """The decode engine's core is stopped until the blocks are held and `act` is done."""
            held, core = prefill.engine()["nixl"]["held"], vllm_pair.core(decode)
            os.kill(core, signal.SIGSTOP)

            def meanwhile():
                until("the blocks are held", lambda: prefill.engine()["nixl"]["held"] > held)
                act()
                os.kill(core, signal.SIGCONT)

            return meanwhile

        assert hand_over() == [1, 0]
        moved = decode.metric("nixl_bytes_transferred_sum")
        assert moved > 0 and decode.engine()["connector"]["loaded_blocks"] == 0, decode.engine()
        is_clean(prefill), is_clean(decode)

        # Too late to begin safely, and not yet given up.
        assert hand_over(when_held(lambda: time.sleep(16))) == [0, 1]
        assert decode.metric("nixl_bytes_transferred_sum") == moved and not decode.engine()["warnings"]

        # Later still: the holder has freed the blocks and filled them with another prompt.
        def reuse():
            until("the lease is over", lambda: prefill.metric("kv_cache_usage_perc") == 0)
            for _ in range(3):
                prefill.complete(tokens(3000), 1)

        assert hand_over(when_held(reuse)) == [0, 1]
        assert decode.metric("nixl_bytes_transferred_sum") == moved
        until("both offer NIXL again", lambda: sum("nixl=0" in it["labels"] for it in decode.status()["nodes"]) == 2)

        # Cancelled.
        with ExitStack() as stream:
            meanwhile = when_held(stream.close)
            stream.enter_context(send(decode.port, "/v1/completions", request(tokens(1500)) | {"stream": True}))
            meanwhile()
        is_clean(prefill), is_clean(decode)

        # Lost.
        assert hand_over(when_held(lambda: os.killpg(prefill.engine()["pid"], signal.SIGKILL))) == [0, 1]
        assert "a handoff by NIXL failed" in str(decode.engine()["warnings"]) and decode.engine()["deaths"] == 0
        until("no block is held", lambda: decode.metric("kv_cache_usage_perc") == 0)
        return f"{moved:.0f} bytes read"


def no_nixl():
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "nixl.py").write_text("raise ModuleNotFoundError(\"No module named 'nixl'\")")
        hidden = {"PYTHONPATH": f"{folder}:{vllm_pair.FIXTURES / 'vllm_probe'}"}
        with nodes("qwen3", FLOAT, count=1, engines=[f"server.nixl = {free_port()}"], variables=[hidden]) as [node]:
            engine = node.engine()
            assert engine["connector"] and engine["nixl"] is None and "install the package nixl" in str(engine["warnings"]), engine
            assert len(node.complete(tokens(300), 4)[0]) == 4


def pooling(route, name):
    """The OpenAI SDK asks a node without an engine, and the server itself."""
    with vllm_pair.nodes(BINARY, VLLM, name, f"{FLOAT} --enforce-eager --gpu-memory-utilization 0.2", count=1, usual=False) as (node,):
        entry = next(it["http"] for it in node.status()["nodes"] if it["id"] != node.id)
        command = [Path(VLLM).with_name("python"), Path(__file__).with_name("pooling_sdk.py"), route, entry, node.engine()["url"]]
        variables = Path(f"/proc/{node.engine()['pid']}/environ").read_text().split("\0")
        key = next(it.split("=", 1)[1] for it in variables if it.startswith("VLLM_API_KEY="))
        assert node.engine()["warnings"] == [], node.engine()
        return subprocess.check_output(command, env=os.environ | {"OPENAI_API_KEY": key}, text=True).strip()


def picture(seed):
    """A PNG of noise, as a URL."""

    def chunk(content):
        return struct.pack(">I", len(content) - 4) + content + struct.pack(">I", zlib.crc32(content))

    rows = b"".join(b"\0" + random.Random(seed * 100 + row).randbytes(90) for row in range(20))
    chunks = [b"IHDR" + struct.pack(">IIBBBBB", 30, 20, 8, 2, 0, 0, 0), b"IDAT" + zlib.compress(rows), b"IEND"]
    return "data:image/png;base64," + base64.b64encode(b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, chunks))).decode()


def images():
    def body(node, url, salt="s"):
        text = {"type": "text", "text": " ".join(map(str, range(60)))}
        content = [text, {"type": "image_url", "image_url": {"url": url}}, text]
        fields = {"messages": [{"role": "user", "content": content}], "logprobs": True}
        return {name: it for name, it in node.body("", 8, salt).items() if name != "prompt"} | fields

    def look(*arguments):
        answer = ask(arguments[0].port, "/v1/chat/completions", body(*arguments))
        logprobs = [it["logprob"] for it in answer["choices"][0]["logprobs"]["content"]]
        return answer["nvext"]["completion_token_ids"], logprobs, answer["nvext"]["route"]["cached_tokens"], answer["usage"]

    with nodes("llava", f"{FLOAT} --block-size 64") as (first, second):
        end = (look(first, picture(1))[3]["prompt_tokens"] - 1) // 64 * 64

        def has_all():
            candidates = ask(second.port, "/admin/v1/route/explain", body(second, picture(1)) | {"nvext": {"cache_salt": "s"}})["candidates"]
            return all(it["estimate"]["computed_tokens"] <= 64 and not it.get("wait_ms") for it in candidates)

        until("both nodes know the prefix", has_all)
        fetched, own = look(second, picture(1)), look(first, picture(1))
        assert (fetched[2]["peer"], own[2]["gpu"]) == (end, end) and fetched[:2] == own[:2], (end, fetched, own)
        other, cold = look(second, picture(2)), look(second, picture(2), "cold")
        assert distance(other, own) > 1e-2 and distance(other, cold) < 1e-3, (own, other, cold)
        assert 0 < sum(other[2].values()) < end - 144, other

        try:
            look(first, picture(3)[:122])
            raise AssertionError("half an image was taken")
        except urllib.error.HTTPError as error:
            assert error.code == 400, error.read()
        is_clean(first), is_clean(second)
        return f"exact from a peer; another image differs by {distance(other, own):.1e}"


TESTS = {
    "gemma3": partial(second_turn, "gemma3", FLOAT),
    "gpt-oss": partial(second_turn, "gpt-oss", HALF),
    "qwen3.5": partial(second_turn, "qwen3.5", HALF),
    "qwen3-next": partial(second_turn, "qwen3-next", HALF),
    "lfm2": partial(second_turn, "lfm2", FLOAT),
    "ngram": partial(second_turn, "qwen3", f"{FLOAT} {NGRAM}"),
    "cuda-saves": partial(second_turn, "gemma3", FLOAT, ("cuda", "torch")),
    "cuda-loads": partial(second_turn, "lfm2", FLOAT, ("torch", "cuda")),
    "cuda-self-test": cuda_self_test,
    "cuda-faults": cuda_faults,
    "scarce-plain": partial(scarce_memory, "qwen3", 16, 1000),
    "scarce-windows": partial(scarce_memory, "gemma3", 32, 150),
    "scarce-state": partial(scarce_memory, "lfm2", 32, 150),
    "equal-ranks": equal_ranks,
    "wrong-copy": wrong_copy,
    "deaths": deaths,
    "other-groups": partial(different_layouts, "gemma3", "--disable-hybrid-kv-cache-manager"),
    "other-block-size": partial(different_layouts, "qwen3", "--block-size 32"),
    "other-drafts": lambda: different_layouts("qwen3", DRAFT % vllm_pair.model(VLLM, MODELS, "qwen3-one-head")),
    "no-prefix-caching": no_prefix_caching,
    "nixl": nixl,
    "no-nixl": no_nixl,
    "images": images,
    "embeddings": partial(pooling, "embeddings", "sentence-transformers/all-MiniLM-L6-v2"),
    "rerank": partial(pooling, "rerank", "cross-encoder/ms-marco-MiniLM-L6-v2"),
}

chosen, failed = sys.argv[4:] or TESTS, 0
for test in chosen:
    began = time.monotonic()
    random.seed(test)
    try:
        print(f"ok {test}: {TESTS[test]() or 'as expected'} ({time.monotonic() - began:.0f} s)", flush=True)
    except (Exception, SystemExit):  # noqa: BLE001 - the other tests still run
        print(f"FAILED {test}\n{traceback.format_exc()}", flush=True)
        failed += 1
print(f"{len(chosen) - failed} passed, {failed} failed, 0 skipped")
sys.exit(failed > 0)
