"""The installed package, as a user imports it."""

import random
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


class Example(unittest.TestCase):
    def test_new_sessions_keep_off_a_pool_that_paused_sessions_fill_until_these_are_overdue(self):
        policy = Learned()
        candidates = [read_candidate(it) for it in router().explain(prompt(1, 4_000))["candidates"]]

        def turn(session, time_s):
            request = Request(f"{session} {time_s}", time_s, "m", "local", session, "agent", 4_000, 256, 0)
            chosen = policy.choose(request, candidates)
            policy.observe(Outcome(request.id, time_s, 3_900, 256))
            return chosen.node

        self.assertEqual([turn("first", time_s) for time_s in range(40)], ["a"] * 40)
        self.assertEqual([turn("second", 40), turn("third", 50)], ["b", "a"])
