import http.server
import threading
from pathlib import Path
from typing import Any, List

import numpy
import pytest
from cluster import TIMEOUT_S
from hub import hub
from safetensors.numpy import load_file, save, save_file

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


def test_a_shard_is_read_while_the_next_one_is_imported(monkeypatch: pytest.MonkeyPatch, second: Node, tmp_path: Path) -> None:
    tensors = {name: numpy.random.default_rng(seed).normal(size=50_001) for seed, name in enumerate("ab")}
    for name, tensor in tensors.items():
        save_file({name: tensor}, tmp_path / f"{name}.safetensors")
    (tmp_path / "unused.bin").write_bytes(b"another format")
    released, sent = threading.Event(), set()

    def before_download(name: str) -> None:
        if name == "b.safetensors":
            released.wait(TIMEOUT_S)
        sent.add(name)

    server = hub(tmp_path, before_download=before_download)
    monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
    stream = velo.stream_file("hf://org/model", "numpy", node=second)
    first = next(stream)
    assert sent == {"a.safetensors"}
    released.set()
    numpy.testing.assert_equal(dict([first, *stream]), tensors)
    assert "unused.bin" not in sent
    server.shutdown()


def test_a_shard_with_a_wrong_digest_gives_no_tensor(monkeypatch: pytest.MonkeyPatch, second: Node, tmp_path: Path) -> None:
    save_file({"layer": numpy.full(1000, 17)}, tmp_path / "model.safetensors")
    server = hub(tmp_path)
    save_file({"layer": numpy.full(1000, 18)}, tmp_path / "model.safetensors")
    monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
    with pytest.raises(velo.VeloError, match=r"model\.safetensors"):
        next(velo.stream_file("hf://org/model", "numpy", node=second))
    server.shutdown()


def test_a_tensor_is_read_before_its_file_is_complete(second: Node) -> None:
    tensors = {"a": numpy.arange(1000), "b": numpy.arange(65 << 17), "empty": numpy.arange(0)}
    content, released, ends = memoryview(save(tensors)), threading.Event(), []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            first, last = map(int, self.headers["Range"].partition("=")[2].split("-"))
            if last >= 64 << 20:
                released.wait(TIMEOUT_S)
            ends.append(last + 1)
            self.send_response(206)
            self.send_header("ETag", '"1"')
            self.send_header("Content-Range", f"bytes {first}-{last}/{len(content)}")
            self.send_header("Content-Length", str(last + 1 - first))
            self.end_headers()
            self.wfile.write(content[first : last + 1])

        def log_message(self, *_: Any) -> None:
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    stream = velo.stream_file(f"http://127.0.0.1:{server.server_port}/weights", "numpy", node=second)
    first = next(stream)
    assert len(content) not in ends
    released.set()
    numpy.testing.assert_equal(dict([first, *stream]), tensors)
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


def test_a_damaged_source(monkeypatch: pytest.MonkeyPatch, first: Node, tmp_path: Path) -> None:
    """Also if the other files of the model are intact."""
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text("{}")
    (tmp_path / "model/model.safetensors").write_text("as it was hashed")
    server = hub(tmp_path / "model")
    (tmp_path / "model/model.safetensors").write_text("as it is served.")
    monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
    with pytest.raises(velo.DamagedError):
        velo.load_file("hf://org/model", node=first)
    server.shutdown()
