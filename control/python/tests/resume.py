"""One rank of an FSDP2 trainer: ``resume.py save|load|measure FOLDER RANK RANKS``."""

import statistics
import sys
import time
from typing import Any, Dict, List

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import distributed
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils._pytree import tree_map

import velo
from velo.checkpoint import Reader, Writer

NAME = "runs/a"


def trained_state(width: int, steps: int) -> Dict[str, Any]:
    model = torch.nn.Sequential(torch.nn.Linear(width, width + 1), torch.nn.Linear(width + 1, 3))
    fully_shard(model, mesh=init_device_mesh("cpu", (distributed.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=steps / 100)
    for _ in range(steps):
        model(torch.rand(2, width)).square().sum().backward()
        optimizer.step()
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)), step=steps)


def gathered(state: Any) -> Any:
    """Returns the state with plain values."""
    whole = tree_map(lambda value: value.full_tensor() if hasattr(value, "full_tensor") else value, state)
    return tree_map(lambda value: value.numpy().tobytes() if torch.is_tensor(value) else value, whole)


def save(folder: str) -> None:
    state = trained_state(2048, 2)
    unsupported = {
        **state,
        f"of{distributed.get_rank()}": torch.ones(1, dtype=[torch.int8, torch.complex128][distributed.get_rank()]),
    }
    with pytest.raises(dcp.CheckpointException, match="rank 1 cannot be saved"):
        dcp.save(unsupported, storage_writer=Writer(NAME))
    assert not Reader(NAME).exists()
    dcp.save({"step": 1}, storage_writer=Writer(NAME))
    torch.save(gathered(state), f"{folder}/expected{distributed.get_rank()}")
    saving = dcp.async_save(state, storage_writer=Writer(NAME, copies=2), process_group=distributed.new_group())
    for tensor in state["model"].values():
        tensor.zero_().full_tensor()
    saving.result()


def load(folder: str) -> None:
    state = trained_state(2048, 1)
    dcp.load(state, storage_reader=Reader(NAME))
    assert gathered(state) == torch.load(f"{folder}/expected0", weights_only=False)
    dcp.load(first := {"step": 0}, storage_reader=Reader(f"{NAME}@1"))
    assert first == {"step": 1}


def measure(folder: str) -> None:
    state = trained_state(6000, 1)
    seconds: Dict[str, List[float]] = {}
    for run in range(5):
        for label, call, storage in (
            ("save to files", dcp.save, {"storage_writer": dcp.FileSystemWriter(f"{folder}/{run}")}),
            ("load from files", dcp.load, {"storage_reader": dcp.FileSystemReader(f"{folder}/{run}")}),
            ("save", dcp.save, {"storage_writer": Writer(NAME)}),
            ("load", dcp.load, {"storage_reader": Reader(NAME)}),
            ("save with two copies", dcp.save, {"storage_writer": Writer(NAME, copies=2)}),
        ):
            state["model"]["0.bias"] += 1
            distributed.barrier()
            started = time.monotonic()
            call(state, **storage)
            seconds.setdefault(label, []).append(time.monotonic() - started)
    if distributed.get_rank() == 0:
        size = sum(entry["size_bytes"] for entry in velo.Node().ask("GET", f"/v1/trees/{NAME.replace('/', '%2F')}")["entries"])
        print(
            f"\n{size / 1e6:.0f} MB:", ", ".join(f"{label} {statistics.median(times):.2f} s" for label, times in seconds.items())
        )


if __name__ == "__main__":
    action, folder, rank, ranks = sys.argv[1:]
    distributed.init_process_group("gloo", init_method=f"file://{folder}/{action}", rank=int(rank), world_size=int(ranks))
    {"save": save, "load": load, "measure": measure}[action](folder)
    distributed.destroy_process_group()
