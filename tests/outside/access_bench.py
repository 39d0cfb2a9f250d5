"""How soon a revocation holds, by how much quotas overshoot, and what many keys cost.

usage: access_bench.py DYNAMO_NODE [NODES]
"""

import http.client
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median

import mocks
from servers import ask

CHAT = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1}


def connect(port):
    return closing(http.client.HTTPConnection("127.0.0.1", port))


def status(connection, key, path="/v1/models", body=None):
    headers = {"x-api-key": key, "content-type": "application/json"}
    connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
    response = connection.getresponse()
    response.read()
    return response.status


@contextmanager
def cluster(count, config="", sites=("default",)):
    """Yields the HTTP ports and the process ids."""
    with mocks.cluster(sys.argv[1], count, config, sites=sites) as nodes:
        yield [it.port for it in nodes], [it.pid for it in nodes]


def add_key(port, tenant):
    return ask(port, "/admin/v1/keys", {"tenant": tenant})


def confirmed_ms(port, path, body):
    """Milliseconds until all members have confirmed a change."""
    began = time.perf_counter()
    pending = ask(port, f"/admin/v1/{path}", body)["pending"]
    assert not pending, pending
    return (time.perf_counter() - began) * 1e3


def revocations(count):
    with cluster(count, mocks.RARE_HEARTBEATS, mocks.SITES) as (ports, _):
        keys, removals = [], []
        for port in ports[:3]:
            key = add_key(port, "a")
            keys.append(confirmed_ms(port, "keys/revoke", {"id": key["id"]}))
            for other in ports:
                with connect(other) as connection:
                    assert status(connection, key["key"]) == 401
        for port in ports[:3]:
            removed = ask(ports.pop(), "/admin/v1/status")["self"]
            removals.append(confirmed_ms(port, "nodes/remove", {"id": removed}))
    for name, times in [("a key is revoked", keys), ("a member is removed", removals)]:
        print(f"{name} on {count} nodes: {median(times):.0f} ms, at most {max(times):.0f}")


def overshoot(ports, tenant, pause):
    """Clients at each node ask until they are refused."""
    quota, key = 600, add_key(ports[0], tenant)["key"]
    ask(ports[0], "/admin/v1/tenants", {"name": tenant, "requests_per_minute": quota})

    def client(port):
        served = 0
        with connect(port) as connection:
            while status(connection, key, "/v1/chat/completions", CHAT) == 200:
                served += 1
                time.sleep(pause)
        return served

    began = time.perf_counter()
    with ThreadPoolExecutor(2 * len(ports)) as pool:
        served = sum(pool.map(client, 2 * ports))
    rate = served / (time.perf_counter() - began)
    print(f"a quota of {quota} on {len(ports)} nodes at {rate:.0f} requests/s: {served - quota:+} ({served / quota - 1:+.1%})")


def cpu_us(pid):
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e3


def check_us(port, pid, keys):
    """The node's CPU time for a request that does little but check its key."""
    with connect(port) as connection:
        rounds = []
        for _ in range(5):
            before = cpu_us(pid)
            assert all(status(connection, keys[n * 37 % len(keys)]) == 200 for n in range(2000))
            rounds.append((cpu_us(pid) - before) / 2000)
    return median(rounds)


def many_keys():
    with cluster(1) as ([port], [pid]), ThreadPoolExecutor(16) as pool:
        keys, base = [], None
        for count in [10, 100_000]:
            began = time.perf_counter()
            keys += pool.map(lambda n: add_key(port, f"t{n % 1000}")["key"], range(len(keys), count))
            took, us = time.perf_counter() - began, check_us(port, pid, keys)
            base = base or us
            print(f"{count} keys, made in {took:.0f} s: {us:.0f} µs of CPU for GET /v1/models ({us / base:.2f}x)")


with cluster(5) as (five, _):
    overshoot(five, "steady", 0.2)
    overshoot(five, "eager", 0)
many_keys()
revocations(int((sys.argv[2:] or [64])[0]))
