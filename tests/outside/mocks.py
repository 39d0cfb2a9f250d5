"""Clusters of nodes with the mock engine."""

import os
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from servers import ask, free_port, running

# So many nodes on one machine would use its cores for heartbeats, and in one site for their connections.
RARE_HEARTBEATS = "[gossip]\nheartbeat_ms = 10000\nsuspect_ms = 40000\ndead_ms = 80000\n"
SITES = ("paris", "lisbon", "shop", "lab")


@dataclass
class Node:
    port: int
    pid: int
    folder: Path

    def serving(self):
        """How many members it sees alive, with an engine."""
        return sum(it["state"] == "alive" and it["engines"] != [] for it in ask(self.port, "/admin/v1/status")["nodes"])

    def cpu_s(self):
        # The clock that clock_getcpuclockid returns on Linux.
        return time.clock_gettime(~self.pid << 3 | 2)


def until(what, probe, within_s=120):
    end = time.monotonic() + within_s
    while True:
        with suppress(OSError):
            if found := probe():
                return found
        assert time.monotonic() < end, f"never: {what}"
        time.sleep(0.1)


@contextmanager
def cluster(binary, count, config="", dram_mib=1, sites=("default",)):
    """`config` may begin with keys of `[engine]`. The nodes are spread evenly over the sites."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        Path(folder, "node.toml").write_text(f'[dram]\nmib = {dram_mib}\n[nvme]\nmib = 0\n[engine]\nkind = "mock"\n{config}')
        nodes, join = [], ["start"]
        for n in range(count):
            port, listen = free_port(), free_port()
            flags = f"--config node.toml --data-dir {n} --http {port} --listen {listen} --site {sites[n * len(sites) // count]}"
            command = [os.path.abspath(binary), *join, *flags.split()]
            wait = stack.enter_context(running(command, Path(folder, f"{n}.log"), port, cwd=folder))
            wait()
            until("there is a token", Path(folder, "0/join-token").exists)
            nodes.append(Node(port, wait.pid, Path(folder, str(n))))
            join = join if n else ["join", str(listen), "--token-file", "0/join-token"]
        for node in nodes:
            until("all are alive", lambda node=node: node.serving() == count, 300)
        yield nodes
