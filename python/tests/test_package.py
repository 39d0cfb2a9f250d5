"""The installed package, as a user imports it."""

import random
import subprocess
import sys
import unittest

from dynamo_node.learned import Learned
from dynamo_node.policy import Outcome, Request, read_candidate
from dynamo_node.router import Router


def prompt(seed, tokens):
    return random.Random(seed).choices(range(50_000), k=tokens)


def router(policy="kv"):
    made = Router(policy, block_bytes=16_000)
    for name in "ab":
        made.set_worker(name, prefill_rate=10_000, decode_ms=10, total_blocks=1_000)
    return made


class Library(unittest.TestCase):
    def test_matches_follow_what_workers_store_and_remove(self):
        it, tokens = router(), prompt(1, 1_000)
        it.stored("a", tokens)
        it.stored("b", tokens[:200], "dram")
        self.assertEqual(it.match(tokens), {"a": 960, "b": 192})
        it.removed("a", tokens, keep=500)
        it.remove_worker("b")
        self.assertEqual((it.match(tokens), it.match(prompt(2, 1_000))), ({"a": 448}, {}))

    def test_a_cached_prefix_wins_until_its_holder_is_busy_and_is_then_fetched(self):
        it, tokens = router(), prompt(1, 4_000)
        for tier in ("gpu", "dram"):
            it.stored("b", tokens, tier)
        self.assertEqual(it.place(tokens), "b")
        it.set_worker("b", prefill_rate=10_000, prefill_tokens=50_000)
        told = it.explain(tokens)
        winner = told["candidates"][told["winner"]]
        self.assertEqual((winner["node"], winner["sources"][0]["node"]), ("a", "b"))

    def test_placements_count_at_once(self):
        it = router()
        self.assertEqual(sorted(it.place(prompt(seed, 4_000)) for seed in range(4)), list("aabb"))

    def test_mistakes_name_their_remedy(self):
        for error, words, call in [
            (ValueError, "round-robin", lambda: Router("fastest")),
            (KeyError, "set_worker", lambda: router().stored("c", [1])),
            (ValueError, "dram", lambda: router().stored("a", [1], "disk")),
            (ValueError, "one token", lambda: router().place([])),
            (LookupError, "set_worker", lambda: Router().place([1])),
        ]:
            self.assertRaisesRegex(error, words, call)


class Package(unittest.TestCase):
    def test_only_the_client_loads_the_http_library(self):
        program = """
import sys, dynamo_node, dynamo_node.learned
assert not hasattr(dynamo_node, "Other") and "aiohttp" not in sys.modules and "asyncio" not in sys.modules
assert dynamo_node.Cluster and "aiohttp" in sys.modules
"""
        subprocess.run([sys.executable, "-c", program], check=True)

    def test_requests_and_outcomes_are_made_and_hashed_as_in_the_last_release(self):
        request, outcome = Request("id", 0.0, "m", "local", None, "agent", 9, 256, 0), Outcome("id", 1.0, 0, 5)
        self.assertEqual((request.hints, request.tool_latency_ms, outcome.output_tokens), ({}, None, 5))
        self.assertEqual(len({request, request, outcome}), 2)


class Example(unittest.TestCase):
    def setUp(self):
        self.policy = Learned()
        self.candidates = [read_candidate(it) for it in router().explain(prompt(1, 4_000))["candidates"]]

    def turn(self, slow=None, session=None, **hints):
        """The chosen node. It takes the estimated time, or three times as long if it is the slow one."""
        request = Request("id", 0.0, "m", "local", session, "agent", 4_000, 256, 0, **hints)
        chosen = self.policy.choose(request, self.candidates)
        terms, factor = chosen.estimate, 3 if chosen.node == slow else 1
        times = terms.prefill_ms, terms.prefill_ms + terms.decode_ms
        self.policy.observe(Outcome("id", 0.0, 0, terms.output_tokens, *(factor * it for it in times)))
        return chosen.node

    def test_it_leaves_an_engine_that_is_slower_than_its_estimate_and_returns_when_the_other_one_is(self):
        self.assertEqual({self.turn() for _ in range(3_000)}, {"a", "b"})
        for slow, other in ["ab", "ba"]:
            self.assertEqual([self.turn(slow) for _ in range(100)][-50:], [other] * 50)

    def test_a_session_stays_unless_it_is_about_to_end_or_pauses_for_long(self):
        def moves(**hints):
            self.policy = Learned()
            for _ in range(20):
                self.turn()
            return len({self.turn(session="s", **hints) for _ in range(30)}) > 1

        calls = [moves(hints={"remaining_calls": it}) for it in (50, "many", -4, 0)]
        self.assertEqual((calls, moves(tool_latency_ms=3_600_000)), ([False, False, False, True], True))
