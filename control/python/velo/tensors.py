"""Loads tensors of safetensors files.

They are mapped from the store of the node, so all processes of a host share one copy in memory.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Callable, Dict, Generator, Iterator, List, Literal, NamedTuple, Optional, Tuple, overload

from . import contents, shards, transfers
from .contents import Extent
from .errors import CancelledError, InvalidError, NotFoundError
from .imports import Import
from .local import ProtocolMismatch, Velod
from .node import Node
from .progress import OnProgress
from .safetensors import MappedFile, TensorFactory, TensorInfo, header_end, read_header, tensor_factory
from .transfers import DEFAULT_WAIT_S, Source
from .trees import Entry, Tree
from .waiting import pause

if TYPE_CHECKING:
    import numpy
    import torch

_MIN_POLL_INTERVAL_S = 0.005

_Select = Callable[[Source, Tree, str, str], List[str]]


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
    wait: float = DEFAULT_WAIT_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> Dict[str, Any]:
    """Loads all tensors of a safetensors file, of an index with its files, or of a directory.

    Content that is not on this node is fetched first. The tensors are mapped memory, which all processes of the host
    share. They may be changed: the changes stay in this process.

    :param what: a name or an id, ``NAME/PATH`` for something in a directory, or a URL.
    :param framework: ``numpy`` or ``torch``.
    :param wait: how many seconds to wait for a node that has the content.
    :param progress: a callback for progress updates.
    :raises VeloError: its ``code`` identifies the cause.
    """
    make = tensor_factory(framework)
    source = Source(node or Node(), wait, progress)
    return dict(_unique(what, _complete(source, Weights.find(source, what), make)))


def stream_file(
    what: str,
    framework: str = "torch",
    *,
    wait: float = DEFAULT_WAIT_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> Iterator[Tuple[str, Any]]:
    """Yields the same tensors as :func:`load_file` one by one with their names, each as soon as it has arrived."""
    make = tensor_factory(framework)
    source = Source(node or Node(), wait, progress)
    yield from _open_stream(source, what, shards.weight_paths, make, ordered=False)


def stream_in_order(source: Source, what: str, framework: str, prefer_mistral: bool) -> Iterator[Tuple[str, Any]]:
    """Streams tensors in the order of the engines' own loaders: file by file, and by name within a file.

    Models rely on this order, for example to pair an FP8 weight with its scale. The files are selected
    before this returns, so that a wrong name fails before an engine discards its present weights.
    """

    def select(source: Source, tree: Tree, path: str, what: str) -> List[str]:
        return shards.Layouts.find(source, tree, path, what).choose(prefer_mistral)

    return _open_stream(source, what, select, tensor_factory(framework), ordered=True)


def _open_stream(source: Source, what: str, select: _Select, make: TensorFactory, ordered: bool) -> Iterator[Tuple[str, Any]]:
    content = transfers.with_credentials(source, what, Import.start) if transfers.is_url(what) else what
    if isinstance(content, str):
        return _stream(source, what, Weights.find(source, content, select), make, ordered)
    tree = content.tree()
    return _unique(what, content.tensors(select(source, tree, "", what) if tree else [""], make))


def _unique(what: str, tensors: Iterator[Tuple[str, Any]]) -> Iterator[Tuple[str, Any]]:
    seen = set()
    for name, tensor in tensors:
        if name in seen:
            raise InvalidError(f"several files of {what} have the tensor {name}: load one of them", "invalid")
        seen.add(name)
        yield name, tensor


def _complete(source: Source, weights: Weights, make: TensorFactory) -> Iterator[Tuple[str, Any]]:
    for file in contents.map_private(weights.fetch(source)):
        for tensor in read_header(file.memory):
            yield tensor.name, make(file, tensor)


def _stream(source: Source, what: str, weights: Weights, make: TensorFactory, ordered: bool) -> Iterator[Tuple[str, Any]]:
    velod: Optional[Velod] = None
    with contextlib.suppress(ProtocolMismatch):
        velod = Velod(source.node.socket)
    with velod or contextlib.nullcontext():
        # Small files are fetched at once, and so are all files from a node of another release.
        eager = [file for file in weights.files if not velod or (weights.tree and file.size <= contents.PACKED_BYTES)]
        mapped = dict(zip(eager, contents.map_private(weights._replace(files=eager).fetch(source))))
        files = [_IncomingFile(velod, file, mapped.get(file)) for file in weights.files]
        with contextlib.closing(_incoming_tensors(source, files, make, ordered)) as tensors:
            yield from _unique(what, tensors)


class Weights(NamedTuple):
    """The safetensors files of a model, and the tree that contains them, if any."""

    tree: Optional[Tree]
    files: List[Entry]

    @classmethod
    def find(cls, source: Source, what: str, select: _Select = shards.weight_paths) -> Weights:
        """Resolves a name, an id or a URL, and selects its files."""
        resolved = transfers.find(source, what)
        if resolved.id.startswith("blob:"):
            if resolved.path:
                raise NotFoundError(f"{resolved.id} is a file and has no {resolved.path!r} in it", "not_found")
            return cls(None, [Entry(what, "file", 0, resolved.id, what)])
        tree = Tree.read(source, resolved.id)
        paths = select(source, tree, resolved.path, what)
        return cls(tree, [contents.follow(source, tree, path) for path in paths])

    def fetch(self, source: Source) -> List[Extent]:
        """Opens all files, fetching the missing ones first."""
        if self.tree is None:
            return [contents.fetch(source, file.id or "") for file in self.files]
        return contents.fetch_entries(source, self.tree, self.files)


def _incoming_tensors(
    source: Source, files: List[_IncomingFile], make: TensorFactory, ordered: bool
) -> Generator[Tuple[str, Any], None, None]:
    job: Optional[transfers.Job] = None
    try:
        while files:
            started = time.monotonic()
            # The transfer of later files runs while the caller processes the first ones.
            if job is None and not all(file.open() and file.is_complete for file in files):
                job = transfers.Job(source, [file.entry.id or "" for file in files if not file.is_complete])
            moved = False
            for file in files:
                for tensor in file.ready(ordered):
                    moved = True
                    assert file.mapped is not None
                    yield tensor.name, make(file.mapped, tensor)
                if ordered and not file.is_done:
                    break
            files = [file for file in files if not file.is_done]
            if job is not None and not moved:
                if job.is_complete():
                    # Content that is still missing was evicted, and needs a new job.
                    job = None
                # Polling takes at most a fifth of the time.
                pause(max(_MIN_POLL_INTERVAL_S, 4 * (time.monotonic() - started)))
    except (GeneratorExit, CancelledError, KeyboardInterrupt):
        if job is not None:
            job.cancel()
        raise
    finally:
        for file in files:
            file.close()


class _IncomingFile:
    """A file whose tensors are yielded while it is being transferred."""

    def __init__(self, velod: Optional[Velod], entry: Entry, complete: Optional[MappedFile]) -> None:
        self.entry = entry
        self.mapped = complete
        self.is_complete = complete is not None
        self._velod = velod
        self._descriptor = -1
        self._size = 0
        self._remaining: Optional[deque[TensorInfo]] = None

    @property
    def is_done(self) -> bool:
        """Whether all tensors have been yielded."""
        return self._remaining is not None and not self._remaining

    def close(self) -> None:
        """Closes the file. Its mapping stays valid."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def ready(self, ordered: bool) -> Iterator[TensorInfo]:
        """Yields the remaining tensors that have arrived. If ``ordered``, by name up to the first missing one."""
        if not self.open():
            return
        assert self.mapped is not None
        if self._remaining is None:
            memory = self.mapped.memory
            if not self._has(0, 8) or not self._has(0, header_end(memory)):
                return
            tensors = read_header(memory)
            self._remaining = deque(sorted(tensors, key=lambda tensor: tensor.name) if ordered else tensors)
        for _ in range(len(self._remaining)):
            if self._has(self._remaining[0].start, self._remaining[0].end):
                yield self._remaining.popleft()
            elif ordered:
                return
            else:
                self._remaining.rotate(-1)
        if self.is_done:
            self.close()
            self.mapped = None

    def open(self) -> bool:
        """Maps the file if the node has at least a part of it. Returns whether it is mapped."""
        if self.mapped is not None:
            return True
        assert self._velod is not None
        try:
            opened = self._velod.open(self.entry.id or "", partial=True)
        except NotFoundError:
            return False
        self._descriptor, self._size, self.is_complete = opened.descriptor, opened.size, opened.complete
        self.mapped = MappedFile(Extent(*opened[:3]).map(writable=True), opened.offset)
        if self.is_complete:
            self.close()
        return True

    def _is_current(self, velod: Velod) -> bool:
        """Whether velod still uses the open file. Another transfer may have replaced it."""
        try:
            now = velod.open(self.entry.id or "", partial=True).descriptor
        except NotFoundError:
            return False
        try:
            return os.path.sameopenfile(self._descriptor, now)
        finally:
            os.close(now)

    def _has(self, start: int, end: int) -> bool:
        """Whether a range can be read."""
        if self.mapped is None:
            return False
        if self.is_complete or start == end:
            return True
        assert self._velod is not None
        if not self._velod.wait(self.entry.id or "", start, min(end, self._size), 0):
            return False
        if not self._is_current(self._velod):
            self.close()
            self.mapped = None
            return False
        return True
