"""The Python side of the area `engine`.

``make FOLDER SHARDS`` writes a model. ``WAY FOLDER WHAT SETTING HOST SHARED`` loads it into tensors that exist already, as
an engine does. HOST counts from 0, and SHARED is a folder of all hosts.

A loader prints a line when it is ready, starts after a line of input, and prints the seconds until the first and the
last tensor, and the bytes of the tensors. After another line it compares them with those of FOLDER.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
import time
import warnings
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
_FIRST_TORRENT_PORT = 6881
_POLL_S = 0.01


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


def through_files(fetch: Callable[[Path], object]) -> Callable[[], Tensors]:
    """Has the files copied to a tmpfs, and maps them."""

    def tensors() -> Tensors:
        folder = Path(copy.name, "model")
        fetch(folder)
        for path in sorted(folder.glob("*.safetensors")):
            with safe_open(path, "pt") as file:  # type: ignore[no-untyped-call, unused-ignore]
                yield from ((name, file.get_tensor(name)) for name in list(file.keys()))

    # It is removed after the clock has stopped.
    copy = tempfile.TemporaryDirectory(dir="/dev/shm")
    return tensors


def s5cmd(url: str, options: str, folder: Path) -> None:
    """Copies a prefix into a folder."""
    command = ["s5cmd", "--log=error", "--endpoint-url", os.environ["AWS_ENDPOINT_URL"], "cp", *options.split()]
    subprocess.run([*command, url + "*", f"{folder}/"], check=True)


def through_hub(url: str) -> Callable[[], Tensors]:
    """Downloads with the hub's client."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.utils import disable_progress_bars

    disable_progress_bars()
    return through_files(lambda folder: snapshot_download(url.removeprefix("hf://"), local_dir=folder))


def through_torrent(url: str, options: str, host: int, shared: Path) -> Callable[[], Tensors]:
    """The first host downloads with s5cmd and writes a torrent. Each other host connects to all hosts before it."""
    import libtorrent

    # These calls work in all versions of libtorrent 2, and their successors only in the newest.
    warnings.simplefilter("ignore", DeprecationWarning)

    unused = {f"enable_{name}": False for name in ("dht", "lsd", "upnp", "natpmp", "outgoing_utp", "incoming_utp")}
    address = f"127.0.0.1:{_FIRST_TORRENT_PORT + host}"
    session = libtorrent.session({**unused, "listen_interfaces": address, "allow_multiple_connections_per_ip": True})
    described = shared / "torrent"

    def wait_until(condition: Callable[[], bool]) -> None:
        while not condition():
            time.sleep(_POLL_S)

    def join(description: Path, folder: Path, flags: int) -> Any:
        torrent = session.add_torrent(
            {"ti": libtorrent.torrent_info(str(description)), "save_path": str(folder.parent), "flags": flags}
        )
        wait_until(lambda: torrent.status().state in (libtorrent.torrent_status.downloading, libtorrent.torrent_status.seeding))
        return torrent

    def seed(folder: Path) -> None:
        s5cmd(url, options, folder)
        storage = libtorrent.file_storage()
        libtorrent.add_files(storage, str(folder))
        torrent = libtorrent.create_torrent(storage, 1 << 20, libtorrent.create_torrent.v1_only)
        libtorrent.set_piece_hashes(torrent, str(folder.parent))
        draft = shared / "draft"
        draft.write_bytes(libtorrent.bencode(torrent.generate()))
        join(draft, folder, libtorrent.torrent_flags.seed_mode)
        draft.rename(described)

    def download(folder: Path) -> None:
        wait_until(described.exists)
        torrent = join(described, folder, 0)
        for other in range(host):
            torrent.connect_peer(("127.0.0.1", _FIRST_TORRENT_PORT + other))
        wait_until(lambda: torrent.status().is_seeding)
        # A piece counts once it is hashed, which can be before it is written.
        torrent.flush_cache()
        wait_until(lambda: any(isinstance(alert, libtorrent.cache_flushed_alert) for alert in session.pop_alerts()))

    return through_files(download if host else seed)


def rows_of_a_rank(stored: Dict[str, torch.Tensor]) -> Dict[str, Any]:
    """Returns the DTensors of the first of eight ranks, for the largest tensors."""
    from torch.distributed import init_device_mesh, init_process_group
    from torch.distributed.tensor import Shard, zeros
    from torch.testing._internal.distributed.fake_pg import FakeStore

    init_process_group("fake", rank=0, world_size=_RANKS, store=FakeStore())
    mesh = init_device_mesh("cpu", (_RANKS,))
    large = {name: tensor for name, tensor in stored.items() if len(tensor) == max(_ROWS)}
    return {name: zeros(like.shape, dtype=like.dtype, device_mesh=mesh, placements=[Shard(0)]) for name, like in large.items()}


def load(way: str, folder: Path, what: str, setting: str, host: int, shared: Path) -> None:
    """Times one load. The ways `layers` and `rows` need an eighth of the model."""
    stored = {name: tensor for path in sorted(folder.glob("*.safetensors")) for name, tensor in load_file(path).items()}
    names = sorted(stored)[: len(stored) // _RANKS if way == "layers" else None]
    targets = rows_of_a_rank(stored) if way == "rows" else {name: torch.ones_like(stored[name]) for name in names}

    def through_velo() -> Tensors:
        if way == "velo":
            yield from engines.Checkpoint(what).stream(logging.getLogger())
        else:
            velo.load_into(what, targets)

    rivals: Dict[str, Callable[[], Callable[[], Tensors]]] = {
        "runai": lambda: through_runai(folder, what, setting),
        "s5cmd": lambda: through_files(lambda copy: s5cmd(what, setting, copy)),
        "hub": lambda: through_hub(what),
        "torrent": lambda: through_torrent(what, setting, host, shared),
    }
    tensors = rivals[way]() if way in rivals else through_velo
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
        load(sys.argv[1], Path(sys.argv[2]), sys.argv[3], sys.argv[4], int(sys.argv[5]), Path(sys.argv[6]))
