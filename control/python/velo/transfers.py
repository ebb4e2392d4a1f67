"""Finds what a name, an id or a URL means, and brings content to this node."""

from __future__ import annotations

import contextlib
import os
import time
from typing import Any, List, NamedTuple, Optional
from urllib.parse import quote

from . import hub_token
from .errors import CancelledError, NotFoundError, UnreachableError, VeloError, from_code
from .node import Node
from .progress import OnProgress, Progress
from .waiting import pauses

# As long as the command `velo` waits for a node that has the content.
PATIENCE_S = 30.0
_LONGEST_PAUSE_S = 0.1


class Place(NamedTuple):
    """An id, and a path in it if it is a directory."""

    id: str
    path: str


class Source(NamedTuple):
    """How content is brought here: which node asks, how long it waits for others, and who hears of it."""

    node: Node
    wait: float = PATIENCE_S
    progress: Optional[OnProgress] = None
    token: Optional[str] = None
    """The token for ``hf://`` URLs. None selects the user's token, and an empty one sends none."""

    def tell(self, done: int, total: int, waiting: Optional[str] = None) -> None:
        """Calls the callback, if there is one."""
        if self.progress is not None:
            self.progress(Progress(done, total, waiting))


def is_url(what: str) -> bool:
    """Whether it names something outside of the cluster."""
    return "://" in what


def find(source: Source, what: str) -> Place:
    """What ``what`` means: a URL, an id or a name, the latter two with or without ``/PATH`` behind it.

    Names may have slashes. The longest one that exists counts.
    """
    if is_url(what):
        return Place(import_url(source, what), "")
    name, path = what.strip("/"), ""
    first: Optional[VeloError] = None
    while True:
        try:
            return Place(resolve(source.node, name), path)
        except VeloError as error:
            # Paths may have characters that names do not have.
            if error.code not in ("not_found", "invalid"):
                raise
            first = first if isinstance(first, NotFoundError) else error
        name, slash, last = name.rpartition("/")
        if not slash:
            raise first
        path = f"{last}/{path}" if path else last


def resolve(node: Node, name: str) -> str:
    """The id that a name, or the beginning of an id, means now."""
    return str(node.ask("GET", "/v1/resolve", query={"what": name})["id"])


def import_url(source: Source, url: str) -> str:
    """Brings what a URL names here, and gives its id."""
    request = {"url": url}
    if url.startswith("hf://"):
        hub = os.environ.get("HF_ENDPOINT")
        token = hub_token.find() if source.token is None else source.token
        # The node may answer like the hub itself: then it knows which one is behind it.
        if hub and source.node.is_hub(hub):
            hub = None
        request.update({key: value for key, value in (("hub", hub), ("token", token)) if value})
    view = source.node.ask("POST", "/v1/imports", request)
    path = f"/v1/imports/{view['import']}"
    try:
        for _ in pauses(_LONGEST_PAUSE_S):
            source.tell(view["done_bytes"], view["total_bytes"], view.get("waiting"))
            if view.get("error"):
                raise from_code(view["error"]["code"], view["error"]["message"])
            if view.get("id"):
                break
            view = source.node.ask("GET", path)
    except (CancelledError, KeyboardInterrupt):
        _end(source.node, path)
        raise
    if view.get("left_out"):
        first = view["left_out"][0]
        message = f"{len(view['left_out'])} files of {url} could not be read, the first is {first['name']}: {first['why']}"
        raise from_code("unreachable", message)
    return str(view["id"])


def pull(source: Source, ids: List[str], tables_only: bool = False) -> None:
    """Brings content here and waits until all of it is there: of directories with ``tables_only`` just the lists of files."""
    job = Job(source, ids, tables_only)
    try:
        for _ in pauses(_LONGEST_PAUSE_S):
            if job.is_complete():
                return
    except (CancelledError, KeyboardInterrupt):
        job.cancel()
        raise


class Job:
    """A transfer to this node. It ends if no other node has the content for too long."""

    def __init__(self, source: Source, ids: List[str], tables_only: bool = False) -> None:
        self._source = source
        request = {"what": ids, "tables_only": tables_only, "priority": "interactive"}
        self._job = int(source.node.ask("POST", "/v1/pull", request)["job"])
        self._waits_since: Optional[float] = None

    def cancel(self) -> None:
        """Ends it, if it has not ended yet. What has arrived stays."""
        _end(self._source.node, f"/v1/jobs/{self._job}")

    def is_complete(self) -> bool:
        """Whether all is here.

        :raises VeloError: if the job has failed, or was cancelled.
        """
        node, path = self._source.node, f"/v1/jobs/{self._job}"
        job = node.ask("GET", path)
        state = job["state"]
        waiting = "a node that has the content" if state == "waiting" else None
        self._source.tell(job["done_bytes"], job["total_bytes"], waiting)
        if state == "failed":
            raise from_code(job["error"]["code"], job["error"]["message"] + _tried(job))
        if state == "cancelled":
            raise CancelledError(f"another user cancelled the transfer (job {self._job})", "cancelled")
        if state != "waiting":
            self._waits_since = None
            return bool(state == "complete")
        # The caller may not have asked for a long time.
        self._waits_since = self._waits_since or time.monotonic()
        if time.monotonic() - self._waits_since >= self._source.wait:
            self.cancel()
            missing = f" ({job['missing'][0]})" if job["missing"] else ""
            message = f"no reachable node has the missing content{missing}: try again, or wait longer; received data is kept"
            raise UnreachableError(message + _tried(job), "unreachable")
        return False


def _end(node: Node, path: str) -> None:
    # It may have ended a moment ago.
    with contextlib.suppress(NotFoundError):
        node.ask("DELETE", path)


def _tried(job: Any) -> str:
    return "".join(f"\n  node {tried['name'] or tried['node'][:12]}: {tried['outcome']}" for tried in job.get("tried", []))


def in_url(text: str) -> str:
    """A name or id as one part of a URL's path."""
    return quote(text, safe="")
