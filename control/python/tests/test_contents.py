import gc
import io
import json
import os
import pickle
from pathlib import Path

import pytest
from cluster import wait_until
from conftest import Put

import velo
from velo import Node, contents, local, transfers


@pytest.fixture(scope="module")
def name(put: Put, model: Path) -> str:
    put(model, "contents/model")
    return "contents/model"


def test_files_of_a_directory_can_be_read(second: Node, model: Path, name: str) -> None:
    with velo.open(f"{name}/config.json", node=second) as file:
        assert json.load(file) == {"layers": 2}
    shard = "model-00002-of-00002.safetensors"
    expected = (model / shard).read_bytes()
    with velo.open(f"{name}/{shard}", node=second) as file:
        assert (file.size, file.read(10)) == (len(expected), expected[:10])
        assert file.seek(-7, io.SEEK_END) == len(expected) - 7
        assert file.read() == expected[-7:]
        memory = file.mmap()
    assert memory == expected, "memory outlives its file"
    assert memory.readonly


def test_an_open_file_outlives_its_removal(put: Put, first: Node, tmp_path: Path, new_name: str) -> None:
    content = os.urandom(300_000)
    (tmp_path / "file").write_bytes(content)
    id = put(tmp_path / "file", new_name)
    with velo.open(id, node=first) as file:
        first.ask("DELETE", f"/v1/refs/{new_name}")
        velo.command.run(first, ["rm", id])
        with pytest.raises(velo.VeloError):
            velo.open(id, wait=0.2, node=first)
        assert file.read() == content


def test_links_lead_to_files(put: Put, second: Node, tmp_path: Path, new_name: str) -> None:
    (tmp_path / "blobs").mkdir()
    (tmp_path / "blobs/a").write_text("found")
    (tmp_path / "link").symlink_to("blobs/a")
    (tmp_path / "folder").symlink_to("blobs")
    (tmp_path / "outside").symlink_to("../elsewhere")
    (tmp_path / "absolute").symlink_to("/nothing/here")
    (tmp_path / "odd\\name é").write_text("odd")
    put(tmp_path, new_name)
    for path in ("link", "folder/a", "./blobs/../link"):
        assert velo.open(f"{new_name}/{path}", node=second).read() == b"found"
    assert velo.open(f"{new_name}/odd\\name é", node=second).read() == b"odd"
    for path in ("outside", "absolute", "nothing", "link/a"):
        with pytest.raises(velo.NotFoundError):
            velo.open(f"{new_name}/{path}", node=second)
    with pytest.raises(velo.InvalidError, match="directory"):
        velo.open(new_name, node=second)


def test_velod_of_another_release_is_read_over_http(
    monkeypatch: pytest.MonkeyPatch, second: Node, model: Path, name: str
) -> None:
    monkeypatch.setattr(local, "PROTOCOL_VERSION", 3)
    with pytest.raises(local.ProtocolMismatch):
        local.Velod(second.socket)
    for path in ("config.json", "model-00001-of-00002.safetensors"):
        with velo.open(f"{name}/{path}", node=second) as file:
            assert file.mmap() == file.read() == (model / path).read_bytes()
    assert velo.load_file(name, node=second)["steps"].tolist() == [0, 1, 2, 3, 4]
    assert {name for name, _ in velo.stream_file(name, "numpy", node=second)} == {"embedding", "steps", "output"}


def test_an_empty_file(first: Node, tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    with velo.open(velo.put(tmp_path / "empty", node=first), node=first) as file:
        assert (file.size, file.read(), bytes(file.mmap())) == (0, b"", b"")


def test_exceptions_pass_between_processes() -> None:
    error = pickle.loads(pickle.dumps(velo.NotFoundError("no such file", "not_found")))
    assert (type(error), str(error), error.code) == (velo.NotFoundError, "no such file", "not_found")


def test_descriptors_are_closed(second: Node, name: str) -> None:
    def count() -> int:
        gc.collect()
        return len(list(Path("/proc/self/fd").iterdir()))

    velo.load_file(name, node=second)
    before = count()
    tensors = velo.load_file(name, node=second)
    with pytest.raises(velo.NotFoundError):
        contents.open(f"{name}/nothing", node=second)
    # Python keeps one descriptor for each mapping.
    assert count() - before <= 2
    del tensors
    assert count() == before


def test_what_nobody_has_is_waited_for(second: Node) -> None:
    with pytest.raises(velo.UnreachableError, match="no reachable node"):
        velo.open(f"tree:{os.urandom(32).hex()}/file", wait=0.2, node=second)


def test_a_transfer_that_has_ended_can_be_cancelled(second: Node, name: str) -> None:
    """A job may finish while it is being cancelled."""
    source = transfers.Source(second)
    job = transfers.Job.start(source, [transfers.resolve(second, name)])
    wait_until("it is complete", job.is_complete)
    job.cancel()
