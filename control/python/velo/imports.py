"""Reads weights from a URL while the node imports them, in the order in which they are needed.

A complete file is mapped. Until then, tensors are copied from ranges, and the stream ends only when all files are verified.
"""

from __future__ import annotations

import contextlib
import http.client
import threading
import weakref
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import Any, Dict, Generator, List, Optional, Tuple, Union

from . import contents, transfers
from .errors import CancelledError, InvalidError, NotFoundError, VeloError
from .node import Node
from .safetensors import MappedFile, TensorFactory, header_end, read_header
from .shards import INDEX_SUFFIX
from .transfers import Source
from .trees import Entry, Tree
from .waiting import pause, pauses

# With more files at a time, the first one would arrive later. Each file is already read in parallel ranges.
_CONCURRENT_FILES = 2
_MAX_POLL_INTERVAL_S = 0.1
# A smaller file is not read in ranges.
_MIN_RANGED_BYTES = 16 << 20


@dataclass
class _File:
    path: str
    id: Future[str]
    mapped: Optional[MappedFile] = None


class Import:
    """An import on demand. All its files have the versions of one listing."""

    def __init__(self, source: Source, url: str, route: str, files: List[Dict[str, Any]]) -> None:
        self._source = source
        self._url = url
        self._route = route
        self._indexes = {file["path"]: index for index, file in enumerate(files)}
        self._sizes: Dict[str, int] = {file["path"]: file["size_bytes"] for file in files}
        self._stopped = threading.Event()
        self._pool = ThreadPoolExecutor(_CONCURRENT_FILES, "velo-import")
        self._cancel = weakref.finalize(self, _cancel, source.node, route)
        self._total_bytes = 0

    @classmethod
    def start(cls, source: Source, url: str) -> Union[Import, str]:
        """Lists a URL. If the node cannot import it on demand, waits for all of it, and returns its id."""
        view = transfers.start_import(source, url, on_demand=True)
        route = f"/v1/imports/{view['import']}"
        try:
            for _ in pauses(_MAX_POLL_INTERVAL_S):
                files = source.node.ask("GET", f"{route}/files")
                if files is not None:
                    if not all("version" in file for file in files):
                        _cancel(source.node, route)
                        raise InvalidError("the node runs a release before 0.16: upgrade it", "invalid")
                    return cls(source, url, route, files)
                view = source.node.ask("GET", route)
                if view["state"] != "running" or view["files"]:
                    break
        except (CancelledError, KeyboardInterrupt):
            _cancel(source.node, route)
            raise
        return transfers.wait_for_import(source, url, view)

    def tree(self) -> Optional[Tree]:
        """Returns the files of a directory. Only its indexes of shards have ids, and can be opened."""
        if "" in self._sizes:
            return None
        entries = {}
        for path, size in self._sizes.items():
            is_index = path.endswith(INDEX_SUFFIX) and "/" not in path
            blob = self._wait(self._pool.submit(self._fetch, path)) if is_index else None
            entries[path] = Entry(path, "file", size, blob, path)
        return Tree(self._url, entries)

    def tensors(self, paths: List[str], make: TensorFactory) -> Generator[Tuple[str, Any], None, None]:
        """Yields tensors file by file, and by name within a file. Later files arrive in the meantime."""
        for path in set(paths) - self._sizes.keys():
            raise NotFoundError(f"{self._url} has no file {path!r}", "not_found")
        self._total_bytes = sum(self._sizes[path] for path in paths)
        ranges = ThreadPoolExecutor(thread_name_prefix="velo-range")
        try:
            files = [_File(path, self._pool.submit(self._fetch, path)) for path in paths]
            for file in files:
                # A file that this node has is ready almost at once.
                wait([file.id], _MAX_POLL_INTERVAL_S)
                end = header_end(self._read(ranges, file, 0, 8).memory)
                for tensor in sorted(read_header(self._read(ranges, file, 0, end).memory, self._sizes[file.path])):
                    data = self._read(ranges, file, tensor.start, tensor.end)
                    yield tensor.name, make(data, tensor._replace(start=0, end=len(data.memory)))
                file.mapped = None
            for file in files:
                self._wait(file.id)
            self._source.report(self._total_bytes, self._total_bytes)
        finally:
            self._stopped.set()
            for pool in (self._pool, ranges):
                pool.shutdown(wait=False, cancel_futures=True)
            self._cancel()

    def _fetch(self, path: str) -> str:
        """Returns the id of a file, once it is verified and on this node."""
        while not self._stopped.is_set():
            if part := self._source.node.ask("POST", f"{self._route}/files", {"file": self._indexes[path], "offset": 0}):
                return str(part["id"])
        raise CancelledError(f"the import of {self._url} has ended", "cancelled")

    def _wait_for_any(self, futures: List[Future[Any]]) -> None:
        while not wait(futures, _MAX_POLL_INTERVAL_S, FIRST_COMPLETED).done:
            pause(0)
            if self._source.progress:
                view = self._source.node.ask("GET", self._route)
                self._source.report(min(view["done_bytes"], self._total_bytes), self._total_bytes, view.get("waiting"))

    def _wait(self, future: Future[str]) -> str:
        try:
            self._wait_for_any([future])
        except BaseException:
            self._stopped.set()
            raise
        return future.result()

    def _read(self, ranges: ThreadPoolExecutor, file: _File, start: int, end: int) -> MappedFile:
        """Returns a range of a file. It is copied only if it arrives before the whole file."""
        if end > self._sizes[file.path]:
            raise InvalidError(f"{file.path or self._url} is not a complete safetensors file", "invalid")
        if start == end:
            return MappedFile(memoryview(bytearray()), 0)
        if not file.id.done() and self._sizes[file.path] >= _MIN_RANGED_BYTES:
            early = ranges.submit(self._read_range, file.path, start, end)
            self._wait_for_any([early, file.id])
            if early.done() and (data := early.result()) is not None:
                return MappedFile(memoryview(data), 0)
        if file.mapped is None:
            [file.mapped] = contents.map_private([contents.fetch(self._source._replace(progress=None), self._wait(file.id))])
        return MappedFile(file.mapped.memory[start:end], file.mapped.offset + start)

    def _read_range(self, path: str, start: int, end: int) -> Optional[bytearray]:
        """Returns ``None`` after a failure. The request for the whole file reports the cause."""
        target, data = f"{self._route}/files/{self._indexes[path]}", bytearray(end - start)
        with contextlib.suppress(VeloError, OSError, http.client.HTTPException):
            connection, response = self._source.node.request("GET", target, headers={"Range": f"bytes={start}-{end - 1}"})
            with contextlib.closing(connection):
                return data if response.readinto(data) == len(data) else None
        return None


def _cancel(node: Node, route: str) -> None:
    with contextlib.suppress(VeloError):
        node.ask("DELETE", route)
