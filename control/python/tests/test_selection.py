import json
from pathlib import Path
from typing import Any, Dict

import numpy
import pytest
from cluster import received_bytes
from conftest import Put
from safetensors.numpy import save_file

import velo
from velo import Node

LAYERS = 32


def make_model(folder: Path, seed: int) -> Dict[str, Any]:
    """Writes two shards whose layers alternate, so that every stage needs a part of both."""
    random = numpy.random.default_rng(seed)
    tensors = {f"layers.{at:02}": random.integers(0, 255, 6_000_000, "uint8") for at in range(LAYERS)}
    folder.mkdir()
    for shard in range(2):
        save_file(dict(list(tensors.items())[shard::2]), folder / f"model-{shard}.safetensors")
    return tensors


def test_a_stage_receives_little_more_than_its_tensors(put: Put, second: Node, tmp_path: Path, new_name: str) -> None:
    tensors = make_model(tmp_path / "model", 1)
    put(tmp_path / "model", new_name)
    stage, before = list(tensors)[12:16], received_bytes(second)
    found = velo.load_file(new_name, select=stage.__contains__, node=second)
    assert sorted(found) == stage and all(numpy.array_equal(found[name], tensors[name]) for name in stage)
    # Each of the two files costs its header, and both ends of a range.
    assert received_bytes(second) - before <= sum(tensors[name].nbytes for name in stage) + (6 << 20) + 100_000
    assert velo.load_file(new_name, select=lambda name: False, node=second) == {}
    found = velo.load_file(new_name, node=second)
    assert all(numpy.array_equal(found[name], tensor) for name, tensor in tensors.items())
    assert received_bytes(second) - before < 1.01 * sum(tensor.nbytes for tensor in tensors.values())


def test_a_shard_without_selected_tensors_is_not_opened(put: Put, second: Node, tmp_path: Path, new_name: str) -> None:
    tensors = make_model(tmp_path / "model", 3)
    files = {name: f"model-{at % 2}.safetensors" for at, name in enumerate(tensors)}
    (tmp_path / "model/model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    (tmp_path / "model/model-1.safetensors").write_bytes(b"reading this fails" * 100_000)
    put(tmp_path / "model", new_name)
    assert list(velo.load_file(new_name, select="layers.04".__eq__, node=second)) == ["layers.04"]
    with pytest.raises(velo.InvalidError, match="select must be a function"):
        velo.load_file(new_name, select=["layers.04"], node=second)  # type: ignore[call-overload]


def test_buffers_are_filled_from_a_single_file(put: Put, second: Node, tmp_path: Path, new_name: str) -> None:
    tensors = make_model(tmp_path / "model", 2)
    put(tmp_path / "model/model-0.safetensors", new_name)
    buffers, before = {"layers.08": numpy.zeros(6_000_000, "uint8")}, received_bytes(second)
    velo.load_into(new_name, buffers, node=second)
    assert numpy.array_equal(buffers["layers.08"], tensors["layers.08"])
    assert received_bytes(second) - before < 10 << 20
    with pytest.raises(velo.InvalidError, match=r"is uint8 \[6000000\], but its buffer is float32 \[3\]"):
        velo.load_into(new_name, {"layers.08": numpy.zeros(3, "float32")}, node=second)
    with pytest.raises(velo.NotFoundError, match="lacks 1 of the tensors, the first is absent"):
        velo.load_into(new_name, {**buffers, "absent": numpy.zeros(3)}, node=second)


@pytest.mark.torch
def test_parameters_of_torch_are_filled(put: Put, second: Node, model: Path, new_name: str) -> None:
    torch = pytest.importorskip("torch")
    put(model, new_name)
    parameter = torch.nn.Parameter(torch.zeros(300, 1000))
    velo.load_into(new_name, {"embedding": parameter}, node=second)
    assert torch.equal(parameter, velo.load_file(new_name, "torch", node=second)["embedding"])
