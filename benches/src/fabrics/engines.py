"""Reads a region of another process's memory with Mooncake's transfer engine or with NIXL.

Usage: engines.py mooncake|nixl-tcp|nixl-shm PIECES WINDOW BYTES

The region has PIECES pieces of 1 MiB. It is read until BYTES have arrived, WINDOW pieces per call.
The last line of the output has the seconds.
"""

import ctypes
import mmap
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

PIECE = 1 << 20
Read = Callable[[range], None]


class Region:
    """Memory in large pages where the host has them, like the buffers of velod."""

    def __init__(self, pieces: int, filled: bool) -> None:
        self.size = pieces * PIECE
        self.memory = mmap.mmap(-1, self.size, flags=mmap.MAP_PRIVATE)
        self.memory.madvise(mmap.MADV_HUGEPAGE)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        for piece in range(pieces):
            self.memory.write(content(piece) if filled else bytes(PIECE))


def content(piece: int) -> bytes:
    return (piece + 1).to_bytes(4, "little") * (PIECE // 4)


class Mooncake:
    def __init__(self, _name: str, region: Region) -> None:
        os.environ.update(MC_FORCE_TCP="1", MC_TCP_BIND_ADDRESS="127.0.0.1", MC_TCP_ENABLE_CONNECTION_POOL="1")
        # Its default is 64 KiB. Whole pieces are faster.
        os.environ.setdefault("MC_TCP_SLICE_SIZE", str(PIECE))
        from mooncake.engine import TransferEngine

        self.engine, self.region = TransferEngine(), region
        if self.engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") or self.engine.register_memory(
            region.address, region.size
        ):
            sys.exit("Mooncake does not start")

    def describe(self) -> Any:
        return f"127.0.0.1:{self.engine.get_rpc_port()}", self.region.address

    def reader(self, described: Any) -> Read:
        peer, remote = described

        def read(pieces: range) -> None:
            here = [self.region.address + piece * PIECE for piece in pieces]
            there = [remote + piece * PIECE for piece in pieces]
            if self.engine.batch_transfer_sync_read(peer, here, there, [PIECE] * len(pieces)):
                sys.exit("a read of Mooncake failed")

        return read


class Nixl:
    def __init__(self, name: str, region: Region) -> None:
        from nixl_cu12 import nixl_agent, nixl_agent_config

        self.agent, self.region = nixl_agent(name, nixl_agent_config(backends=["UCX"])), region
        self.registered = self.agent.register_memory([(region.address, region.size, 0, "")], "DRAM")

    def describe(self) -> Any:
        return self.agent.get_agent_metadata(), self.region.address

    def reader(self, described: Any) -> Read:
        metadata, remote = described
        peer = self.agent.add_remote_agent(metadata)

        def read(pieces: range) -> None:
            here, there = (
                self.agent.get_xfer_descs([(base + piece * PIECE, PIECE, 0) for piece in pieces], "DRAM")
                for base in (self.region.address, remote)
            )
            transfer = self.agent.initialize_xfer("READ", here, there, peer)
            state = self.agent.transfer(transfer)
            while state == "PROC":
                state = self.agent.check_xfer_state(transfer)
            if state != "DONE":
                sys.exit("a read of NIXL failed")
            transfer.release()

        return read


def start(engine: str, name: str, region: Region) -> Mooncake | Nixl:
    if engine == "mooncake":
        return Mooncake(name, region)
    # NIXL needs a transport that notices failed peers, also beside shared memory.
    os.environ.update(UCX_TLS="tcp" if engine == "nixl-tcp" else "cma,sm,tcp", UCX_NET_DEVICES="lo")
    return Nixl(name, region)


def serve(engine: str, pieces: int, reader: Connection) -> None:
    server = start(engine, "server", Region(pieces, filled=True))
    reader.send(server.describe())
    reader.recv()


def main() -> None:
    engine = sys.argv[1]
    pieces, window, total = map(int, sys.argv[2:])
    processes = multiprocessing.get_context("spawn")
    own, other = processes.Pipe()
    server = processes.Process(target=serve, args=(engine, pieces, other), daemon=True)
    server.start()
    other.close()
    region = Region(pieces, filled=False)
    read = start(engine, "reader", region).reader(own.recv())
    # Connections are made before the clock starts.
    read(range(window))
    began = time.perf_counter()
    for first in range(0, total // PIECE, window):
        read(range(first % pieces, first % pieces + window))
    seconds = time.perf_counter() - began
    if any(region.memory[piece * PIECE : (piece + 1) * PIECE] != content(piece) for piece in range(pieces)):
        sys.exit("other bytes have arrived")
    print(seconds, flush=True)
    server.kill()
    # Both libraries wait for their peer when they end.
    os._exit(0)


if __name__ == "__main__":
    main()
