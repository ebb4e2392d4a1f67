"""Maps the pages of a file before a tensor needs them, which gives the holes of a file in memory their pages.

The memory tier stores zeros as holes. The first read of a hole through a mapping allocates a page, and a full tmpfs then
ends the process with SIGBUS, perhaps long after the load.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os

from .errors import VeloError

# The modules lack these constants on some builds of Python.
_F_GET_SEALS = 1034
_MADV_POPULATE_READ = 22
# Other threads cannot run during one call.
_STEP_BYTES = 8 << 20


def may_have_holes(descriptor: int, is_complete: bool) -> bool:
    """Whether a file is in memory, and some of its pages may be missing."""
    try:
        # Only the files of a tmpfs have seals.
        fcntl.fcntl(descriptor, _F_GET_SEALS)
    except OSError:
        return False
    status = os.fstat(descriptor)
    return not is_complete or status.st_blocks * 512 < status.st_size


def fill(memory: memoryview, start: int, end: int) -> None:
    """Allocates the pages of a range of a file in memory."""
    try:
        map_pages(memory, start, end)
    except OSError as error:
        message = "the tmpfs that holds a file has no room for its zeros: free space there, or enlarge it"
        raise VeloError(message, "full") from error


def map_pages(memory: memoryview, start: int, end: int) -> None:
    """Maps the pages of a range, or raises :class:`OSError`. ``memory`` reaches to the end of its mapping."""
    mapping = memory.obj
    if start >= min(end, len(memory)) or not isinstance(mapping, mmap.mmap):
        return
    before = len(mapping) - len(memory)
    first = (before + start) // mmap.PAGESIZE * mmap.PAGESIZE
    last = min(before + end, len(mapping))
    try:
        for at in range(first, last, _STEP_BYTES):
            mapping.madvise(_MADV_POPULATE_READ, at, min(_STEP_BYTES, last - at))
    except OSError as error:
        # Linux before 5.14 does not know the advice.
        if error.errno != errno.EINVAL:
            raise
