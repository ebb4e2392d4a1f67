"""A backup on each service, from its first write to its deletion."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from clients import Node, new_cluster
from proxy import Effect, Fault, busy, drop, flip_request, large_upload
from services import Cloud, Files


def put(node: Node, name: str, files: Files, home: Path) -> None:
    for path, content in files.items():
        (home / name / path).parent.mkdir(parents=True, exist_ok=True)
        (home / name / path).write_bytes(content)
    node.run("put", str(home / name), "--name", name)


def verify(node: Node) -> None:
    check = json.loads(node.run("--json", "backup", "verify"))
    assert check["objects"] > 0 and check["repaired"] == 0 and check["damaged"] == []


@pytest.mark.parametrize(
    "effect", [None, *(pytest.param(effect, marks=pytest.mark.slow) for effect in (busy, drop, flip_request))]
)
def test_round_trip(cloud: Cloud, prefix: str, model: Files, effect: Effect | None, tmp_path: Path) -> None:
    origin = f'url = "{cloud.url(prefix)}"'
    kept = {"shared.bin": model["shards/0.bin"], "empty": b""}
    with new_cluster(cloud.environment, origin) as node:
        node.run("backup", "add", "*")
        with cloud.proxy.applying(Fault(large_upload, effect) if effect else None):
            put(node, "x/y", model, tmp_path)
            put(node, "x/kept", kept, tmp_path)
            node.run("backup", "wait")
        verify(node)

    with new_cluster(cloud.environment, origin) as node:
        lost_cluster = json.loads(node.run("--json", "backup", "restore"))["cluster"]
        node.get("x/y").expect(model)
        node.run("backup", "wait")
        node.run("ref", "rm", "x/y")
        node.run("backup", "prune", "--older-than", "0s")
        assert sum(cloud.sizes(prefix).values()) > len(model["large.bin"]), "the lost cluster's backup still needs the file"
        node.run("backup", "forget", "--yes", lost_cluster)
        node.run("backup", "prune", "--older-than", "0s")
        assert sum(cloud.sizes(prefix).values()) < 1 << 20
        verify(node)
        node.get("x/kept").expect(kept)
