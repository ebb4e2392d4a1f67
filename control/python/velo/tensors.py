"""Loads tensors of safetensors files.

They are mapped from the store of the node, so all processes of a host share one copy in memory.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import TYPE_CHECKING, Any, Callable, Dict, Iterator, List, Literal, Mapping, NamedTuple, Optional, Tuple, overload

from . import contents, shards, transfers
from .contents import Extent
from .errors import InvalidError, NotFoundError
from .imports import Import, ListedUrl
from .incoming import Narrow, Select, incoming_tensors
from .node import Node
from .progress import OnProgress
from .publishing import is_distributed
from .reads import Reader, takes_plans
from .safetensors import TensorFactory, TensorInfo, tensor_factory
from .transfers import DEFAULT_WAIT_S, Source
from .trees import Entry, Tree

if TYPE_CHECKING:
    import numpy
    import torch

_FindFiles = Callable[[Source, Tree, str, str], List[str]]


@overload
def load_file(
    what: str,
    framework: Literal["numpy"] = ...,
    *,
    select: Optional[Select] = ...,
    wait: float = ...,
    progress: Optional[OnProgress] = ...,
    node: Optional[Node] = ...,
) -> Dict[str, numpy.ndarray[Any, Any]]: ...


@overload
def load_file(
    what: str,
    framework: Literal["torch"],
    *,
    select: Optional[Select] = ...,
    wait: float = ...,
    progress: Optional[OnProgress] = ...,
    node: Optional[Node] = ...,
) -> Dict[str, torch.Tensor]: ...


def load_file(
    what: str,
    framework: str = "numpy",
    *,
    select: Optional[Select] = None,
    wait: float = DEFAULT_WAIT_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> Dict[str, Any]:
    """Loads all tensors of a safetensors file, of an index with its files, or of a directory.

    Content that is not on this node is fetched first. The tensors are mapped memory, which all processes of the host
    share. They may be changed: the changes stay in this process.

    :param what: a name or an id, ``NAME/PATH`` for something in a directory, or a URL.
    :param framework: ``numpy`` or ``torch``.
    :param select: says by its name whether a tensor is needed. Only these are fetched.
    :param wait: how many seconds to wait for a node that has the content.
    :param progress: a callback for progress updates.
    :raises VeloError: its ``code`` identifies the cause.
    """
    make = tensor_factory(framework)
    source = Source(node or Node(), wait, progress)
    return dict(_open_stream(source, what, shards.weight_paths, make, select, for_engine=False))


def stream_file(
    what: str,
    framework: str = "torch",
    *,
    select: Optional[Select] = None,
    wait: float = DEFAULT_WAIT_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> Iterator[Tuple[str, Any]]:
    """Yields the same tensors as :func:`load_file` one by one with their names, each as soon as it has arrived."""
    make = tensor_factory(framework)
    source = Source(node or Node(), wait, progress)
    yield from _open_stream(source, what, shards.weight_paths, make, select, for_engine=False)


def load_into(
    what: str,
    buffers: Mapping[str, Any],
    *,
    wait: float = DEFAULT_WAIT_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> None:
    """Fills the caller's tensors, such as pinned ones, with those of the same names. Only these are fetched.

    Each tensor is copied once, as soon as it has arrived. After an error, some of the buffers may have been filled.

    :param buffers: tensors of torch on any device, or arrays of numpy. Shapes must be those of the stored ones, and so
        must types, except that a float may be wider. Tied buffers need to be stored under only one of their names.
        A DTensor gets the shard of this rank, and only the rows of that shard are fetched.
    :raises VeloError: its ``code`` identifies the cause.
    """
    is_torch = {hasattr(buffer, "copy_") for buffer in buffers.values()}
    if len(is_torch) > 1:
        raise InvalidError("the buffers mix torch and numpy: fill each kind with its own call", "invalid")
    for name, buffer in buffers.items():
        if getattr(buffer, "is_meta", False):
            raise InvalidError(f"the buffer of {name} is on the device meta: call `to_empty` on its model first", "invalid")
    framework, missing = "torch" if True in is_torch else "numpy", set(buffers)
    shards_of_rank: Dict[str, List[slice]] = {}

    def narrow(tensor: TensorInfo) -> Optional[TensorInfo]:
        buffer = buffers.get(tensor.name)
        if buffer is None:
            return None
        slices = _local_slices(buffer) if is_distributed(buffer) and tuple(buffer.shape) == tensor.shape else None
        if not slices or tensor.start == tensor.end:
            return tensor
        shards_of_rank[tensor.name] = slices
        return tensor.rows(slices[0].start, slices[0].stop)

    users = Counter(map(_place, buffers.values()))
    tied: Dict[Tuple[Any, ...], Any] = {}
    source, make = Source(node or Node(), wait, progress), tensor_factory(framework)
    for name, tensor in _open_stream(source, what, shards.weight_paths, make, buffers.__contains__, False, narrow):
        buffer, slices = buffers[name], shards_of_rank.get(name)
        shape = buffer.shape if slices else tensor.shape
        if buffer.shape != shape or not _holds(buffer.dtype, tensor.dtype):
            stored, given = f"{tensor.dtype} {list(shape)}", f"{buffer.dtype} {list(buffer.shape)}"
            raise InvalidError(f"{name} of {what} is {stored}, but its buffer is {given}", "invalid")
        if users[_place(buffer)] > 1:
            first = tied.setdefault(_place(buffer), tensor)
            # Empty shards have one address, whether they are tied or not.
            _check_tie(what, name, tensor, tensor if is_distributed(buffer) and not buffer.to_local().numel() else first)
        if slices:
            part = (slice(None), *slices[1:])
            buffer.detach().to_local().copy_(tensor[part])
        elif is_distributed(buffer):
            from torch.distributed.tensor import distribute_tensor

            # Every rank has the whole tensor, so no rank needs to send it.
            buffer.detach().copy_(distribute_tensor(tensor, buffer.device_mesh, buffer.placements, src_data_rank=None))
        elif framework == "torch":
            buffer.detach().copy_(tensor)
        else:
            buffer[...] = tensor
        missing.remove(name)
    _require(what, [name for name in missing if _place(buffers[name]) not in tied])


def load_model(
    what: str, model: Any, *, wait: float = DEFAULT_WAIT_S, progress: Optional[OnProgress] = None, node: Optional[Node] = None
) -> None:
    """Makes the tensors of :func:`load_file` the weights of a module of torch, without a copy. Tied weights stay tied.

    :raises VeloError: its ``code`` identifies the cause. The model is unchanged if a tensor is missing.
    """
    own = model.state_dict(keep_vars=True)
    loaded = load_file(what, "torch", wait=wait, progress=progress, node=node)
    unused = loaded.keys() - own.keys()
    if unused:
        logging.getLogger("velo").warning("The model ignores %d tensors of %s, such as %s", len(unused), what, min(unused))
    new: Dict[int, Any] = {}
    for name in filter(loaded.__contains__, own):
        tensor = loaded[name]
        if tensor.shape != own[name].shape:
            raise InvalidError(f"{name} of {what} is {list(tensor.shape)}, but the model has {list(own[name].shape)}", "invalid")
        if not own[name].is_cpu or is_distributed(own[name]):
            raise InvalidError(f"{name} of the model is no plain tensor on the CPU: use velo.load_into", "invalid")
        _check_tie(what, name, tensor, new.setdefault(id(own[name]), tensor))
    _require(what, [name for name, tensor in own.items() if id(tensor) not in new])
    # The parameters stay the same objects, because an optimizer may have them.
    for tensor in own.values():
        tensor.data = new[id(tensor)]


def _check_tie(what: str, name: str, tensor: Any, other: Any) -> None:
    if tensor is not other and not (tensor == other).all():
        raise InvalidError(f"{name} is tied to another tensor, but they differ in {what}: untie them", "invalid")


def _holds(buffer: Any, stored: Any) -> bool:
    """Whether a type has all values of another. Floats of 8 bits mean nothing without their scales."""
    are_floats = "float" in str(buffer) and "float" in str(stored)
    return bool(buffer == stored or (are_floats and buffer.itemsize > stored.itemsize > 1))


def _place(buffer: Any) -> Tuple[Any, ...]:
    """Returns a value that is equal for tied buffers."""
    if not hasattr(buffer, "data_ptr"):
        return buffer.ctypes.data, buffer.shape, buffer.strides
    local = buffer.to_local() if is_distributed(buffer) else buffer
    return local.device, local.data_ptr(), buffer.shape, local.stride()


def _require(what: str, missing: List[str]) -> None:
    if missing:
        raise NotFoundError(f"{what} lacks {len(missing)} of the tensors, the first is {min(missing)}", "not_found")


def _local_slices(buffer: Any) -> Optional[List[slice]]:
    """Returns the part of each dimension that this rank has of a DTensor. None if that is not one block."""
    from torch.distributed.tensor import Replicate, Shard

    mesh, slices = buffer.device_mesh, [slice(0, length) for length in buffer.shape]
    coordinates = mesh.get_coordinate()
    if coordinates is None or any(type(placement) not in (Replicate, Shard) for placement in buffer.placements):
        return None
    for at, placement in enumerate(buffer.placements):
        if isinstance(placement, Shard):
            # The rule of `torch.chunk`: the last shards may be shorter, or empty.
            whole = slices[placement.dim]
            length = -((whole.start - whole.stop) // mesh.size(at))
            start = min(whole.start + coordinates[at] * length, whole.stop)
            slices[placement.dim] = slice(start, min(start + length, whole.stop))
    return slices if tuple(part.stop - part.start for part in slices) == tuple(buffer.to_local().shape) else None


def stream_in_order(
    source: Source,
    what: str,
    framework: str,
    prefer_mistral: bool,
    select: Optional[Select] = None,
    is_unused: Optional[Select] = None,
) -> Iterator[Tuple[str, Any]]:
    """Streams tensors in the order of the engines' own loaders: file by file, and by name within a file.

    Models rely on this order, for example to pair an FP8 weight with its scale. The files are selected
    before this returns, so that a wrong name fails before an engine discards its present weights. A file is left out if
    ``is_unused`` accepts all its tensors, unless that leaves none. The mappings are shared.
    """

    def find_files(source: Source, tree: Tree, path: str, what: str) -> List[str]:
        paths = shards.Layouts.find(source, tree, path, what).choose(prefer_mistral)
        return paths if is_unused is None else shards.needed_paths(source, tree, paths, lambda name: not is_unused(name)) or paths

    return _open_stream(source, what, find_files, tensor_factory(framework), select, for_engine=True)


def _open_stream(
    source: Source,
    what: str,
    find_files: _FindFiles,
    make: TensorFactory,
    select: Optional[Select],
    for_engine: bool,
    narrow: Optional[Narrow] = None,
) -> Iterator[Tuple[str, Any]]:
    if select is not None and not callable(select):
        raise InvalidError("select must be a function of a tensor's name, such as `lambda name: name in names`", "invalid")

    def find_needed(source: Source, tree: Tree, path: str, what: str) -> List[str]:
        paths = find_files(source, tree, path, what)
        return paths if select is None else shards.needed_paths(source, tree, paths, select)

    def selected(tensor: TensorInfo) -> Optional[TensorInfo]:
        return tensor if select is not None and select(tensor.name) else None

    def stream() -> Iterator[Tuple[str, Any]]:
        with Reader(source, weights.tree, listing, is_shared=for_engine, copies=for_engine or narrow is not None) as reader:
            parts = None if select is None else narrow or selected
            yield from _unique(what, incoming_tensors(reader, weights.files, make, parts, by_name=for_engine))

    # The ranges of a running import have no id yet, with which the client of a server could verify them.
    is_listed = transfers.is_url(what) and takes_plans(source.node)
    content = transfers.with_credentials(source, what, Import.start) if is_listed else what
    if isinstance(what, ListedUrl) and (isinstance(content, str) or content.versions(what.versions) != what.versions):
        raise NotFoundError(f"{what} has changed since its folder was written: repeat the command that wrote it", "not_found")
    if isinstance(content, str):
        listing, weights = None, Weights.find(source, content, find_needed)
    elif tree := content.tree():
        listing, weights = content, Weights.of_tree(source, tree, find_needed(source, tree, "", what))
    else:
        listing, weights = content, Weights(None, [content.file()])
    return stream()


def _unique(what: str, tensors: Iterator[Tuple[str, Any]]) -> Iterator[Tuple[str, Any]]:
    seen = set()
    for name, tensor in tensors:
        if name in seen:
            raise InvalidError(f"several files of {what} have the tensor {name}: load one of them", "invalid")
        seen.add(name)
        yield name, tensor


class Weights(NamedTuple):
    """The safetensors files of a model, and the tree that contains them, if any."""

    tree: Optional[Tree]
    files: List[Entry]

    @classmethod
    def find(cls, source: Source, what: str, find_files: _FindFiles = shards.weight_paths) -> Weights:
        """Resolves a name, an id or a URL, and selects its files."""
        resolved = transfers.find(source, what)
        if resolved.id.startswith("blob:"):
            if resolved.path:
                raise NotFoundError(f"{resolved.id} is a file and has no {resolved.path!r} in it", "not_found")
            return cls(None, [Entry(what, "file", 0, resolved.id, what)])
        tree = Tree.read(source, resolved.id)
        return cls.of_tree(source, tree, find_files(source, tree, resolved.path, what))

    @classmethod
    def of_tree(cls, source: Source, tree: Tree, paths: List[str]) -> Weights:
        """Selects these files of a tree."""
        return cls(tree, [contents.follow(source, tree, path) for path in paths])

    def fetch(self, source: Source) -> List[Extent]:
        """Opens all files, fetching the missing ones first."""
        if self.tree is None:
            return [contents.fetch(source, file.id or "") for file in self.files]
        return contents.fetch_entries(source, self.tree, self.files)
