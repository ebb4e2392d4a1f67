"""Reads weights from a URL while the node imports them, in the order in which they are needed.

The node releases a file with a digest once it is verified, and other files segment by segment.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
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


class Import:
    """An import on demand. All its files have the versions of one listing."""

    def __init__(self, source: Source, url: str, route: str, files: List[Dict[str, Any]]) -> None:
        self._source = source
        self._url = url
        self._route = route
        self._indexes = {file["path"]: index for index, file in enumerate(files)}
        self._sizes: Dict[str, int] = {file["path"]: file["size_bytes"] for file in files}
        self._stopped = threading.Event()
        self._cancel = weakref.finalize(self, _cancel, source.node, route)
        self._total_bytes = 0

    @classmethod
    def start(cls, source: Source, url: str) -> Union[Import, str]:
        """Lists a URL. If the node cannot import it on demand, waits for all of it, and returns its id."""
        view = transfers.start_import(source, url, on_demand=True)
        route = f"/v1/imports/{view['import']}"
        try:
            for _ in pauses(_MAX_POLL_INTERVAL_S):
                # An earlier release lacks this route.
                with contextlib.suppress(NotFoundError):
                    files = source.node.ask("GET", f"{route}/files")
                    if files is not None:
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
            entries[path] = Entry(path, "file", size, self._complete_id(path) if is_index else None, path)
        return Tree(self._url, entries)

    def tensors(self, paths: List[str], make: TensorFactory) -> Generator[Tuple[str, Any], None, None]:
        """Yields tensors file by file, and by name within a file. Later files arrive in the meantime."""
        for path in set(paths) - self._sizes.keys():
            raise NotFoundError(f"{self._url} has no file {path!r}", "not_found")
        self._total_bytes = sum(self._sizes[path] for path in paths)
        prefetcher = ThreadPoolExecutor(_CONCURRENT_FILES, "velo-import")
        try:
            for path in paths:
                # The reader gets any error from its own request.
                prefetcher.submit(self._prefetch, path)
            for path in paths:
                parts: Dict[range, MappedFile] = {}
                end = header_end(self._read(path, parts, 0, 8).memory)
                for tensor in sorted(read_header(self._read(path, parts, 0, end).memory, self._sizes[path])):
                    data = self._read(path, parts, tensor.start, tensor.end)
                    yield tensor.name, make(data, tensor._replace(start=0, end=len(data.memory)))
            self._source.report(self._total_bytes, self._total_bytes)
        finally:
            self._stopped.set()
            prefetcher.shutdown(wait=False, cancel_futures=True)
            self._cancel()

    def _prefetch(self, path: str) -> None:
        offset = 0
        while offset < self._sizes[path] and not self._stopped.is_set():
            part = self._poll(path, offset)
            offset = part["end"] if part else offset

    def _poll(self, path: str, offset: int) -> Any:
        return self._source.node.ask("POST", f"{self._route}/files", {"file": self._indexes[path], "offset": offset})

    def _wait(self, path: str, offset: int) -> Any:
        while not (part := self._poll(path, offset)):
            pause(0)
            if self._source.progress:
                view = self._source.node.ask("GET", self._route)
                self._source.report(min(view["done_bytes"], self._total_bytes), self._total_bytes, view.get("waiting"))
        return part

    def _complete_id(self, path: str) -> str:
        while (part := self._wait(path, 0))["end"] < self._sizes[path]:
            pause(_MAX_POLL_INTERVAL_S)
        return str(part["id"])

    def _read(self, path: str, parts: Dict[range, MappedFile], start: int, end: int) -> MappedFile:
        """Returns a range of a file. It is copied only if it spans several parts. ``parts`` caches their mappings."""
        if end > self._sizes[path]:
            raise InvalidError(f"{path or self._url} is not a complete safetensors file", "invalid")
        pieces = []
        while start < end:
            span = next((span for span in reversed(parts) if start in span), None)
            if span is None:
                part = self._wait(path, start)
                span = range(part["start"], part["end"])
                [parts[span]] = contents.map_private([contents.fetch(self._source._replace(progress=None), part["id"])])
            (memory, offset), skipped = parts[span], start - span.start
            pieces.append(MappedFile(memory[skipped : end - span.start], offset + skipped))
            start = span.stop
        if len(pieces) == 1:
            return pieces[0]
        return MappedFile(memoryview(bytearray().join(piece.memory for piece in pieces)), 0)


def _cancel(node: Node, route: str) -> None:
    with contextlib.suppress(VeloError):
        node.ask("DELETE", route)
