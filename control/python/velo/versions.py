"""Versions of weights: fetches and compares them for the programs that follow a name."""

from __future__ import annotations

import mmap
import os
import time
from typing import Any, Dict, Iterable, Iterator, List, Mapping, NamedTuple, Optional, Tuple

from . import safetensors
from .errors import InvalidError, NotFoundError, UnreachableError
from .node import Node
from .publishing import publish as publish
from .safetensors import MappedFile, TensorFactory, TensorInfo
from .tensors import Weights
from .transfers import DEFAULT_WAIT_S, Source, in_url
from .waiting import pause

_COMPARED_BYTES = 1 << 20

Shapes = Mapping[str, Tuple[int, ...]]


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
    old: Optional[Version] = None
    lost_since: Optional[float] = None
    while True:
        try:
            id = str(source.node.ask("GET", f"/v1/refs/{in_url(name)}")["id"])
            new = old if old and id == old.id else Version(source, id)
            lost_since = None
        except (NotFoundError, UnreachableError):
            # The node may restart, and a version may be removed while it is fetched.
            lost_since = lost_since or time.monotonic()
            if old is None or time.monotonic() - lost_since >= wait:
                raise
            new = old
        if new is not old:
            yield dict(new.tensors(new.changed_since(old), make))
            old = new
        pause(every)


class _Tensor(NamedTuple):
    info: TensorInfo
    file: MappedFile
    published: memoryview
    """Its bytes in a second mapping, because the caller may change those in ``file``."""


class Version:
    """The mapped tensors of a safetensors file or a model directory. They stay readable after an eviction."""

    def __init__(self, source: Source, id: str) -> None:
        self.id = id
        self._tensors: Dict[str, _Tensor] = {}
        self._files: List[MappedFile] = []
        extents = Weights.find(source, id).fetch(source)
        try:
            for extent in extents:
                file, published = MappedFile(extent.map(writable=True), extent.offset), extent.map()
                self._files.append(file)
                for info in sorted(safetensors.read_header(published)):
                    if info.name in self._tensors:
                        raise InvalidError(f"several files of {id} have the tensor {info.name}", "invalid")
                    self._tensors[info.name] = _Tensor(info, file, published[info.start : info.end])
        finally:
            for extent in extents:
                os.close(extent.descriptor)
        self.shapes: Shapes = {name: tensor.info.shape for name, tensor in self._tensors.items()}
        """In the order of the engines' loaders: file by file, and by name within a file."""

    def tensors(self, names: Iterable[str], make: TensorFactory) -> Iterator[Tuple[str, Any]]:
        """Yields these tensors with their names."""
        for name in names:
            yield name, make(self._tensors[name].file, self._tensors[name].info)

    def changed_since(self, other: Optional[Version]) -> List[str]:
        """Returns the names of the tensors that another version lacks, or has with other values."""
        before = other._tensors if other else {}
        return [name for name, tensor in self._tensors.items() if name not in before or not _is_same(tensor, before[name])]

    def check_replaces(self, shapes: Shapes) -> None:
        """Raises an error unless this version overwrites all of these tensors."""
        for name, shape in shapes.items():
            if name not in self.shapes:
                raise InvalidError(f"it lacks the tensor {name}: publish all weights of the model", "invalid")
            if self.shapes[name] != shape:
                raise InvalidError(f"{name} has the shape {self.shapes[name]} instead of {shape}", "invalid")

    def check_fused(self, parameters: Iterable[str], fused: Mapping[str, List[str]]) -> None:
        """Raises an error if this version has only some parts of a parameter, such as ``q_proj`` of ``qkv_proj``."""
        for parameter in parameters:
            for module, parts in fused.items():
                names = {parameter.replace(f".{module}.", f".{part}.") for part in parts}
                missing = sorted(name for name in names if name not in self.shapes)
                if 0 < len(missing) < len(names):
                    raise InvalidError(f"it lacks the tensor {missing[0]}: publish all weights of the model", "invalid")

    def prefault(self, names: Iterable[str]) -> None:
        """Reads the pages of these tensors, so that a later copy waits neither for the disk nor for page faults."""
        import numpy

        for name in names:
            info, file, _ = self._tensors[name]
            numpy.frombuffer(file.memory, "uint8")[info.start : info.end : mmap.PAGESIZE].sum()

    def discard_changes(self) -> None:
        """Restores the published values. Some models modify tensors while they load them."""
        for file in self._files:
            assert isinstance(file.memory.obj, mmap.mmap)
            file.memory.obj.madvise(mmap.MADV_DONTNEED)


def _is_same(one: _Tensor, other: _Tensor) -> bool:
    if (one.info.type, one.info.shape) != (other.info.type, other.info.shape):
        return False
    parts = (slice(start, start + _COMPARED_BYTES) for start in range(0, len(one.published), _COMPARED_BYTES))
    try:
        import numpy
    except ImportError:
        return all(bytes(one.published[part]) == bytes(other.published[part]) for part in parts)
    # numpy releases the interpreter lock, which a serving engine needs.
    left, right = numpy.asarray(one.published), numpy.asarray(other.published)
    return all(numpy.array_equal(left[part], right[part]) for part in parts)
