"""A file object that fetches only what is read."""

from __future__ import annotations

from collections import deque
from typing import Any, Optional

from .contents import Raw
from .planned import PlannedFile
from .reads import Reader
from .transfers import Source
from .trees import Entry, Tree

# The most that one call waits for. A longer read need not fit the store of the node.
_MAX_READ_BYTES = 4 << 20
# After so many bytes from the start, the reader is taken to need the whole file.
_WHOLE_AFTER_BYTES = 32 << 20


class LazyRaw(Raw):
    """Makes a plan from the reads: after a sequential run, as many bytes again are fetched."""

    def __init__(self, source: Source, tree: Optional[Tree], entry: Entry) -> None:
        super().__init__(entry.size)
        self._file = PlannedFile(entry, [])
        self._run_start = self._run_end = 0
        self._reader: Optional[Reader] = None
        self._reader = Reader(source, tree)
        self._reader.plan([self._file], reports_progress=False)

    def readinto(self, buffer: Any) -> int:
        """Reads at the position."""
        into, start = memoryview(buffer).cast("B"), self._position
        if start >= self.size or not into:
            return 0
        if start != self._run_end:
            self._run_start = start
        self._run_end = end = min(start + len(into), start + _MAX_READ_BYTES, self.size)
        ahead_end = start + len(into) + start - self._run_start
        self._file.whole |= self._run_start == 0 and ahead_end >= min(self.size, 2 * _WHOLE_AFTER_BYTES)
        self._file.ranges = deque([(end, ahead_end)])
        into[: end - start] = self._read(start, end)[start:end]
        self._position = end
        return end - start

    def readall(self) -> bytes:
        """Reads the rest."""
        rest = memoryview(bytearray(max(self.size - self._position, 0)))
        done = 0
        while done < len(rest):
            done += self.readinto(rest[done:])
        return bytes(rest)

    def map(self) -> memoryview:
        """Fetches and maps the whole file."""
        self._file.whole = True
        return self._read(0, self.size).toreadonly()

    def close(self) -> None:
        """Ends the read."""
        if not self.closed and self._reader is not None:
            self._reader.close()
        super().close()

    def _read(self, start: int, end: int) -> memoryview:
        assert self._reader is not None
        return self._reader.read(start, end).memory
