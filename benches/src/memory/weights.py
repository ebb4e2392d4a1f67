"""The Python side of the area `memory`. Each role but ``serve`` prints its seconds.

``make FILE BYTES`` writes random weights. ``velo ID N`` reads one of N stages of them through the node. ``serve FILE``
offers them through Mooncake until its input ends, and prints what ``mooncake ADDRESS new|resident`` needs to read them.
"""

from __future__ import annotations

import json
import os
import sys
import time
from typing import Any, Iterable

import numpy
import torch
import velo
from velo import safetensors

TENSORS = 64
_BATCH = 16


def read_all(tensors: Iterable[torch.Tensor]) -> None:
    """Reads every byte."""
    for tensor in tensors:
        tensor.view(torch.int64).sum()


def make(path: str, size: str) -> float:
    """Writes tensors that no codec can shorten."""
    random = numpy.random.default_rng(1)
    tensors = {f"layers.{at:02}": random.integers(0, 1 << 64, int(size) // TENSORS // 8, "uint64") for at in range(TENSORS)}
    with open(path, "wb") as file:
        safetensors.write(file, tensors)
    return 0.0


def through_velo(id: str, stages: str) -> float:
    """Reads the tensors of the first stage as they arrive."""
    select = None if stages == "1" else lambda name: int(name.rpartition(".")[2]) < TENSORS // int(stages)
    started = time.monotonic()
    read_all(tensor for _, tensor in velo.stream_file(id, select=select))
    return time.monotonic() - started


def start_mooncake() -> Any:
    """Returns an engine on loopback that needs no metadata server."""
    from mooncake.engine import TransferEngine

    os.environ.update(MC_FORCE_TCP="1", MC_TCP_BIND_ADDRESS="127.0.0.1", MC_TCP_ENABLE_CONNECTION_POOL="1")
    engine = TransferEngine()
    assert engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
    return engine


def serve(path: str) -> float:
    """Offers the file from memory."""
    engine, weights = start_mooncake(), numpy.fromfile(path, "uint8")
    size = len(weights) // (8 * TENSORS) * 8 * TENSORS
    assert engine.register_memory(weights.ctypes.data, size) == 0
    print(json.dumps([f"127.0.0.1:{engine.get_rpc_port()}", weights.ctypes.data, size]), flush=True)
    sys.stdin.read()
    os._exit(0)


def through_mooncake(address: str, memory: str) -> float:
    """Reads all tensors into memory that is new, or that was touched before the clock starts."""
    engine, (server, remote, size) = start_mooncake(), json.loads(address)
    # numpy asks for huge pages, which torch does not.
    weights, part = numpy.empty(size, "uint8"), size // TENSORS
    if memory == "resident":
        weights.fill(1)
    started = time.monotonic()
    assert engine.register_memory(weights.ctypes.data, size) == 0
    for first in range(0, size, _BATCH * part):
        offsets = range(first, first + _BATCH * part, part)
        local, far = ([base + offset for offset in offsets] for base in (weights.ctypes.data, remote))
        assert engine.batch_transfer_sync_read(server, local, far, [part] * _BATCH) == 0
    read_all(torch.from_numpy(weights).split(part))
    return time.monotonic() - started


if __name__ == "__main__":
    roles: dict[str, Any] = {"make": make, "velo": through_velo, "serve": serve, "mooncake": through_mooncake}
    print(roles[sys.argv[1]](*sys.argv[2:]), flush=True)
    # Mooncake's threads delay the exit.
    os._exit(0)
