"""The Python side of the area `engine`.

``make FOLDER SHARDS`` writes a model. ``WAY FOLDER WHAT SETTING`` loads it into tensors that exist already, as an engine
does. It prints a line when it is ready, starts after a line of input, and prints the seconds until the first and the last
tensor, and the bytes of the tensors. After another line it compares them with those of FOLDER.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Callable, Dict, Iterator, Tuple

import torch
import velo
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from velo import engines

Tensors = Iterator[Tuple[str, torch.Tensor]]

# The rows of the tensors of one shard of 128 MiB. A row has 4 KiB.
_ROWS = (1, 1, 510, 512, 1024, 4096, 4096, 4096, 18_432)
_RANKS = 8


def make(folder: Path, shards: int) -> None:
    """Writes random bf16 tensors, and their index."""
    files = {}
    for shard in range(shards):
        name = f"model-{shard:02}.safetensors"
        random = (torch.empty(rows, 512, dtype=torch.int64).random_().view(torch.bfloat16) for rows in _ROWS)
        tensors = {f"layers.{shard:02}.{at}": tensor for at, tensor in enumerate(random)}
        save_file(tensors, folder / name)
        files.update(dict.fromkeys(tensors, name))
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))


def through_runai(folder: Path, url: str, concurrency: str) -> Callable[[], Tensors]:
    """Loads the streamer's libraries before the clock starts, as nodes start before it."""
    os.environ.update(RUNAI_STREAMER_CONCURRENCY=concurrency, RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING="0")
    os.environ.update(RUNAI_STREAMER_S3_ENDPOINT=os.environ["AWS_ENDPOINT_URL"], RUNAI_STREAMER_S3_REQUEST_TIMEOUT_MS="60000")
    from runai_model_streamer import SafetensorsStreamer

    urls = [url + path.name for path in sorted(folder.glob("*.safetensors"))]
    with SafetensorsStreamer() as streamer:
        streamer.stream_file(urls[0])
        list(streamer.get_tensors())

    def tensors() -> Tensors:
        with SafetensorsStreamer() as streamer:
            streamer.stream_files(urls)
            yield from streamer.get_tensors()

    return tensors


def through_s5cmd(url: str, options: str) -> Callable[[], Tensors]:
    """Copies the files to a tmpfs, and maps them."""

    def tensors() -> Tensors:
        command = ["s5cmd", "--log=error", "--endpoint-url", os.environ["AWS_ENDPOINT_URL"], "cp", *options.split()]
        subprocess.run([*command, url + "*", copy.name + "/"], check=True)
        for path in sorted(Path(copy.name).glob("*.safetensors")):
            with safe_open(path, "pt") as file:  # type: ignore[no-untyped-call, unused-ignore]
                yield from ((name, file.get_tensor(name)) for name in list(file.keys()))

    # It is removed after the clock has stopped.
    copy = tempfile.TemporaryDirectory(dir="/dev/shm")
    return tensors


def rows_of_a_rank(stored: Dict[str, torch.Tensor]) -> Dict[str, Any]:
    """Returns the DTensors of the first of eight ranks, for the largest tensors."""
    from torch.distributed import init_device_mesh, init_process_group
    from torch.distributed.tensor import Shard, zeros
    from torch.testing._internal.distributed.fake_pg import FakeStore

    init_process_group("fake", rank=0, world_size=_RANKS, store=FakeStore())
    mesh = init_device_mesh("cpu", (_RANKS,))
    large = {name: tensor for name, tensor in stored.items() if len(tensor) == max(_ROWS)}
    return {name: zeros(like.shape, dtype=like.dtype, device_mesh=mesh, placements=[Shard(0)]) for name, like in large.items()}


def load(way: str, folder: Path, what: str, setting: str) -> None:
    """Times one load. The ways `layers` and `rows` need an eighth of the model."""
    stored = {name: tensor for path in sorted(folder.glob("*.safetensors")) for name, tensor in load_file(path).items()}
    names = sorted(stored)[: len(stored) // _RANKS if way == "layers" else None]
    targets = rows_of_a_rank(stored) if way == "rows" else {name: torch.ones_like(stored[name]) for name in names}

    def through_velo() -> Tensors:
        if way == "velo":
            yield from engines.Checkpoint(what).stream(logging.getLogger())
        else:
            velo.load_into(what, targets)

    tensors: Callable[[], Tensors] = through_velo
    if way in ("runai", "s5cmd"):
        tensors = through_runai(folder, what, setting) if way == "runai" else through_s5cmd(what, setting)
    print(flush=True)
    input()
    started, first = time.monotonic(), 0.0
    for name, tensor in tensors():
        targets[name].copy_(tensor)
        first = first or time.monotonic() - started
    seconds = time.monotonic() - started
    local = {name: target.to_local() if way == "rows" else target for name, target in targets.items()}
    print(first, seconds, sum(tensor.nbytes for tensor in local.values()), flush=True)
    input()
    for name, tensor in local.items():
        if not tensor.view(torch.int64).equal(stored[name][: len(tensor)].view(torch.int64)):
            sys.exit(f"{name} is wrong")


if __name__ == "__main__":
    if sys.argv[1] == "make":
        make(Path(sys.argv[2]), int(sys.argv[3]))
    else:
        load(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:5])
