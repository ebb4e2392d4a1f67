"""``bucket.py PORT FOLDER RATE`` serves the files of a folder as ``s3://models/model/``.

All connections share RATE bytes a second. With 0 there is no limit.
"""

from __future__ import annotations

import http.server
import sys
import threading
import time
from pathlib import Path
from typing import Any, Dict
from urllib.parse import parse_qs, urlsplit

_SLICE_BYTES = 1 << 20
_MODIFIED = ("2026-01-01T00:00:00.000Z", "Thu, 01 Jan 2026 00:00:00 GMT")


class Bucket(http.server.ThreadingHTTPServer):
    """The files, and the link that the connections share."""

    request_queue_size = 1024

    def __init__(self, port: int, folder: Path, rate: float) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.files = {f"model/{path.name}": path for path in sorted(folder.iterdir())}
        self._rate = rate
        self._free_at = 0.0
        self._lock = threading.Lock()

    def admit(self, size: int) -> None:
        """Waits until the link is free for these bytes."""
        with self._lock:
            now = time.monotonic()
            start = max(self._free_at, now)
            self._free_at = start + size / self._rate if self._rate else 0.0
        if start > now:
            time.sleep(start - now)

    def handle_error(self, *_: Any) -> None:
        """Clients close the connections that they no longer need."""


class Handler(http.server.BaseHTTPRequestHandler):
    """The requests of S3 that readers make."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Bucket

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        key = url.path.removeprefix("/models").lstrip("/")
        if key in self.server.files:
            self._send_file(self.server.files[key])
        elif key:
            self._reply(404, "<Error><Code>NoSuchKey</Code></Error>", {})
        else:
            prefix = parse_qs(url.query).get("prefix", [""])[0]
            objects = "".join(
                f"<Contents><Key>{key}</Key><LastModified>{_MODIFIED[0]}</LastModified>"
                f'<ETag>"{path.stem}"</ETag><Size>{path.stat().st_size}</Size></Contents>'
                for key, path in self.server.files.items()
                if key.startswith(prefix)
            )
            self._reply(200, f"<ListBucketResult><IsTruncated>false</IsTruncated>{objects}</ListBucketResult>", {})

    def do_HEAD(self) -> None:
        self.do_GET()

    def _send_file(self, path: Path) -> None:
        size, wanted = path.stat().st_size, self.headers["Range"]
        first, last = (wanted or "bytes=0-").removeprefix("bytes=").split("-")
        start, end = int(first), min(int(last or size) + 1, size)
        headers = {"ETag": f'"{path.stem}"', "Last-Modified": _MODIFIED[1], "Accept-Ranges": "bytes"}
        headers.update({"Content-Range": f"bytes {start}-{end - 1}/{size}"} if wanted else {})
        self._reply(206 if wanted else 200, "", {**headers, "Content-Length": str(end - start)})
        if self.command == "GET":
            with path.open("rb") as file:
                for offset in range(start, end, _SLICE_BYTES):
                    count = min(_SLICE_BYTES, end - offset)
                    self.server.admit(count)
                    self.connection.sendfile(file, offset, count)

    def _reply(self, status: int, body: str, headers: Dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode() if self.command == "GET" else b"")

    def log_message(self, *_: Any) -> None:
        pass


if __name__ == "__main__":
    Bucket(int(sys.argv[1]), Path(sys.argv[2]), float(sys.argv[3])).serve_forever()
