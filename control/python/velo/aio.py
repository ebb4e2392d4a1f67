"""The same functions for ``asyncio``: ``await velo.aio.get(…)``.

They work in another thread. Cancelling a task ends its operation, and the same call continues it later.
Progress callbacks run in the event loop.
"""

from __future__ import annotations

import asyncio
import threading
from typing import Any, Callable, Dict, Optional, TypeVar

from . import files, lazy, tensors
from .contents import File
from .incoming import Select
from .node import Node, StrPath
from .progress import OnProgress
from .transfers import DEFAULT_WAIT_S
from .waiting import cancelled

T = TypeVar("T")


async def get(
    what: str,
    dest: StrPath,
    *,
    link: bool = False,
    in_place: bool = False,
    wait: float = DEFAULT_WAIT_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> str:
    """As :func:`velo.get`."""
    options = {"link": link, "in_place": in_place, "wait": wait, "progress": progress, "node": node}
    return await _run(files.get, what, dest, **options)


async def put(
    path: StrPath,
    name: Optional[str] = None,
    *,
    base: Optional[str] = None,
    follow_links: bool = False,
    in_place: bool = False,
    node: Optional[Node] = None,
) -> str:
    """As :func:`velo.put`."""
    options = {"base": base, "follow_links": follow_links, "in_place": in_place, "node": node}
    return await _run(files.put, path, name, **options)


async def open(
    what: str, *, wait: float = DEFAULT_WAIT_S, progress: Optional[OnProgress] = None, node: Optional[Node] = None
) -> File:
    """As :func:`velo.open`."""
    return await _run(lazy.open, what, wait=wait, progress=progress, node=node)


async def load_file(
    what: str,
    framework: str = "numpy",
    *,
    select: Optional[Select] = None,
    wait: float = DEFAULT_WAIT_S,
    progress: Optional[OnProgress] = None,
    node: Optional[Node] = None,
) -> Dict[str, Any]:
    """As :func:`velo.load_file`."""
    return await _run(tensors.load_file, what, framework, select=select, wait=wait, progress=progress, node=node)


async def _run(function: Callable[..., T], *arguments: Any, **options: Any) -> T:
    loop = asyncio.get_running_loop()
    callback: Optional[OnProgress] = options.get("progress")
    if callback is not None:
        options["progress"] = lambda progress: loop.call_soon_threadsafe(callback, progress)
    event = threading.Event()
    token = cancelled.set(event)
    try:
        work = asyncio.ensure_future(asyncio.to_thread(function, *arguments, **options))
    finally:
        cancelled.reset(token)
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        event.set()
        # Let the operation clean up before the task ends.
        await asyncio.wait([work])
        work.exception()
        raise
