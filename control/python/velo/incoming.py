"""Yields the tensors of files while these are transferred."""

from __future__ import annotations

from collections import deque
from typing import Any, Callable, Iterator, List, Optional, Tuple

from .planned import PlannedFile
from .reads import Reader
from .safetensors import TensorFactory, TensorInfo, header_end, read_header
from .trees import Entry

Select = Callable[[str], bool]
"""Says by its name whether a tensor is needed."""

Narrow = Callable[[TensorInfo], Optional[TensorInfo]]
"""Returns the part of a tensor that is needed, if any."""


def read_headers(reader: Reader, entries: List[Entry]) -> List[Tuple[bytes, int]]:
    """Fetches only the headers of files. Returns each with the size of its file."""
    reader.plan([PlannedFile(entry, [(0, 8)]) for entry in entries], reports_progress=False)
    headers = []
    for _ in entries:
        headers.append(_read_header(reader))
        reader.finish(has_copied=True)
    return headers


def incoming_tensors(
    reader: Reader, entries: List[Entry], make: TensorFactory, narrow: Optional[Narrow], by_name: bool
) -> Iterator[Tuple[str, Any]]:
    """Yields tensors file by file, and within a file by their offsets or their names."""

    def in_order(header: bytes, size: int) -> List[TensorInfo]:
        tensors = read_header(memoryview(header), size)
        return sorted(tensors, key=lambda tensor: tensor.name) if by_name else tensors

    # The plan of a slice needs all headers first. Otherwise each header is read with its file.
    files: List[Tuple[PlannedFile, Optional[List[TensorInfo]]]] = []
    if narrow is None:
        files = [(PlannedFile(entry), None) for entry in entries]
    else:
        for entry, (header, size) in zip(entries, read_headers(reader, entries)):
            stored = in_order(header, size)
            needed = [part for part in map(narrow, stored) if part is not None]
            ranges = [(tensor.start, tensor.end) for tensor in needed]
            if needed:
                files.append((PlannedFile(entry._replace(size=size), ranges, whole=needed == stored), needed))
    reader.plan(file for file, _ in files)
    for file, known in files:
        tensors = in_order(*_read_header(reader)) if known is None else known
        file.ranges = deque((tensor.start, tensor.end) for tensor in tensors)
        for tensor in tensors:
            yield tensor.name, make(reader.read(tensor.start, tensor.end), tensor)
        reader.finish()


def _read_header(reader: Reader) -> Tuple[bytes, int]:
    end = header_end(reader.read(0, 8).memory)
    memory = reader.read(0, end).memory
    return bytes(memory[:end]), len(memory)
