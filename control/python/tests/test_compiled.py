from pathlib import Path
from typing import Dict

import pytest
from cluster import wait_until

import velo
from velo import Node, compiled


def write(folder: Path, files: Dict[str, str]) -> Path:
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return folder


def read(folder: Path) -> Dict[str, str]:
    return {path: (folder / path).read_text() for path in compiled.files(folder)}


def test_nodes_share_what_they_have_compiled(first: Node, second: Node, tmp_path: Path, new_name: str) -> None:
    assert compiled.fetch(tmp_path / "new", new_name, node=second) == set()
    for node, files in [(first, {"a/one": "1", "a/two": "2"}), (second, {"a/three": "3"})]:
        compiled.share(write(tmp_path / str(len(files)), files), new_name, node=node)
    wait_until("both names are known", lambda: len(second.ask("GET", "/v1/refs", query={"prefix": new_name})) == 2)

    folder = write(tmp_path / "new", {"a/two": "its own", "four": "4"})
    assert compiled.fetch(folder, new_name, node=second) == {"a/one", "a/two", "a/three"}
    assert read(folder) == {"a/one": "1", "a/two": "its own", "a/three": "3", "four": "4"}
    assert [path.name for path in tmp_path.iterdir() if path.name.startswith(".")] == []


def test_programs_of_a_node_that_has_gone_are_left_out(first: Node, second: Node, tmp_path: Path, new_name: str) -> None:
    write(tmp_path / "ours", {"one": "1"})
    compiled.share(tmp_path / "ours", new_name, node=first)
    gone = f"/v1/refs/{new_name}/{second.ask('GET', '/v1/status')['node'][:12]}"
    second.ask("PUT", gone, {"id": "tree:" + "12" * 32})
    wait_until("both names are known", lambda: len(first.ask("GET", "/v1/refs", query={"prefix": new_name})) == 2)
    assert compiled.fetch(tmp_path / "new", new_name, wait=20, node=first) == {"one"}
    first.ask("DELETE", f"/v1/refs/{new_name}/{first.ask('GET', '/v1/status')['node'][:12]}")
    with pytest.raises(velo.UnreachableError):
        compiled.fetch(tmp_path / "other", new_name, wait=1, node=first)


def test_programs_that_no_member_has_shared_are_left_out(first: Node, tmp_path: Path, new_name: str) -> None:
    """S3 clients with write access can set such names."""
    id = velo.put(write(tmp_path / "foreign", {"one": "1"}), f"{new_name}/x:1", node=first)
    first.ask("PUT", f"/v1/refs/{new_name}/{'0' * 12}", {"id": id})
    assert compiled.fetch(tmp_path / "new", new_name, node=first) == set()


def test_programs_come_only_from_the_cluster(first: Node, tmp_path: Path) -> None:
    with pytest.raises(velo.InvalidError, match="URL"):
        compiled.fetch(tmp_path, "s3://bucket/programs", node=first)


def test_kinds_differ_in_what_programs_depend_on() -> None:
    assert compiled.kind_of_machine("1.0", 2) == compiled.kind_of_machine("1.0", 2)
    assert compiled.kind_of_machine("1.0", 2) != compiled.kind_of_machine("1.0", 4)
