"""Saves and loads sharded checkpoints with torch.distributed.checkpoint. Each rank uses its own node."""

import os
import sys

import fsspec
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

ROOT = "s3://velo/checkpoints/run:1"
RANKS, STEPS, KEPT = 3, 20, 2


def shard(step: int, rank: int) -> torch.Tensor:
    return torch.rand(1 << 18, generator=torch.Generator().manual_seed(step * RANKS + rank))


def connect(endpoint: str) -> None:
    os.environ.update(
        AWS_ENDPOINT_URL=endpoint, AWS_ACCESS_KEY_ID="writer", AWS_SECRET_ACCESS_KEY="another secret"
    )


def save(rank: int, rendezvous: str, endpoints: list[str]) -> None:
    connect(endpoints[rank])
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=rank, world_size=RANKS)
    for step in range(STEPS):
        dcp.save({f"shard{rank}": shard(step, rank)}, checkpoint_id=f"{ROOT}/step{step}")
        if step >= KEPT and step % RANKS == rank:
            fsspec.filesystem("s3").rm(f"{ROOT}/step{step - KEPT}", recursive=True)
    dist.barrier()
    dist.destroy_process_group()


def load(root: str) -> None:
    steps = range(STEPS - KEPT, STEPS)
    filesystem, path = fsspec.url_to_fs(root)
    folders = sorted(os.path.basename(folder) for folder in filesystem.ls(path))
    assert folders == [f"step{step}" for step in steps], folders
    for step in steps:
        state = {f"shard{rank}": torch.zeros(1 << 18) for rank in range(RANKS)}
        dcp.load(state, checkpoint_id=f"{root}/step{step}", no_dist=True)
        assert all(torch.equal(state[f"shard{rank}"], shard(step, rank)) for rank in range(RANKS)), step


if __name__ == "__main__":
    action, local_path, *urls = sys.argv[1:]
    if action == "save":
        torch.multiprocessing.spawn(save, args=(local_path, urls), nprocs=RANKS)
    else:
        connect(urls[0])
        load(ROOT)
        load(local_path)
