from pathlib import Path
from typing import List

import numpy
import pytest
from hub import hub
from safetensors.numpy import load_file, save_file

import velo
from velo import Node, Progress, hub_token


def test_content_elsewhere(monkeypatch: pytest.MonkeyPatch, first: Node, tmp_path: Path) -> None:
    """A model of Hugging Face, and a file by its URL."""
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text("{}")
    weights = tmp_path / "model/model.safetensors"
    save_file({"layer": numpy.random.default_rng(2).normal(size=400_000)}, weights)
    server = hub(tmp_path / "model")
    url = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setenv("HF_ENDPOINT", url)

    updates: List[Progress] = []
    found = velo.load_file("hf://org/model", progress=updates.append, node=first)
    numpy.testing.assert_array_equal(found["layer"], load_file(weights)["layer"])
    assert updates[-1].done_bytes == updates[-1].total_bytes > 0

    with velo.open(f"{url}/files/config.json", node=first) as file:
        assert file.read() == b"{}"
    velo.get(f"{url}/files/model.safetensors", tmp_path / "copy", progress=updates.append, node=first)
    assert (tmp_path / "copy").read_bytes() == weights.read_bytes()
    with pytest.raises(velo.NotFoundError):
        velo.open(f"{url}/files/nothing", node=first)
    server.shutdown()


def test_precedence_of_tokens(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    files = {"HOME": ".cache/huggingface/token", "XDG_CACHE_HOME": "huggingface/token", "HF_HOME": "token", "HF_TOKEN_PATH": ""}
    for variable in files:
        monkeypatch.delenv(variable, raising=False)
    for variable, path in files.items():
        monkeypatch.setenv(variable, str(tmp_path / variable))
        assert hub_token.find() is None
        file = tmp_path / variable / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{variable}\n")
        assert hub_token.find() == variable
    monkeypatch.setenv("HF_HUB_DISABLE_IMPLICIT_TOKEN", "true")
    assert hub_token.find() is None
    for variable in ("HUGGING_FACE_HUB_TOKEN", "HF_TOKEN"):
        monkeypatch.setenv(variable, variable)
        assert hub_token.find() == variable
