"""Pauses that end when the asyncio task around an operation is cancelled."""

from __future__ import annotations

import threading
import time
from contextvars import ContextVar
from typing import Iterator, Optional

from .errors import CancelledError

cancelled: ContextVar[Optional[threading.Event]] = ContextVar("velo_cancelled", default=None)


def pause(seconds: float) -> None:
    """Sleeps.

    :raises CancelledError: if the operation was cancelled.
    """
    event = cancelled.get()
    if event is None:
        time.sleep(seconds)
    elif event.wait(seconds):
        raise CancelledError("the operation was cancelled: the same call continues it", "cancelled")


def pauses(longest: float) -> Iterator[None]:
    """Yields after exponentially growing pauses of up to ``longest`` seconds, for polling."""
    seconds = 0.002
    while True:
        pause(seconds)
        yield
        seconds = min(seconds * 1.5, longest)
