"""The abstract test suite of fsspec. Its other classes (copy, put, pipe, open) test writing."""

from pathlib import Path
from typing import Any

import pytest
from fsspec.implementations.local import LocalFileSystem
from fsspec.tests.abstract import AbstractFixtures, AbstractGetTests

import velo
from velo import Node
from velo.filesystem import VeloFileSystem


class Staged:
    """Lets the suite create its files in a local folder, which is stored before the next read."""

    def __init__(self, node: Node, root: Path, name: str) -> None:
        self._node, self._root, self._name = node, root, name
        self._changed = False

    def __getattr__(self, method: str) -> Any:
        if method in ("makedirs", "mkdir", "pipe", "rm", "touch"):
            self._changed = True
            write = getattr(LocalFileSystem(auto_mkdir=True), method)
            return lambda path, **options: write(str(self._root / path), **options)
        if self._changed:
            velo.put(self._root / self._name, self._name, node=self._node)
            self._changed = False
        return getattr(VeloFileSystem(self._node.data_dir), method)


class TestGet(AbstractGetTests, AbstractFixtures):  # type: ignore[misc]
    @pytest.fixture
    def fs(self, first: Node, tmp_path: Path, new_name: str) -> Staged:
        return Staged(first, tmp_path / "staged", new_name)

    @pytest.fixture
    def fs_path(self, new_name: str) -> str:
        return new_name
