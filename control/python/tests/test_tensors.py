import itertools
import json
import os
import resource
import struct
from pathlib import Path
from typing import Any, Dict

import numpy
import pytest
from cluster import received_bytes, wait_until
from conftest import Put
from safetensors import SafetensorError, deserialize
from safetensors.numpy import load_file, save_file

import velo
from velo import Node
from velo.safetensors import read_header


@pytest.fixture(scope="module")
def expected(model: Path) -> Dict[str, Any]:
    shards = sorted(model.glob("model-*.safetensors"))
    return {name: tensor for shard in shards for name, tensor in load_file(shard).items()}


def assert_same(found: Dict[str, Any], expected: Dict[str, Any]) -> None:
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        assert found[name].dtype == tensor.dtype
        numpy.testing.assert_array_equal(found[name], tensor)


def resident_bytes(kind: str) -> int:
    """Resident memory of this process: anonymous (``RssAnon``) or file-backed (``RssFile``)."""
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(kind))
    return int(line.split()[1]) << 10


@pytest.mark.parametrize("path", ["", "/model.safetensors.index.json"])
def test_weights_of_a_directory(
    put: Put, first: Node, second: Node, model: Path, expected: Dict[str, Any], new_name: str, path: str
) -> None:
    put(model, new_name)
    assert_same(velo.load_file(new_name + path, node=second), expected)
    assert_same(velo.load_file(new_name + path, node=first), expected)


def test_one_file(put: Put, second: Node, model: Path, new_name: str) -> None:
    shard = "model-00002-of-00002.safetensors"
    id = put(model / shard, new_name)
    assert_same(velo.load_file(new_name, node=second), load_file(model / shard))
    assert_same(velo.load_file(id, node=second), load_file(model / shard))


def test_tensors_arrive_one_by_one(put: Put, second: Node, tmp_path: Path, new_name: str) -> None:
    """More than one piece for each tensor, so that some are there before others."""
    random = numpy.random.default_rng(3)
    shards = [{f"{shard}.{at}": random.normal(size=(700, 500)) for at in range(3)} for shard in range(2)]
    for at, tensors in enumerate(shards):
        save_file(tensors, tmp_path / f"{at}.safetensors")
    save_file({"small": numpy.ones(3)}, tmp_path / "small.safetensors")
    put(tmp_path, new_name)
    expected = {name: tensor for tensors in shards for name, tensor in tensors.items()}
    expected["small"] = numpy.ones(3)
    # Each tensor is compared at once: it must be complete when it is yielded.
    found = {}
    for name, tensor in velo.stream_file(new_name, "numpy", node=second):
        numpy.testing.assert_array_equal(tensor, expected[name])
        found[name] = tensor
    assert_same(found, expected)


def test_there_is_no_second_copy_in_memory(put: Put, first: Node, tmp_path: Path, new_name: str) -> None:
    size = 32 << 20
    save_file({"large": numpy.full(size, 3, dtype="uint8")}, tmp_path / "large.safetensors")
    put(tmp_path, new_name)
    before = resident_bytes("RssAnon")
    tensor = velo.load_file(new_name, node=first)["large"]
    assert int(tensor.sum(dtype="int64")) == 3 * size
    assert resident_bytes("RssAnon") - before < size / 8
    # Changes stay in this process.
    tensor[0] = 4
    assert velo.load_file(new_name, node=first)["large"][0] == 3


def test_only_what_is_used_is_read(put: Put, first: Node, tmp_path: Path, new_name: str) -> None:
    """A rank that takes a part of each tensor touches no more than that."""
    size = 32 << 20
    save_file({"large": numpy.full(size, 3, dtype="uint8")}, tmp_path / "large.safetensors")
    put(tmp_path, new_name)
    tensor = velo.load_file(new_name, node=first)["large"]
    before = resident_bytes("RssFile")
    assert int(tensor[: size // 4].sum(dtype="int64")) == 3 * size // 4
    assert resident_bytes("RssFile") - before < size / 2


def test_wrong_files_are_refused(put: Put, first: Node, tmp_path: Path, new_name: str) -> None:
    def load(content: bytes) -> None:
        (tmp_path / "file").write_bytes(content)
        velo.load_file(velo.put(tmp_path / "file", node=first), node=first)

    def with_header(header: Any) -> bytes:
        text = json.dumps(header).encode()
        return struct.pack("<Q", len(text)) + text + bytes(8)

    for content in (b"", b"short", os.urandom(100), struct.pack("<Q", 50) + b"{}", with_header([1]), with_header({"a": {}})):
        with pytest.raises(velo.InvalidError):
            load(content)
    good = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}
    load(with_header({"a": good}))
    for bad in ({"dtype": "X"}, {"shape": [3]}, {"shape": [-1, -2]}, {"data_offsets": [8, 16]}, {"data_offsets": [-8, 0]}):
        with pytest.raises(velo.InvalidError):
            load(with_header({"a": {**good, **bad}}))
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder/config.json").write_text("{}")
    put(tmp_path / "folder", new_name)
    with pytest.raises(velo.NotFoundError, match="no safetensors files"):
        velo.load_file(new_name, node=first)
    with pytest.raises(velo.InvalidError, match="framework"):
        velo.load_file(new_name, "jax", node=first)  # type: ignore[call-overload]


@pytest.mark.torch
def test_torch(put: Put, first: Node, model: Path, expected: Dict[str, Any], new_name: str) -> None:
    torch = pytest.importorskip("torch")
    from safetensors.torch import load_file as load
    from safetensors.torch import save_file as save

    put(model, new_name)
    found = velo.load_file(new_name, "torch", node=first)
    assert_same({name: tensor.numpy() for name, tensor in found.items()}, expected)
    kinds = ["bfloat16", "float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz", "float8_e5m2fnuz", "bool", "int16", "complex64"]
    tensors = {kind: torch.arange(7).to(getattr(torch, kind)) for kind in kinds}
    tensors.update(scalar=torch.tensor(5.0), empty=torch.empty(0, 3))
    tensors["packed"] = torch.arange(6, dtype=torch.uint8).reshape(2, 3).view(torch.float4_e2m1fn_x2)
    file = model.parent / "kinds.safetensors"
    save(tensors, file)
    published = model.parent / "published.safetensors"
    velo.get(velo.publish(tensors, new_name, node=first), published, node=first)
    for found in (velo.load_file(velo.put(file, node=first), "torch", node=first), load(published)):
        for name, tensor in tensors.items():
            assert (found[name].dtype, found[name].shape) == (tensor.dtype, tensor.shape)
            assert found[name].view(torch.uint8).tolist() == tensor.view(torch.uint8).tolist() if tensor.dim() else True


@pytest.mark.parametrize("kind", ["F4", "F6_E2M3", "F6_E3M2", "F8_E4M3FNUZ", "F8_E5M2FNUZ", "BF16"])
def test_sizes_are_checked_as_by_safetensors(kind: str) -> None:
    accepted = 0
    for rows, columns, size in itertools.product(range(4), range(5), range(13)):
        header = json.dumps({"w": {"dtype": kind, "shape": [rows, columns], "data_offsets": [0, size]}}).encode()
        content = struct.pack("<Q", len(header)) + header + bytes(size)
        try:
            deserialize(content)  # type: ignore[no-untyped-call]
        except SafetensorError:
            with pytest.raises(velo.InvalidError):
                read_header(memoryview(content))
        else:
            assert read_header(memoryview(content))[0].shape == (rows, columns)
            accepted += size > 0
    assert accepted


@pytest.mark.parametrize(("kind", "length", "remedy"), [("F4", 6, "framework='torch'"), ("F6_E2M3", 4, "velo.open")])
def test_numpy_refuses_packed_types(first: Node, tmp_path: Path, kind: str, length: int, remedy: str) -> None:
    header = json.dumps({"w": {"dtype": kind, "shape": [length], "data_offsets": [0, 3]}}).encode()
    (tmp_path / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bytes(3))
    with pytest.raises(velo.InvalidError, match=remedy):
        velo.load_file(velo.put(tmp_path, node=first), node=first)


def test_a_stream_that_ends_early_ends_its_transfer(put: Put, second: Node, tmp_path: Path, new_name: str) -> None:
    random = numpy.random.default_rng(5)
    for at in range(4):
        save_file({f"{at}": random.normal(size=1_000_000)}, tmp_path / f"{at}.safetensors")
    put(tmp_path, new_name)
    before = {job["job"] for job in second.ask("GET", "/v1/jobs")}
    stream = velo.stream_file(new_name, "numpy", node=second)
    next(stream)
    stream.close()  # type: ignore[attr-defined]

    def ended() -> bool:
        states = {job["state"] for job in second.ask("GET", "/v1/jobs") if job["job"] not in before}
        return bool(states) and states <= {"complete", "cancelled"}

    wait_until("the transfer ends", ended)


def test_a_tensor_in_several_files_is_refused(first: Node, tmp_path: Path) -> None:
    """Otherwise a model would get the values that happen to arrive last."""
    for step in range(2):
        save_file({"layer": numpy.full(100_000, step)}, tmp_path / f"step-{step}.safetensors")
    id = velo.put(tmp_path, node=first)
    with pytest.raises(velo.InvalidError, match="several files"):
        velo.load_file(id, node=first)
    with pytest.raises(velo.InvalidError, match="several files"):
        list(velo.stream_file(id, "numpy", node=first))


def test_one_of_several_indexes_must_be_named(first: Node, tmp_path: Path) -> None:
    for name in ("actor", "critic"):
        save_file({name: numpy.ones(3)}, tmp_path / f"{name}.safetensors")
        (tmp_path / f"{name}.safetensors.index.json").write_text(json.dumps({"weight_map": {name: f"{name}.safetensors"}}))
    id = velo.put(tmp_path, node=first)
    with pytest.raises(velo.InvalidError, match="several indexes"):
        velo.load_file(id, node=first)
    assert list(velo.load_file(f"{id}/critic.safetensors.index.json", node=first)) == ["critic"]


def test_a_restart_uses_neither_network_nor_disk(put: Put, second: Node, tmp_path: Path, new_name: str) -> None:
    size = 32 << 20
    save_file({"large": numpy.frombuffer(os.urandom(size), "uint8")}, tmp_path / "large.safetensors")
    put(tmp_path, new_name)

    def start() -> int:
        return sum(int(tensor.sum()) for _, tensor in velo.stream_file(new_name, "numpy", node=second))

    def moved_bytes() -> int:
        return received_bytes(second) + 512 * resource.getrusage(resource.RUSAGE_SELF).ru_inblock

    total, before = start(), moved_bytes()
    assert start() == total
    assert moved_bytes() - before < size / 8


def test_tensors_do_not_change_with_a_file_that_was_put_in_place(first: Node, tmp_path: Path) -> None:
    values = numpy.random.default_rng(9).normal(size=9_000_000)
    save_file({"layer": values}, tmp_path / "model.safetensors")
    found = dict(velo.stream_file(velo.put(tmp_path, in_place=True, node=first), "numpy", node=first))
    with (tmp_path / "model.safetensors").open("r+b") as file:
        file.write(bytes(1 << 20))
    assert numpy.array_equal(found["layer"], values)
