"""The client and the policies against running nodes with mock engines."""

import asyncio
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import traceback
import unittest
from pathlib import Path

import aiohttp
from aiohttp import test_utils, web
from dynamo_node import Cluster, ClusterError

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "tests/outside"))
from common import free_port

BINARY = Path(os.environ.get("CARGO_TARGET_DIR", Path.home() / ".cache/dynamo-node/target"), "debug/dynamo-node")
PATIENCE_S = 120
# Answers go on until their limit, so that one with the limit ENDLESS outlasts a test.
CONFIG = "[engine]\nkind = 'mock'\n[engine.mock]\nanswer_tokens = 0\n[nvme]\nmib = 0\n"
ENDLESS = 200_000
RECORDER = """
import dataclasses, json
class Recorder:
    def choose(self, request, candidates):
        self.request = request
    def observe(self, outcome):
        with open("seen", "a") as file:
            print(json.dumps([dataclasses.asdict(it) for it in (self.request, outcome)]), file=file)
"""


def prompt(seed, tokens=1_000):
    return random.Random(seed).choices(range(256), k=tokens)


class Node:
    def __init__(self, test, *flags, peer=None, config=""):
        folder = tempfile.TemporaryDirectory()
        test.addCleanup(folder.cleanup)
        self.folder, self.address = Path(folder.name), f"127.0.0.1:{free_port()}"
        (self.folder / "node.toml").write_text(CONFIG + config)
        (self.folder / "recorder.py").write_text(RECORDER)
        verb = ["join", peer.address, "--token-file", peer.folder / "data/join-token"] if peer else ["start"]
        places = ["--config", "node.toml", "--data-dir", "data", "--http", "127.0.0.1:0", "--listen", self.address]
        with open(self.folder / "log", "w") as log:
            command = [BINARY, *verb, *places, *flags]
            self.process = subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE, stderr=log, text=True)
        test.addCleanup(self.kill)
        ready = re.match(r"ready (\S+) node=(\w+)", self.process.stdout.readline())
        test.assertTrue(ready, (self.folder / "log").read_text())
        self.url, self.id = ready.groups()

    def kill(self):
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()

    def key(self, *flags):
        return subprocess.check_output([BINARY, "keys", "add", "--node", self.url, *flags], stderr=subprocess.DEVNULL, text=True)


async def eventually(condition):
    async def poll():
        while not (value := await condition()):
            await asyncio.sleep(0.05)
        return value

    return await asyncio.wait_for(poll(), PATIENCE_S)


async def whole(cluster, tokens, **fields):
    async with cluster.generate(tokens, **fields) as answer:
        return [chunk async for chunk in answer]


async def running(cluster):
    return {it.node: it.load.running for it in await cluster.potential_loads([1])}


class Case(unittest.IsolatedAsyncioTestCase):
    def client(self, url, **settings):
        cluster = Cluster(url, **settings)
        self.addAsyncCleanup(cluster.close)
        return cluster

    async def pair(self):
        entry = Node(self)
        other, cluster = Node(self, peer=entry), self.client(entry.url)

        async def has_both():
            return len(await running(cluster)) == 2

        await eventually(has_both)
        return cluster, entry, other

    async def server(self, handler):
        app = web.Application()
        app.router.add_post("/{path:.*}", handler)
        server = test_utils.TestServer(app)
        await server.start_server()
        self.addAsyncCleanup(server.close)
        return str(server.make_url(""))

    async def failure(self, words, call):
        with self.assertRaisesRegex(ClusterError, words) as caught:
            await asyncio.wait_for(call, PATIENCE_S)
        return caught.exception


class Routing(Case):
    async def test_an_answer_comes_from_the_chosen_worker_which_then_is_the_best_for_its_prompt(self):
        cluster, *nodes = await self.pair()

        async def is_idle():
            return not any(it.load.prefill_tokens for it in await cluster.potential_loads([1]))

        for seed, node in enumerate(nodes):
            # An engine whose last report shows a prefill could have this prompt computed by the other.
            await eventually(is_idle)
            tokens = prompt(seed, 8_000)
            loads = {it.node: it for it in await cluster.potential_loads(tokens)}
            self.assertEqual([it.estimate.computed_tokens for it in loads.values()], [8_000] * 2)
            *pieces, last = await whole(cluster, tokens, worker=loads[node.id], max_tokens=5, temperature=0)
            summary = last.summary
            self.assertEqual((summary.node, summary.prompt_tokens, summary.cached_tokens), (node.id, 8_000, 0))
            self.assertEqual("".join(it.text for it in pieces), bytes(summary.token_ids).decode())
            self.assertEqual((len(summary.token_ids), pieces[-1].finish_reason), (5, "length"))

            async def is_best(node=node, tokens=tokens):
                best = await cluster.best_worker(tokens)
                return best.node == node.id and best.estimate.local_tokens > 7_900

            await eventually(is_best)
        # The policy would choose the node that has the prompt.
        self.assertEqual((await whole(cluster, tokens, worker=nodes[0].id))[-1].summary.node, nodes[0].id)
        self.assertGreater((await whole(cluster, tokens))[-1].summary.cached_tokens, 7_900)
        self.assertEqual(len(await cluster.potential_loads(tokens, nvext={"target": nodes[0].id})), 1)

    async def test_the_manuals_router_chooses_the_worker_with_the_least_to_compute(self):
        cluster, entry, other = await self.pair()
        manual = (ROOT / "docs/routing.md").read_text()
        example = re.search(r"```python\n(import asyncio\n.*?)```", manual, re.DOTALL)[1]
        example = example.replace("http://127.0.0.1:8000", entry.url)

        async def chosen():
            printed = await asyncio.to_thread(subprocess.check_output, [sys.executable, "-c", example], text=True)
            return printed.split()[-1]

        # Each node in turn has long prompts to prefill.
        for seed, (busy, idle) in enumerate([(entry, other), (other, entry)]):
            burden = asyncio.gather(*(whole(cluster, prompt(f"{seed} {n}", 250_000), worker=busy.id) for n in range(3)))

            async def is_busy(busy=busy):
                return [it.node for it in await cluster.potential_loads([1]) if it.load.prefill_tokens > 0] == [busy.id]

            await eventually(is_busy)
            self.assertEqual(await chosen(), idle.id)
            burden.cancel()
            await asyncio.gather(burden, return_exceptions=True)

    async def test_leaving_a_stream_cancels_its_answer(self):
        cluster = self.client(Node(self).url)

        async def has_running(count):
            return list((await running(cluster)).values()) == [count]

        async with cluster.generate("Once", max_tokens=ENDLESS) as answer:
            await anext(answer)
            await eventually(lambda: has_running(1))
        await eventually(lambda: has_running(0))
        # More streams than aiohttp allows by default, each of whose tasks is cancelled.
        tasks = [asyncio.create_task(whole(cluster, "Once", max_tokens=ENDLESS)) for _ in range(110)]
        await eventually(lambda: has_running(110))
        for task in tasks:
            task.cancel()
        await eventually(lambda: has_running(0))

    async def test_the_callers_fields_are_kept_and_a_long_last_event_is_read(self):
        cluster = self.client(Node(self, config="[engine.mock.timing]\nspeedup_ratio = 1000.0\n").url + "/v1/")
        tokens, nvext = prompt(1, 200_000), {"extra_fields": ["prompt_token_ids"]}
        summary = (await whole(cluster, tuple(tokens), nvext=nvext))[-1].summary
        self.assertTrue(summary.nvext["prompt_token_ids"] == tokens)
        self.assertEqual(nvext, {"extra_fields": ["prompt_token_ids"]})


class Failures(Case):
    async def test_refusals_give_the_nodes_reason(self):
        cluster = self.client(Node(self).url)
        await self.failure("400: prompt: must not be empty", cluster.best_worker([]))
        await self.failure("builtin", cluster.potential_loads("Hi", model="other"))
        labels = {"routing_constraints": {"required_taints": ["h100"]}}
        await self.failure("lacks a required label", cluster.potential_loads("Hi", nvext=labels))
        await self.failure("64 hexadecimal digits", whole(cluster, "Hi", worker="first"))
        error = await self.failure("nvext.target", whole(cluster, "Hi", worker="a" * 64))
        self.assertEqual((error.status, error.retry_after_s), (503, 1))

    async def test_a_node_that_stalls_or_dies_is_an_error_and_no_short_answer(self):
        node = Node(self)
        cluster = self.client(node.url)
        async with cluster.generate("Once", max_tokens=ENDLESS) as answer:
            await anext(answer)
            node.process.send_signal(signal.SIGSTOP)
            await self.failure("no answer from .*Timeout", self.client(node.url, timeout_s=0.1).best_worker("Hi"))
            node.kill()
            with self.assertRaisesRegex(ClusterError, "broke off"):
                async for _ in answer:
                    pass
        await self.failure("check that a node runs", cluster.best_worker("Hi"))

    async def test_a_worker_that_dies_in_an_answer_is_an_error(self):
        cluster, _, other = await self.pair()
        async with cluster.generate("Once", worker=other.id, max_tokens=ENDLESS) as answer:
            await anext(answer)
            other.kill()
            with self.assertRaisesRegex(ClusterError, "the answer failed: ."):
                async for _ in answer:
                    pass

    async def test_another_server_is_not_taken_for_a_node_nor_followed_to_one(self):
        node = Node(self)

        async def page(_):
            return web.Response(text="<html>")

        async def redirect(request):
            raise web.HTTPTemporaryRedirect(node.url + request.path)

        cluster = self.client(await self.server(page))
        await self.failure("sent no explanation", cluster.best_worker("Hi"))
        await self.failure("no end mark", whole(cluster, "Hi"))
        await self.failure("307", whole(self.client(await self.server(redirect)), "Hi"))

    async def test_keys_open_their_routes_and_show_in_no_message(self):
        admin_url = f"http://127.0.0.1:{free_port()}"
        node = Node(self, "--admin", admin_url.removeprefix("http://"))
        await self.failure("admin_url", self.client(node.url).best_worker("Hi"))
        node.url, url = admin_url, node.url
        keys = {"api_key": node.key("--tenant", "team"), "admin_key": (node.folder / "data/admin-key").read_text()}

        async def proxy(request):
            """A loopback caller needs the admin key only behind a proxy."""
            headers = {**request.headers, "x-forwarded-for": "127.0.0.1"}
            async with aiohttp.request("POST", admin_url + request.path, data=await request.read(), headers=headers) as it:
                return web.Response(status=it.status, body=await it.read())

        proxy_url = await self.server(proxy)
        cluster = self.client(url, admin_url=proxy_url, **keys)
        best = await cluster.best_worker("Hi")
        self.assertEqual((await whole(cluster, "Hi", worker=best))[-1].summary.node, node.id)

        # It sees the cache of its key's tenant.
        tokens = prompt(1, 8_000)
        await whole(cluster, tokens)

        async def is_cached():
            return (await cluster.best_worker(tokens)).estimate.local_tokens > 7_900

        await eventually(is_cached)

        swapped = self.client(url, admin_url=proxy_url, api_key=keys["admin_key"], admin_key=keys["api_key"])
        errors = [await self.failure("api_key", whole(swapped, "Hi")), await self.failure("admin_key", swapped.best_worker("Hi"))]
        node.kill()
        errors.append(await self.failure("no answer", whole(cluster, "Hi")))
        key = keys["api_key"].strip()
        for url, settings in [(f"http://me:{key}@127.0.0.1", {}), ("127.0.0.1:8000", {}), (node.url, {"api_key": f"{key}\nx"})]:
            with self.assertRaisesRegex(ValueError, "must") as caught:
                Cluster(url, **settings)
            errors.append(caught.exception)
        shown = repr([cluster, errors, [traceback.format_exception(it) for it in errors]])
        for key in keys.values():
            self.assertNotIn(key.strip(), shown)


class Policies(Case):
    async def test_a_policy_is_told_the_clients_hints_and_the_answers_times(self):
        node = Node(self, "--policy", "python:recorder.Recorder", config="[placement]\npython_timeout_ms = 10000\n")
        cluster, seen = self.client(node.url), node.folder / "seen"
        hints = {"remaining_calls": 7, "name": "é"}
        for count, nvext, told in [(1, {"router": {"hints": hints}, "tool_latency_ms": 250}, (hints, 250)), (2, {}, ({}, None))]:
            await whole(cluster, prompt(count), max_tokens=20, nvext=nvext)

            async def lines(count=count):
                return seen.exists() and seen.read_text().split("\n")[count - 1 : -1]

            request, outcome = json.loads((await eventually(lines))[0])
            self.assertEqual((request["hints"], request["tool_latency_ms"]), told)
            self.assertTrue(0 < outcome["ttft_ms"] < outcome["latency_ms"], outcome)

    def test_the_example_finishes_more_turns_than_kv_on_slow_disks(self):
        # The time is simulated, so the figures do not depend on the machine's speed.
        policies = ["--policy", "kv,python:dynamo_node.learned.Learned", "--seeds", "2", "--json"]
        command = [BINARY, "bench", "replay", "--scenario", Path(__file__).with_name("slow-disk.toml"), *policies]
        with tempfile.TemporaryDirectory() as folder:
            kv, learned = json.loads(subprocess.check_output(command, cwd=folder, stderr=subprocess.DEVNULL))["arms"]
        self.assertEqual((learned["failed"], learned["policy_fallbacks"]), (0, 0))
        self.assertGreater(learned["turns"], kv["turns"])
