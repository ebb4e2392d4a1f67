"""A file of a plan: the ranges that are still needed, and those that can be read."""

from __future__ import annotations

import bisect
import itertools
import os
from collections import deque
from typing import Dict, Iterable, List, Optional, Tuple

from . import holes
from .contents import Extent
from .errors import VeloError
from .safetensors import MappedFile
from .trees import Entry

Range = Tuple[int, int]
"""The start and the end of some bytes."""

PIECE_BYTES = 1 << 20
# The limit of the node for the ranges of one file (`velo_api::MAX_PLANNED_RANGES`).
MAX_RANGES = 1024
_UNKNOWN_SIZE = 1 << 40


class PlannedFile:
    """One file, and the mapping of what has arrived of it."""

    def __init__(self, entry: Entry, ranges: Optional[Iterable[Range]] = None, whole: bool = False) -> None:
        """Without ``ranges``, all of the file is needed."""
        self.entry = entry
        # A file outside a tree has no known size until it is opened.
        self.size: Optional[int] = None if entry.id and not entry.size else entry.size
        self.whole = whole or ranges is None
        self.ranges = deque([(0, 8), (8, _UNKNOWN_SIZE)] if ranges is None else ranges)
        self.mapped = MappedFile(memoryview(b""), 0)
        self.is_complete = self.size == 0
        self.is_shared = False
        self.descriptor: Optional[int] = None
        self.seen: Dict[int, str] = {}
        """The hashes of the pieces that were ready before the file was verified."""
        self._ready: List[Range] = []
        self._may_have_holes = False

    def clamp(self, start: int, end: int) -> Range:
        """Returns the part of a range that is within the file."""
        size = _UNKNOWN_SIZE if self.size is None else self.size
        return min(start, size), min(end, size)

    def consume(self, start: int, end: int) -> None:
        """Removes a range that is read now from the front of the plan."""
        while self.ranges and start <= self.ranges[0][0] <= end:
            if self.ranges[0][1] > end:
                self.ranges[0] = (end, self.ranges[0][1])
                return
            if self.ranges.popleft()[1] == end:
                return

    def next_ranges(self, awaited: Optional[Range] = None) -> List[Range]:
        """Returns the next ranges in their order. Those after the first are joined where they touch."""
        ranges: List[Range] = []
        planned = itertools.chain([awaited] if awaited else [], itertools.islice(self.ranges, 4 * MAX_RANGES))
        for start, end in itertools.starmap(self.clamp, planned):
            if len(ranges) > 1 and ranges[-1][1] == start:
                ranges[-1] = (ranges[-1][0], end)
            elif start < end:
                ranges.append((start, end))
        return ranges[:MAX_RANGES]

    def has(self, start: int, end: int) -> bool:
        """Whether a range can be read from :attr:`mapped`."""
        start, end = self.clamp(start, end)
        at = bisect.bisect_right(self._ready, (start, 2 * _UNKNOWN_SIZE))
        return self.is_complete or start == end or (at > 0 and end <= self._ready[at - 1][1])

    def add_ready(self, ranges: Iterable[Range]) -> None:
        """Records that ranges of the open file can be read."""
        joined: List[Range] = []
        for start, end in sorted([*self._ready, *ranges]):
            if joined and start <= joined[-1][1]:
                joined[-1] = (joined[-1][0], max(joined[-1][1], end))
            else:
                joined.append((start, end))
        self._ready = joined

    def has_inode(self, inode: List[int]) -> bool:
        """Whether the open file has this device and inode."""
        return self.descriptor is not None and [(status := os.fstat(self.descriptor)).st_dev, status.st_ino] == inode

    def replace(self, extent: Extent, is_complete: bool) -> None:
        """Maps another file, and owns its descriptor. Earlier mappings stay valid."""
        self.close()
        self.descriptor, self.size, self._ready = extent.descriptor, extent.size, []
        self.mapped = MappedFile(extent.map_for_tensors(self.is_shared), extent.offset)
        self.is_complete = is_complete
        self._may_have_holes = holes.may_have_holes(extent.descriptor, is_complete)

    def map_pages(self, start: int, end: int) -> None:
        """Makes sure that a range that is ready has its pages.

        The node flushes an arriving file as soon as it is complete, and a page fault then waits for the disk.
        """
        if self._may_have_holes:
            holes.fill(self.mapped.memory, start, end)
        elif not self.is_complete:
            try:
                holes.map_pages(self.mapped.memory, start, end)
            except OSError as error:
                raise VeloError(f"the node's disk cannot read {self.entry.path or 'the file'}: check that disk", "io") from error

    def flush(self) -> None:
        """Waits until the disk has the file. A write that it has lost would read as zeros once its page is evicted."""
        try:
            if self.descriptor is not None:
                os.fdatasync(self.descriptor)
        except OSError as error:
            message = f"the node's disk cannot store {self.entry.path or 'the file'}: {error.strerror}: check that disk"
            raise VeloError(message, "io") from error

    def close(self) -> None:
        """Closes the file, so that the node can free its space when the tensors are gone."""
        if self.descriptor is not None:
            os.close(self.descriptor)
        self.descriptor, self.mapped = None, MappedFile(memoryview(b""), 0)
