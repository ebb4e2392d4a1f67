"""Read-only shared mappings for the engines' loaders.

A driver that pins private writable pages copies each of them first. But torch has no read-only tensors, and some models
change a tensor while they load it. So a mapping becomes private before the first such write, which would otherwise crash.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import threading
import warnings
import weakref
from typing import Any, Dict, List, Optional, Sequence

# Python lacks the first, and has the second since 3.13. The numbers are those of x86 and ARM.
_MAP_FIXED = 0x10
MAP_NORESERVE: int = getattr(mmap, "MAP_NORESERVE", 0x4000)
# The methods that write without an underscore at the end of their name, or that expose the memory to other code.
_WRITERS = {
    *(f"__i{name}__" for name in ("add", "sub", "mul", "div", "truediv", "floordiv", "mod", "pow", "and", "or", "xor")),
    *("__ilshift__", "__irshift__", "__setitem__", "__array__", "__dlpack__", "numpy"),
}

_mappings: weakref.WeakSet[SharedMapping] = weakref.WeakSet()
_lock = threading.Lock()


class SharedMapping(mmap.mmap):
    """A read-only mapping that can become private and writable at the same address."""

    def __new__(cls, descriptor: int, size: int, offset: int) -> SharedMapping:
        """Maps a range that begins at a page."""
        return super().__new__(cls, descriptor, size, flags=mmap.MAP_SHARED, prot=mmap.PROT_READ, offset=offset)

    def __init__(self, descriptor: int, size: int, offset: int) -> None:
        self._descriptor = os.dup(descriptor)
        self._offset = offset
        self._is_writable = False
        weakref.finalize(self, os.close, self._descriptor)
        with _lock:
            _mappings.add(self)

    @functools.cached_property
    def address(self) -> int:
        """The start of the mapping."""
        import numpy

        return int(numpy.frombuffer(self, "uint8").ctypes.data)

    def set_writable(self, is_writable: bool) -> None:
        """Replaces the pages by private or shared ones. The latter discards all changes."""
        with _lock:
            if is_writable == self._is_writable:
                return
            remap = ctypes.CDLL(None, use_errno=True).mmap
            remap.restype = ctypes.c_void_p
            remap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
            protection = mmap.PROT_READ | (mmap.PROT_WRITE if is_writable else 0)
            flags = _MAP_FIXED | (mmap.MAP_PRIVATE | MAP_NORESERVE if is_writable else mmap.MAP_SHARED)
            if remap(self.address, len(self), protection, flags, self._descriptor, self._offset) != self.address:
                raise OSError(ctypes.get_errno(), "cannot map the weights again")
            self._is_writable = is_writable


def allow_writes_to(tensors: Sequence[Any]) -> None:
    """Makes the mappings writable that a model has kept as the memory of these tensors."""
    addresses = [tensor.data_ptr() for tensor in tensors if tensor.is_cpu]
    with _lock:
        mappings = list(_mappings)
    for mapping in mappings:
        if any(0 <= address - mapping.address < len(mapping) for address in addresses):
            mapping.set_writable(True)


def guarded_tensor(memory: memoryview, dtype: Any) -> Any:
    """Returns a part of a :class:`SharedMapping` as a tensor of torch that may be changed."""
    import torch

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given buffer is not writable")
        return _guard(torch.frombuffer(memory, dtype=dtype), memory.obj)


def _guard(tensor: Any, mapping: Any) -> Any:
    guarded = tensor.as_subclass(_guarded_type())
    guarded.velo_mapping = mapping
    return guarded


def _may_write(function: Any, arguments: Sequence[Any], options: Dict[str, Any]) -> List[Any]:
    """Returns the arguments that a call may change. The operators of an engine may change any."""
    name = getattr(function, "__name__", "")
    if type(function).__module__ == "torch._ops":
        return [arguments, options]
    is_in_place = name in _WRITERS or options.get("inplace") or (name.endswith("_") and not name.endswith("__"))
    return [(arguments[:1] or options) if is_in_place else None, options.get("out")]


@functools.cache
def _guarded_type() -> Any:
    import torch
    from torch.utils._pytree import tree_leaves, tree_map_only

    def mappings_of(values: Any) -> List[SharedMapping]:
        return [value.velo_mapping for value in tree_leaves(values) if hasattr(value, "velo_mapping")]

    class Guarded(torch.Tensor):  # type: ignore[misc]
        """A view of a shared mapping. Results with memory of their own are plain tensors."""

        @classmethod
        def __torch_function__(cls, function: Any, _: Any, args: Any = (), kwargs: Optional[Dict[str, Any]] = None) -> Any:
            def guard_view(tensor: Any) -> Any:
                for mapping in mappings_of([args, kwargs]) if type(tensor) is torch.Tensor and tensor.is_cpu else ():
                    if 0 <= tensor.data_ptr() - mapping.address < len(mapping):
                        return _guard(tensor, mapping)
                return tensor

            for mapping in mappings_of(_may_write(function, args, kwargs or {})):
                mapping.set_writable(True)
            with torch._C.DisableTorchFunctionSubclass():
                return tree_map_only(torch.Tensor, guard_view, function(*args, **(kwargs or {})))

    return Guarded
