"""Progress reports."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable, Optional


@dataclass(frozen=True)
class Progress:
    """The argument of progress callbacks. ``total_bytes`` is 0 until the size is known, and may grow."""

    done_bytes: int
    total_bytes: int
    waiting: Optional[str] = None
    """The human-readable cause of a stall."""


OnProgress = Callable[[Progress], None]
