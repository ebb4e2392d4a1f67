"""Shared fixtures: two nodes, and a model."""

from __future__ import annotations

import importlib.metadata
import json
import os
from pathlib import Path
from typing import Callable, Iterator, Tuple

import fsspec
import numpy
import pytest
from cluster import Running, two_nodes, wait_until
from safetensors.numpy import save_file
from servers import Variables

import velo

# If the package is not installed, its entry points are missing.
if "velo" not in fsspec.available_protocols():
    fsspec.register_implementation("velo", "velo.filesystem.VeloFileSystem")


@pytest.fixture(scope="session")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tuple[Running, Running]]:
    with two_nodes(tmp_path_factory.mktemp("nodes")) as nodes:
        yield nodes


@pytest.fixture(scope="session")
def first(nodes: Tuple[Running, Running]) -> velo.Node:
    """The node on which tests put content."""
    return nodes[0].node


@pytest.fixture(scope="session")
def second(nodes: Tuple[Running, Running]) -> velo.Node:
    """The node on which tests get content."""
    return nodes[1].node


Put = Callable[[Path, str], str]


@pytest.fixture(scope="session")
def put(first: velo.Node, second: velo.Node) -> Put:
    """Puts content under a new name on the first node, and waits until the second node knows the name."""

    def put(path: Path, name: str) -> str:
        id = velo.put(path, name, node=first)
        wait_until("the name is known", lambda: name in [ref["name"] for ref in second.ask("GET", "/v1/refs")])
        return id

    return put


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with sharded weights, as models have."""
    folder = tmp_path_factory.mktemp("models") / "model"
    folder.mkdir()
    random = numpy.random.default_rng(7)
    shards = {
        "model-00001-of-00002.safetensors": {
            "embedding": random.normal(size=(300, 1000)).astype("float32"),
            "steps": numpy.arange(5),
        },
        "model-00002-of-00002.safetensors": {"output": random.normal(size=(2000, 1000)).astype("float16")},
    }
    for name, tensors in shards.items():
        save_file(tensors, folder / name)
    weight_map = {tensor: name for name, tensors in shards.items() for tensor in tensors}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))
    # Not in the index, so not part of the weights.
    save_file({"embedding": numpy.zeros(3)}, folder / "consolidated.safetensors")
    (folder / "config.json").write_text('{"layers": 2}')
    return folder


@pytest.fixture
def new_name(request: pytest.FixtureRequest) -> str:
    """A name that no other test uses."""
    return f"tests/{os.urandom(4).hex()}-{request.node.name.partition('[')[0]}"


@pytest.fixture(autouse=True)
def token_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Hides the developer's Hugging Face token, and returns the path for that of a test."""
    for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_HUB_DISABLE_IMPLICIT_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_TOKEN_PATH", str(tmp_path / "token"))
    return tmp_path / "token"


@pytest.fixture(scope="session")
def variables(tmp_path_factory: pytest.TempPathFactory) -> Variables:
    """The environment of `vllm serve`."""
    found = {
        # Otherwise vLLM contacts a public address to find its own IP, and the hub to find the model.
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_CPU_KVCACHE_SPACE": "1",
    }
    try:
        importlib.metadata.version("vllm")
    except importlib.metadata.PackageNotFoundError:
        # The command of vllm-cpu asks for the version of a package with the name vllm.
        version = importlib.metadata.version("vllm-cpu")
        alias = tmp_path_factory.mktemp("alias") / f"vllm-{version}.dist-info"
        alias.mkdir()
        (alias / "METADATA").write_text(f"Metadata-Version: 2.1\nName: vllm\nVersion: {version}+cpu\n")
        found["PYTHONPATH"] = os.pathsep.join(filter(None, [str(alias.parent), os.environ.get("PYTHONPATH")]))
    return found
