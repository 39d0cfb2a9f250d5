"""Mooncake's or NIXL's TCP transport, with the command line of node/transfer/benches/loopback.rs."""

import base64
import ctypes
import os
import sys
import time

import numpy

BYTES = 512 << 20
arm, block, holder = sys.argv[1], int(sys.argv[2]) << 20, sys.argv[3:]
# The libraries log to the standard output.
out = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)
memory = numpy.full(BYTES, 0 if holder else 7, numpy.uint8)
own, starts = memory.ctypes.data, range(0, BYTES, block)


def mooncake():
    from mooncake.engine import TransferEngine

    engine = TransferEngine()
    assert engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0 and engine.register_memory(own, BYTES) == 0

    def read(port, theirs):
        here, there = ([base + at for at in starts] for base in (own, int(theirs)))
        assert engine.batch_transfer_sync_read(f"127.0.0.1:{port}", here, there, [block] * len(starts)) == 0

    return f"{engine.get_rpc_port()} {own}", read


def nixl():
    os.environ["UCX_TLS"] = "tcp"
    # Its Python layer needs torch, and its bindings do not.
    sys.modules["torch"] = type(sys)("torch")
    sys.modules["torch"].Tensor = ctypes.Structure
    from nixl_cu12._api import nixl_agent, nixl_agent_config

    agent = nixl_agent("reader" if holder else "holder", nixl_agent_config(backends=["UCX"]))
    agent.register_memory([(own, BYTES, 0, "")], "DRAM")
    known = []

    def read(metadata, theirs):
        known[:] = known or [agent.add_remote_agent(base64.b64decode(metadata))]
        here, there = (agent.get_xfer_descs([(base + at, block, 0) for at in starts], "DRAM") for base in (own, int(theirs)))
        handle = agent.initialize_xfer("READ", here, there, known[0])
        state = agent.transfer(handle)
        while state == "PROC":
            time.sleep(0.001)
            state = agent.check_xfer_state(handle)
        assert state == "DONE", state
        agent.release_xfer_handle(handle)

    return f"{base64.b64encode(agent.get_agent_metadata()).decode()} {own}", read


address, read = {"mooncake": mooncake, "nixl": nixl}[arm]()
if not holder:
    print(address, file=out)
for _ in sys.stdin:
    memory[::block] = 0
    read(*holder)
    assert (memory[::block] == 7).all()
    print("done", file=out)
