"""Loads tensors of safetensors files.

They are mapped from the store of the node, so all processes of a host share one copy in memory.
"""

from __future__ import annotations

import contextlib
import fnmatch
import json
import os
import posixpath
import time
from typing import TYPE_CHECKING, Any, Dict, Generator, Iterator, List, Literal, NamedTuple, Optional, Tuple, overload

from . import contents, transfers
from .contents import Extent
from .errors import CancelledError, InvalidError, NotFoundError
from .local import OtherRelease, Velod
from .node import Node
from .progress import OnProgress
from .safetensors import Described, Make, Mapped, header_end, maker, read_header
from .transfers import PATIENCE_S, Source
from .trees import Entry, Tree
from .waiting import pause

if TYPE_CHECKING:
    import numpy
    import torch

_INDEX = ".safetensors.index.json"
_SHORTEST_PAUSE_S = 0.005


@overload
def load_file(
    what: str,
    framework: Literal["numpy"] = ...,
    *,
    wait: float = ...,
    progress: Optional[OnProgress] = ...,
    node: Optional[Node] = ...,
) -> Dict[str, numpy.ndarray[Any, Any]]: ...


@overload
def load_file(
    what: str,
    framework: Literal["torch"],
    *,
    wait: float = ...,
    progress: Optional[OnProgress] = ...,
    node: Optional[Node] = ...,
) -> Dict[str, torch.Tensor]: ...


def load_file(
    what: str,
    framework: str = "numpy",
    *,
    wait: float = PATIENCE_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> Dict[str, Any]:
    """Loads all tensors of a safetensors file, of an index with its files, or of a directory.

    Content that is not on this node is brought here first. The tensors are mapped memory, which all processes of the host
    share. They may be changed: the changes stay in this process.

    :param what: a name or an id, ``NAME/PATH`` for something in a directory, or a URL.
    :param framework: ``numpy`` or ``torch``.
    :param wait: how many seconds to wait for a node that has the content.
    :param progress: hears how far the transfer is.
    :raises VeloError: its ``code`` says what went wrong.
    """
    make = maker(framework)
    source = Source(node or Node(), wait, progress)
    return dict(_unique(what, _complete(source, _Weights.find(source, what), make)))


def stream_file(
    what: str,
    framework: str = "torch",
    *,
    wait: float = PATIENCE_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> Iterator[Tuple[str, Any]]:
    """Gives the same tensors as :func:`load_file` one by one with their names, each as soon as it has arrived."""
    make = maker(framework)
    source = Source(node or Node(), wait, progress)
    with contextlib.closing(_stream(source, _Weights.find(source, what), make)) as tensors:
        yield from _unique(what, tensors)


def _unique(what: str, tensors: Iterator[Tuple[str, Any]]) -> Iterator[Tuple[str, Any]]:
    seen = set()
    for name, tensor in tensors:
        if name in seen:
            raise InvalidError(f"several files of {what} have the tensor {name}: load one of them", "invalid")
        seen.add(name)
        yield name, tensor


def _complete(source: Source, weights: _Weights, make: Make) -> Iterator[Tuple[str, Any]]:
    for file in contents.map_private(weights.bring(source)):
        for tensor in read_header(file.memory):
            yield tensor.name, make(file, tensor)


def _stream(source: Source, weights: _Weights, make: Make) -> Generator[Tuple[str, Any], None, None]:
    velod: Optional[Velod] = None
    with contextlib.suppress(OtherRelease):
        velod = Velod(source.node.socket)
    # What is small comes at once.
    streamed = [file for file in weights.files if velod and (weights.tree is None or file.size > contents.PACKED_BYTES)]
    at_once = weights._replace(files=[file for file in weights.files if file not in streamed])
    with velod or contextlib.nullcontext():
        yield from _complete(source, at_once, make)
        if velod:
            yield from _arriving(source, velod, streamed, make)


class _Weights(NamedTuple):
    """The safetensors files that something consists of; ``tree`` is where they are, if that is a directory."""

    tree: Optional[Tree]
    files: List[Entry]

    @classmethod
    def find(cls, source: Source, what: str) -> _Weights:
        place = transfers.find(source, what)
        if place.id.startswith("blob:"):
            if place.path:
                raise NotFoundError(f"{place.id} is a file and has no {place.path!r} in it", "not_found")
            return cls(None, [Entry(what, "file", 0, place.id, what)])
        tree = Tree.read(source, place.id)
        paths = weight_paths(source, tree, place.path, what)
        return cls(tree, [contents.follow(source, tree, path) for path in paths])

    def bring(self, source: Source) -> List[Extent]:
        """Opens all of them, and brings here what is missing."""
        if self.tree is None:
            return [contents.bring(source, file.id or "") for file in self.files]
        return contents.bring_entries(source, self.tree, self.files)


def weight_paths(source: Source, tree: Tree, path: str, what: str) -> List[str]:
    """The safetensors files that a file, an index or a folder of a tree stands for. Errors call it ``what``."""
    entry = tree.entries.get(path)
    paths = _in_folder(tree, path) if entry is None or entry.kind == "directory" else [path]
    if paths and paths[0].endswith(_INDEX):
        paths = _indexed(source, tree, paths[0])
    if not paths:
        raise NotFoundError(f"{what} has no safetensors files", "not_found")
    return paths


def _in_folder(tree: Tree, folder: str) -> List[str]:
    """The index of a folder if it has one, else its files."""
    here = [path for path in tree.entries if posixpath.dirname(path) == folder]
    usual = posixpath.join(folder, f"model{_INDEX}")
    indexes = [usual] if usual in here else fnmatch.filter(here, f"*{_INDEX}")
    if len(indexes) > 1:
        raise InvalidError(f"{tree.id} has several indexes: load one of {', '.join(indexes)}", "invalid")
    return indexes or fnmatch.filter(here, "*.safetensors")


def _indexed(source: Source, tree: Tree, index: str) -> List[str]:
    """The files that an index names."""
    with contents.File(contents.open_in(source, tree, index)) as file:
        try:
            names = set(json.load(file)["weight_map"].values())
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise InvalidError(f"the index {index} cannot be read: {error!r}", "invalid") from error
    return sorted(posixpath.normpath(posixpath.join(posixpath.dirname(index), str(name))) for name in names)


def _arriving(source: Source, velod: Velod, entries: List[Entry], make: Make) -> Iterator[Tuple[str, Any]]:
    files = [_Arriving(entry) for entry in entries]
    job: Optional[transfers.Job] = None
    try:
        while files:
            began = time.monotonic()
            moved = False
            for file in files:
                for tensor in file.ready(velod):
                    moved = True
                    assert file.mapped is not None
                    yield tensor.name, make(file.mapped, tensor)
            files = [file for file in files if not file.is_done]
            if job is None and any(not file.is_complete for file in files):
                job = transfers.Job(source, [file.entry.id or "" for file in files])
            elif job is not None and not moved:
                if job.is_complete():
                    # What is still missing was evicted since: it is brought again.
                    job = None
                # Questions about what has arrived take at most a fifth of the time.
                pause(max(_SHORTEST_PAUSE_S, 4 * (time.monotonic() - began)))
    except (GeneratorExit, CancelledError, KeyboardInterrupt):
        if job is not None:
            job.cancel()
        raise
    finally:
        for file in files:
            file.close()


class _Arriving:
    """A file of which some tensors have been given out and others are on their way."""

    def __init__(self, entry: Entry) -> None:
        self.entry = entry
        self.mapped: Optional[Mapped] = None
        self.is_complete = False
        self._descriptor = -1
        self._size = 0
        self._left: Optional[List[Described]] = None

    @property
    def is_done(self) -> bool:
        """Whether all tensors have been given out."""
        return self._left == []

    def close(self) -> None:
        """Closes the file. Its memory stays for those who use it."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def ready(self, velod: Velod) -> Iterator[Described]:
        """Tensors that are there and were not given out."""
        if self.mapped is None and not self._open(velod):
            return
        assert self.mapped is not None
        if self._left is None:
            memory = self.mapped.memory
            if not self._has(velod, 0, 8) or not self._has(velod, 0, header_end(memory)):
                return
            self._left = read_header(memory)
        for tensor in list(self._left):
            if self._has(velod, tensor.start, tensor.end):
                self._left.remove(tensor)
                yield tensor
        if self.is_done:
            self.close()

    def _open(self, velod: Velod) -> bool:
        try:
            opened = velod.open(self.entry.id or "", partial=True)
        except NotFoundError:
            return False
        self._descriptor, self._size, self.is_complete = opened.descriptor, opened.size, opened.complete
        self.mapped = Mapped(Extent(*opened[:3]).map(writable=True), opened.offset)
        return True

    def _is_current(self, velod: Velod) -> bool:
        """Whether velod still uses the open file. Another transfer may have taken its place."""
        try:
            now = velod.open(self.entry.id or "", partial=True).descriptor
        except NotFoundError:
            return False
        try:
            return os.path.sameopenfile(self._descriptor, now)
        finally:
            os.close(now)

    def _has(self, velod: Velod, start: int, end: int) -> bool:
        """Whether a range can be read."""
        if self.is_complete or start == end:
            return True
        if self.mapped is None:
            return False
        if not velod.wait(self.entry.id or "", start, min(end, self._size), 0):
            return False
        if not self._is_current(velod):
            self.close()
            self.mapped = None
            return False
        return True
