"""Reads the format ``safetensors`` from mapped memory: https://huggingface.co/docs/safetensors."""

from __future__ import annotations

import itertools
import json
import math
from typing import Any, BinaryIO, Callable, Dict, Iterator, List, Mapping, NamedTuple, Optional, Tuple

from .errors import InvalidError
from .sharing import guarded_tensor

_MAX_HEADER_BYTES = 100_000_000


class _Type(NamedTuple):
    """The size of a value, and the name of the type in numpy and torch, if they have one."""

    bits: int
    name: Optional[str]
    packed: int = 1
    """Values per element of a tensor. The shape in a header counts values."""


_TYPES = {
    "BOOL": _Type(8, "bool"),
    "U8": _Type(8, "uint8"),
    "I8": _Type(8, "int8"),
    "U16": _Type(16, "uint16"),
    "I16": _Type(16, "int16"),
    "U32": _Type(32, "uint32"),
    "I32": _Type(32, "int32"),
    "U64": _Type(64, "uint64"),
    "I64": _Type(64, "int64"),
    "F16": _Type(16, "float16"),
    "BF16": _Type(16, "bfloat16"),
    "F32": _Type(32, "float32"),
    "F64": _Type(64, "float64"),
    "C64": _Type(64, "complex64"),
    "F8_E4M3": _Type(8, "float8_e4m3fn"),
    "F8_E5M2": _Type(8, "float8_e5m2"),
    "F8_E8M0": _Type(8, "float8_e8m0fnu"),
    "F8_E4M3FNUZ": _Type(8, "float8_e4m3fnuz"),
    "F8_E5M2FNUZ": _Type(8, "float8_e5m2fnuz"),
    "F6_E2M3": _Type(6, None),
    "F6_E3M2": _Type(6, None),
    "F4": _Type(4, "float4_e2m1fn_x2", packed=2),
}


class TensorInfo(NamedTuple):
    """A tensor as the header describes it. ``start`` and ``end`` are file offsets."""

    name: str
    type: str
    shape: Tuple[int, ...]
    start: int
    end: int

    def rows(self, first: int, end: int) -> TensorInfo:
        """Describes a range of the first dimension of a tensor that is not empty."""
        row_bytes = (self.end - self.start) // self.shape[0]
        return self._replace(
            shape=(end - first, *self.shape[1:]), start=self.start + first * row_bytes, end=self.start + end * row_bytes
        )


class MappedFile(NamedTuple):
    """A file in memory. ``offset`` is its distance from a page boundary."""

    memory: memoryview
    offset: int


TensorFactory = Callable[[MappedFile, TensorInfo], Any]


def header_end(first: memoryview) -> int:
    """Returns the end offset of the header, given the first eight bytes of a file."""
    size = int.from_bytes(first[:8], "little")
    if len(first) < 8 or size > _MAX_HEADER_BYTES:
        raise InvalidError("this is no file in the format safetensors", "invalid")
    return 8 + size


def read_header(file: memoryview, size: Optional[int] = None) -> List[TensorInfo]:
    """Returns the tensors of a file, sorted by offset. With its ``size``, the header is enough."""
    end = header_end(file)
    if end > len(file):
        raise InvalidError("a safetensors file ends within its header", "invalid")
    try:
        header: Dict[str, Any] = json.loads(bytes(file[8:end]))
        header.pop("__metadata__", None)
        found = [_tensor_info(name, fields, end) for name, fields in header.items()]
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise InvalidError(f"the header of a safetensors file cannot be read: {error}", "invalid") from error
    for tensor in found:
        if tensor.end > (len(file) if size is None else size):
            raise InvalidError(f"the tensor {tensor.name} goes beyond the end of its file", "invalid")
    return sorted(found, key=lambda tensor: tensor.start)


def _tensor_info(name: str, fields: Dict[str, Any], base: int) -> TensorInfo:
    start, end = fields["data_offsets"]
    shape = tuple(int(length) for length in fields["shape"])
    if fields["dtype"] not in _TYPES:
        raise ValueError(f"{name} has the unknown type {fields['dtype']}")
    if start < 0 or min(shape, default=0) < 0 or 8 * (end - start) != math.prod(shape) * _TYPES[fields["dtype"]].bits:
        raise ValueError(f"{name} has {end - start} bytes, which is not what its shape takes")
    return TensorInfo(name, fields["dtype"], shape, base + start, base + end)


def write(file: BinaryIO, tensors: Mapping[str, Any]) -> None:
    """Writes tensors of numpy or torch as a file."""
    file.writelines(serialize(tensors)[1])


def serialize(tensors: Mapping[str, Any], min_size: int = 0) -> Tuple[int, Iterator[memoryview]]:
    """Returns the size and the bytes of a file. Tensors are copied from their device one at a time.

    Equal names, types and shapes give equal offsets, so that versions of the same weights can be compared.
    Spaces in the header extend a file to ``min_size``.
    """
    names = {kind.name: name for name, kind in _TYPES.items()}
    header: Dict[str, Any] = {}
    at = 0
    # Large elements first, so that all tensors are aligned.
    order = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))
    for name in order:
        kind = str(tensors[name].dtype).replace("torch.", "")
        if kind not in names:
            raise InvalidError(f"safetensors has no type {kind} for {name}", "invalid")
        shape, packed = list(tensors[name].shape), _TYPES[names[kind]].packed
        size = math.prod(shape) * tensors[name].dtype.itemsize
        if packed > 1:
            shape[-1:] = [math.prod(shape[-1:]) * packed]
        header[name] = {"dtype": names[kind], "shape": shape, "data_offsets": [at, at + size]}
        at += size
    text = json.dumps(header).encode()
    text += b" " * (min_size - 8 - len(text) - at)
    text += b" " * (-len(text) % 8)
    start = memoryview(len(text).to_bytes(8, "little") + text)
    return len(start) + at, itertools.chain([start], (_bytes_of(tensors[name]) for name in order))


def _bytes_of(tensor: Any) -> Any:
    """Returns the bytes of a tensor in row-major order."""
    if hasattr(tensor, "detach"):
        import torch

        # Not `reshape`: it keeps any stride of a tensor with one element, which `view` refuses.
        plain = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
        return plain.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy().data
    import numpy

    return numpy.ascontiguousarray(tensor).reshape(-1).view("uint8").data


def tensor_factory(framework: str) -> TensorFactory:
    """Returns a factory for ``numpy`` or ``torch`` tensors that are backed by mapped memory."""
    if framework == "numpy":
        return _numpy()
    if framework == "torch":
        return _torch()
    raise InvalidError(f"the framework is numpy or torch, not {framework!r}", "invalid")


def _numpy() -> TensorFactory:
    import numpy

    def make(file: MappedFile, tensor: TensorInfo) -> Any:
        name, size, shape = _elements(tensor)
        if _TYPES[tensor.type].packed > 1:
            raise InvalidError(f"numpy has no packed type {tensor.type} for {tensor.name}: use framework='torch'", "invalid")
        kind = name
        if not hasattr(numpy, name):
            try:
                import ml_dtypes

                kind = getattr(ml_dtypes, name)
            except (ImportError, AttributeError):
                message = f"numpy has no type {name} for {tensor.name}: install or update ml_dtypes, or use framework='torch'"
                raise InvalidError(message, "invalid") from None
        return numpy.frombuffer(_aligned(file, tensor, size), kind).reshape(shape)

    return make


def _torch() -> TensorFactory:
    import torch

    def make(file: MappedFile, tensor: TensorInfo) -> Any:
        name, size, shape = _elements(tensor)
        kind = getattr(torch, name, None)
        if kind is None:
            message = f"this release of torch has no type {name} for {tensor.name}: install a newer one"
            raise InvalidError(message, "invalid")
        if tensor.start == tensor.end:
            return torch.empty(shape, dtype=kind, device="cpu")
        memory = memoryview(_aligned(file, tensor, size))
        return (guarded_tensor(memory, kind) if memory.readonly else torch.frombuffer(memory, dtype=kind)).reshape(shape)

    return make


def _elements(tensor: TensorInfo) -> Tuple[str, int, Tuple[int, ...]]:
    """Returns the type name, the bytes per element and the shape that a tensor has in a framework."""
    (bits, name, packed), shape = _TYPES[tensor.type], tensor.shape
    if name is None or (packed > 1 and shape[-1] % packed):
        message = f"numpy and torch cannot represent {tensor.name} ({tensor.type}, {shape}): read its bytes with velo.open"
        raise InvalidError(message, "invalid")
    return name, bits * packed // 8, (*shape[:-1], shape[-1] // packed) if shape else ()


def _aligned(file: MappedFile, tensor: TensorInfo, size: int) -> Any:
    """Returns the bytes of a tensor, copying them only if they are not aligned to ``size``."""
    part = file.memory[tensor.start : tensor.end]
    return part if (file.offset + tensor.start) % size == 0 else bytearray(part)
