"""Yields the tensors of files while these are transferred."""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from typing import Any, Callable, Generator, Iterator, List, Optional, Tuple

from . import transfers
from .contents import PACKED_BYTES, Extent
from .errors import CancelledError, NotFoundError
from .local import NoSocket, Velod
from .safetensors import MappedFile, TensorFactory, TensorInfo, header_end, read_header
from .transfers import Source
from .trees import Entry
from .waiting import pause

_MIN_POLL_INTERVAL_S = 0.005

Select = Callable[[str], bool]
"""Says by its name whether a tensor is needed."""


def is_selected(select: Optional[Select], name: str) -> bool:
    """Whether a tensor is needed. Without a selection, all are."""
    return select is None or select(name)


def incoming_tensors(
    source: Source, files: List[IncomingFile], make: TensorFactory, ordered: bool, on_demand: bool
) -> Generator[Tuple[str, Any], None, None]:
    """Fetches the incomplete files, or with ``on_demand`` only their headers and their selected tensors."""
    job: Optional[transfers.Job] = None
    try:
        while files:
            started = time.monotonic()
            # The transfer of later files runs while the caller processes the first ones.
            if job is None and not all(file.open() and file.is_complete for file in files):
                missing = [file.entry for file in files if not file.is_complete]
                if on_demand:
                    job = _start_on_demand(source, missing)
                else:
                    job = transfers.Job.start(source, [entry.id or "" for entry in missing])
            if job is not None and on_demand:
                for file in files:
                    file.request(job)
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


def read_header_bytes(source: Source, entry: Entry) -> Optional[bytes]:
    """Fetches only the header of a file. Returns None if the file or the node does not allow that."""
    with contextlib.suppress(NoSocket), Velod.of(source.node) as velod:
        if entry.size > PACKED_BYTES:
            file = IncomingFile(velod, entry, None, lambda name: False)
            for _ in incoming_tensors(source, [file], lambda file, tensor: None, ordered=False, on_demand=True):
                pass
            return file.header
    return None


def _start_on_demand(source: Source, entries: List[Entry]) -> transfers.Job:
    with Velod.of(source.node) as velod:
        # A file outside a tree has no known size.
        job = velod.pull_on_demand([(entry.id or "", entry.size or None) for entry in entries])
    return transfers.Job.adopt(source, job)


class IncomingFile:
    """A file whose tensors are yielded while it is being transferred."""

    def __init__(self, velod: Optional[Velod], entry: Entry, complete: Optional[MappedFile], select: Optional[Select]) -> None:
        self.entry = entry
        self.mapped = complete
        self.is_complete = complete is not None
        self.header: Optional[bytes] = None
        self._velod = velod
        self._descriptor = -1
        self._size = 0
        self._select = select
        self._header_end = 8
        self._remaining: Optional[deque[TensorInfo]] = None
        self._is_sorted = False
        self._requested: Optional[Tuple[transfers.Job, int, bool]] = None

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
        if not self._read_header():
            return
        assert self._remaining is not None
        if ordered and not self._is_sorted:
            self._remaining, self._is_sorted = deque(sorted(self._remaining, key=lambda tensor: tensor.name)), True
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

    def request(self, job: transfers.Job) -> None:
        """Tells a job on demand of the next needed ranges: first the header, and then the tensors."""
        if self._remaining is None:
            self._read_header()
        state = (job, self._header_end, self._remaining is None)
        if state != self._requested and not self.is_complete:
            assert self._velod is not None
            tensors = [(tensor.start, tensor.end) for tensor in self._remaining or ()]
            self._velod.want(self.entry.id or "", [(0, self._header_end), *tensors])
            self._requested = state

    def _read_header(self) -> bool:
        """Returns whether the file is mapped and its tensors are known."""
        if not self.open():
            return False
        assert self.mapped is not None
        if self._remaining is None:
            memory = self.mapped.memory
            if not self._has(0, 8):
                return False
            self._header_end = header_end(memory)
            if not self._has(0, self._header_end):
                return False
            self.header = bytes(memory[: self._header_end])
            self._remaining = deque(tensor for tensor in read_header(memory) if is_selected(self._select, tensor.name))
        return True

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
