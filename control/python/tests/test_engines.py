"""The folders that vLLM and SGLang start from."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy
import pytest
from conftest import Put
from safetensors import SafetensorError
from safetensors.numpy import load_file, save_file

import velo
from velo import Node
from velo.engines import Checkpoint, prepare


def test_a_folder_has_headers_and_no_weights(put: Put, second: Node, model: Path, tmp_path: Path, new_name: str) -> None:
    id = put(model, new_name)
    words = [sys.executable, "-m", "velo.vllm", "--wait", "90"]
    environment = {**os.environ, "VELO_DATA_DIR": str(second.data_dir)}
    subprocess.run([*words, new_name, str(tmp_path)], env=environment, check=True)
    missing = subprocess.run([*words, "no/name", str(tmp_path)], env=environment, stderr=subprocess.PIPE, text=True)
    assert (missing.returncode, missing.stderr.partition(" `")[0]) == (1, "error: there is no name")
    assert Checkpoint.of_folder(tmp_path) == (id, 90)
    shards = [path.name for path in model.glob("model-*")]
    assert {path.name for path in tmp_path.iterdir()} == {"config.json", "model.safetensors.index.json", "velo.json", *shards}
    assert (tmp_path / "config.json").read_text() == '{"layers": 2}'
    for shard in shards:
        whole = (model / shard).read_bytes()
        assert (tmp_path / shard).read_bytes() == whole[: 8 + int.from_bytes(whole[:8], "little")]
        # A loader that does not know Velo gets an error, and no wrong values.
        with pytest.raises(SafetensorError):
            load_file(tmp_path / shard)


def test_models_are_not_mixed(first: Node, model: Path, tmp_path: Path) -> None:
    served, other = tmp_path / "served", tmp_path / "other"
    prepare(velo.put(model, node=first), served, node=first)
    (served / "notes").write_text("of the user")
    other.mkdir()
    (other / "model.safetensors").write_text("no safetensors file")
    with pytest.raises(velo.InvalidError, match="format"):
        prepare(velo.put(other, node=first), served, node=first)
    with pytest.raises(velo.InvalidError, match="incomplete"):
        Checkpoint.of_folder(served)
    save_file({"layer": numpy.ones(3)}, other / "model.safetensors")
    prepare(velo.put(other, node=first), served, node=first)
    assert {path.name for path in served.iterdir()} == {"model.safetensors", "notes", "velo.json"}


def test_weights_in_the_folder_are_neither_overwritten_nor_ignored(first: Node, model: Path, tmp_path: Path) -> None:
    id = velo.put(model, node=first)
    prepare(id, tmp_path, node=first)
    shutil.copytree(model, tmp_path, dirs_exist_ok=True)
    with pytest.raises(velo.InvalidError, match="contains weights"):
        Checkpoint.of_folder(tmp_path)
    with pytest.raises(velo.InvalidError, match="contains weights"):
        prepare(id, tmp_path, node=first)
    assert all((tmp_path / path.name).read_bytes() == path.read_bytes() for path in model.iterdir())


def test_weights_in_another_format_are_not_ignored(first: Node, model: Path, tmp_path: Path) -> None:
    (tmp_path / "pytorch_model.bin").write_text("weights")
    with pytest.raises(velo.InvalidError, match="contains weights"):
        prepare(velo.put(model, node=first), tmp_path, node=first)


def test_the_same_model_is_written_once(first: Node, model: Path, tmp_path: Path) -> None:
    id = velo.put(model, node=first)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda _: prepare(id, tmp_path, node=first), range(4)))
    with (tmp_path / "config.json").open() as used:
        prepare(id, tmp_path, wait=7, node=first)
        assert os.fstat(used.fileno()).st_nlink == 1
    assert Checkpoint.of_folder(tmp_path) == (id, 7)


@pytest.mark.parametrize("shard", ["missing.safetensors", "../outside.safetensors"])
def test_an_index_must_name_files_of_the_model(first: Node, tmp_path: Path, shard: str) -> None:
    (tmp_path / "model.safetensors.index.json").write_text(f'{{"weight_map": {{"layer": "{shard}"}}}}')
    with pytest.raises(velo.InvalidError, match="missing files"):
        prepare(velo.put(tmp_path, node=first), tmp_path / "served", node=first)
