"""Versions of weights: a training job publishes them, and programs that serve the model follow."""

from __future__ import annotations

import logging
import tempfile
import time
from pathlib import Path
from typing import Any, Dict, Iterator, Mapping, Optional

from . import contents, files, safetensors
from .errors import NotFoundError, UnreachableError, VeloError
from .node import Node
from .safetensors import MappedFile, TensorInfo
from .transfers import DEFAULT_WAIT_S, Source, in_url
from .waiting import pause

_COMPARED_BYTES = 1 << 20

_log = logging.getLogger("velo")


def publish(tensors: Mapping[str, Any], name: str, *, base: Optional[str] = None, node: Optional[Node] = None) -> str:
    """Stores tensors of numpy or torch as a new version of a name, and returns the id of the version.

    The file is written to the temporary directory first, which needs space for it.

    :param base: an earlier version. Nodes that have it fetch only what differs.
    :raises VeloError: its ``code`` identifies the cause.
    """
    with tempfile.TemporaryDirectory(prefix="velo-") as folder:
        path = Path(folder) / "model.safetensors"
        with path.open("wb") as file:
            safetensors.write(file, tensors)
        return files.put(path, name, base=base, node=node)


def follow(
    name: str, framework: str = "torch", *, every: float = 1.0, wait: float = DEFAULT_WAIT_S, node: Optional[Node] = None
) -> Iterator[Dict[str, Any]]:
    """Yields all tensors of the current version of a name, and then those that changed in each new version.

    It runs until the caller stops. A version that is replaced before it was fetched is left out. The tensors are those of
    :func:`velo.load_file`.

    :param every: the polling interval in seconds.
    :param wait: how many seconds to wait for a node that has the content, and for this node if it restarts.
    """
    make = safetensors.tensor_factory(framework)
    source = Source(node or Node(), wait)
    present, old = None, _Version({}, None, memoryview(b""))
    lost_since: Optional[float] = None
    while True:
        try:
            id = str(source.node.ask("GET", f"/v1/refs/{in_url(name)}")["id"])
            new = old if id == present else _Version.fetch(source, id)
            lost_since = None
        except (NotFoundError, UnreachableError):
            # The node may restart, and a version may be removed while it is fetched.
            lost_since = lost_since or time.monotonic()
            if present is None or time.monotonic() - lost_since >= wait:
                raise
            new = old
        if new is not old:
            changed = [tensor for tensor in new.tensors.values() if not new.has_same(old, tensor)]
            assert new.file is not None
            yield {tensor.name: make(new.file, tensor) for tensor in changed}
            present, old = id, new
        pause(every)


class _Version:
    def __init__(self, tensors: Dict[str, TensorInfo], file: Optional[MappedFile], published: memoryview) -> None:
        self.tensors = tensors
        self.file = file
        # A second mapping, because the caller may change the tensors in `file`.
        self.published = published

    @classmethod
    def fetch(cls, source: Source, id: str) -> _Version:
        if not id.startswith("blob:"):
            raise NotFoundError(f"{id} is a directory: only names that velo.publish has set can be followed", "not_found")
        with tempfile.TemporaryDirectory(prefix="velo-") as folder:
            # The command applies a delta to the previous version if possible.
            try:
                files.get(id, f"{folder}/weights", link=True, wait=source.wait, node=source.node)
            except VeloError as error:
                # Hard links fail across file systems, for example. The content is then fetched below.
                if error.code != "failed":
                    raise
                _log.info("%s is fetched without a delta: %s", id, error)
        extent = contents.fetch(source, id)
        with contents.File(extent) as opened:
            file, published = MappedFile(extent.map(writable=True), extent.offset), opened.mmap()
        return cls({tensor.name: tensor for tensor in safetensors.read_header(published)}, file, published)

    def has_same(self, other: _Version, tensor: TensorInfo) -> bool:
        """Whether another version has the same tensor."""
        before = other.tensors.get(tensor.name)
        if before is None or (before.type, before.shape) != (tensor.type, tensor.shape):
            return False
        ours, theirs = self.published[tensor.start : tensor.end], other.published[before.start : before.end]
        parts = range(0, len(ours), _COMPARED_BYTES)
        return all(bytes(ours[at : at + _COMPARED_BYTES]) == bytes(theirs[at : at + _COMPARED_BYTES]) for at in parts)
