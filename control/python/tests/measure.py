"""The Python side of `velo-benches load`, which starts the nodes and reads what this prints: one JSON object for each run.

::

    measure.py make FOLDER BYTES        writes weights as the shards of a model
    measure.py warm FOLDER RUNS         loads them from the store of this node, and with safetensors from their files
    measure.py cold FOLDER RUNS         loads them from another node, and with huggingface_hub from a local server
    measure.py publish BYTES            publishes weights, and a new version of them for each line that it reads
    measure.py steps WAY FILE COPIES    stores a simulated step for each line that it reads, with `velo` or `safetensors`
    measure.py follow                   waits for a version for each line that it reads
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Callable, Dict, Iterator

import numpy
from hub import hub
from safetensors import safe_open
from safetensors.numpy import save_file

import velo

NAME = "weights"
TENSOR_BYTES = 32 << 20
SHARD_TENSORS = 16
CHANGED = 0.05
STEP_CHANGED = 0.008
FLUSH_TIMEOUT_S = 120

Tensors = Dict[str, Any]


def tell(**figures: object) -> None:
    print(json.dumps(figures), flush=True)


def make(folder: Path, size: int) -> None:
    random = numpy.random.default_rng(1)
    count = max(size // TENSOR_BYTES, 1)
    folder.mkdir()
    (folder / "config.json").write_text("{}")
    for first in range(0, count, SHARD_TENSORS):
        names = range(first, min(first + SHARD_TENSORS, count))
        save_file({f"{at}": random.integers(0, 1 << 62, TENSOR_BYTES // 8) for at in names}, folder / f"{first:05}.safetensors")


def open_files(folder: Path, framework: str = "numpy") -> Tensors:
    tensors = {}
    for path in folder.glob("*.safetensors"):
        with safe_open(path, framework) as file:
            tensors.update({name: file.get_tensor(name) for name in file.keys()})  # noqa: SIM118
    return tensors


def private_bytes() -> int:
    """Memory that this process shares with no other."""
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("RssAnon"))
    return int(line.split()[1]) << 10


def compare(runs: int, ways: Dict[str, Callable[[], Tensors]], before: Callable[[], object] = int) -> None:
    """Measures the methods alternately. ``before`` is not timed."""
    for run in range(runs):
        for way in sorted(ways, reverse=run % 2 == 1):
            before()
            gc.collect()
            own = private_bytes()
            started = time.monotonic()
            tensors = ways[way]()
            opened = time.monotonic()
            for tensor in tensors.values():
                numpy.bitwise_xor.reduce(numpy.asarray(tensor))
            tell(way=way, open_s=opened - started, read_s=time.monotonic() - started, private_bytes=private_bytes() - own)
            del tensors, tensor


def warm(folder: Path, runs: int) -> None:
    compare(runs, {"velo": lambda: velo.load_file(NAME), "safetensors": lambda: open_files(folder)})
    # safetensors copies for numpy, and maps the file for torch.
    with contextlib.suppress(ImportError):
        importlib.import_module("torch")
        ways = {"velo, torch": lambda: velo.load_file(NAME, "torch"), "safetensors, torch": lambda: open_files(folder, "pt")}
        compare(3 * runs, ways)


@contextlib.contextmanager
def hub_elsewhere(folder: Path) -> Iterator[str]:
    """The hub in a process of its own, as it is in reality."""
    words = [sys.executable, __file__, "hub", str(folder)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdin and server.stdout
        yield server.stdout.readline().decode().strip()
        server.stdin.close()


def serve_hub(folder: Path) -> None:
    server = hub(folder)
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    sys.stdin.read()
    server.shutdown()


def cold(folder: Path, runs: int) -> None:
    os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
    from huggingface_hub import snapshot_download

    node, cache = velo.Node(), folder.parent / "cache"

    def remove() -> None:
        shutil.rmtree(cache, ignore_errors=True)
        # A load ends before the node has flushed its files, and these are in use until then.
        deadline = time.monotonic() + FLUSH_TIMEOUT_S
        while any((left := velo.command.run(node, ["prune", "--all"])["left"]).values()):
            assert time.monotonic() < deadline, f"this stays on the node: {left}"
            time.sleep(0.2)
        # Keep the writeback of the previous run out of this measurement.
        os.sync()

    with hub_elsewhere(folder) as endpoint:

        def download() -> Tensors:
            started = time.monotonic()
            path = Path(snapshot_download("org/model", cache_dir=cache, endpoint=endpoint))
            taken = time.monotonic() - started
            tell(way="download", open_s=taken, read_s=taken, private_bytes=0)
            return open_files(path)

        compare(runs, {"velo": lambda: velo.load_file(NAME), "hub": download}, remove)
        remove()


def publish(size: int) -> None:
    """Publishes a version for each line that it reads.

    Values have bfloat16 precision, as in most models. In each version, 5 % of them change by one step.
    """
    random = numpy.random.default_rng(2)
    weights = {}
    for at in range(max(size // TENSOR_BYTES, 1)):
        values = random.normal(size=TENSOR_BYTES // 2).astype("float32")
        weights[f"{at}"] = (values.view("uint32") >> 16).astype("uint16")
    version = velo.publish(weights, NAME)
    tell(tensors=len(weights))
    for _ in sys.stdin:
        for tensor in weights.values():
            tensor[random.random(tensor.shape, "float32") < CHANGED] += 1
        os.sync()
        started = time.monotonic()
        version = velo.publish(weights, NAME, base=version)
        tell(started=started, ended=time.monotonic())


def steps(way: str, model: Path, copies: int) -> None:
    """Prints the seconds of each step. The removal of old versions is not timed."""
    loaded, random = velo.load_file(velo.put(model)), numpy.random.default_rng(3)
    weights = {f"{copy}.{name}": tensor.copy() for copy in range(copies) for name, tensor in loaded.items()}
    path = Path(tempfile.gettempdir(), "step.safetensors")
    versions = [velo.publish(weights, NAME)] if way == "velo" else []
    print(0, flush=True)
    for _ in sys.stdin:
        for tensor in weights.values():
            tensor.reshape(-1).view("uint16")[random.integers(tensor.size, size=int(tensor.size * STEP_CHANGED))] += 1
        started = time.monotonic()
        if way == "velo":
            versions.append(velo.publish(weights, NAME))
            seconds = time.monotonic() - started
            velo.command.run(velo.Node(), ["rm", versions[-2]])
        else:
            save_file(weights, path)
            subprocess.run(["b3sum", path], check=True, stdout=subprocess.DEVNULL)
            seconds = time.monotonic() - started
            path.unlink()
        print(seconds, flush=True)


def follow() -> None:
    """Waits for a version for each line that it reads."""
    node = velo.Node()

    def received() -> int:
        counters = node.ask("GET", "/v1/status")["counters"]
        return sum(value for name, value in counters if name.startswith("fabric_received_bytes"))

    versions = velo.follow(NAME, every=0.02, framework="numpy")
    for _ in sys.stdin:
        before = received()
        tensors = next(versions)
        ended = time.monotonic()
        tell(ended=ended, tensors=len(tensors), received=received() - before)


def main(role: str, *words: str) -> None:
    if role == "make":
        make(Path(words[0]), int(words[1]))
    elif role == "warm":
        warm(Path(words[0]), int(words[1]))
    elif role == "cold":
        cold(Path(words[0]), int(words[1]))
    elif role == "hub":
        serve_hub(Path(words[0]))
    elif role == "publish":
        publish(int(words[0]))
    elif role == "steps":
        steps(words[0], Path(words[1]), int(words[2]))
    elif role == "follow":
        follow()


if __name__ == "__main__":
    main(*sys.argv[1:])
