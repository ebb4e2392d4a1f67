"""``bucket.py PORT FOLDER RATE [CERTIFICATES]`` serves a folder as ``s3://models/model/`` and ``hf://org/model``.

Between requests for ``/limit/on`` and ``/limit/off``, all connections share RATE bytes a second. With 0 there is no limit.
Both requests return the bytes that were sent since the last one. CERTIFICATES is a folder, and turns TLS on.
"""

from __future__ import annotations

import hashlib
import http.server
import json
import ssl
import sys
import threading
import time
from pathlib import Path
from typing import Any, Dict, Optional
from urllib.parse import parse_qs, urlsplit

_MAX_SLICE_BYTES = 1 << 20
# A connection occupies a limited link for this time at once.
_SLICE_S = 0.004
_COMMIT = "1" * 40
_MODIFIED = ("2026-01-01T00:00:00.000Z", "Thu, 01 Jan 2026 00:00:00 GMT")


class Bucket(http.server.ThreadingHTTPServer):
    """The files, and the link that the connections share."""

    request_queue_size = 1024

    def __init__(self, port: int, folder: Path, rate: float, certificates: Optional[Path]) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.files = {f"model/{path.name}": path for path in sorted(folder.iterdir())}
        self.digests = {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in self.files.values()}
        self.url = f"{'https' if certificates else 'http'}://127.0.0.1:{port}"
        self.slice_bytes = min(_MAX_SLICE_BYTES, int(rate * _SLICE_S) or _MAX_SLICE_BYTES)
        self._rate = rate
        self._is_limited = False
        self._sent_bytes = 0
        self._free_at = 0.0
        self._lock = threading.Lock()
        if certificates:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificates / "server.pem", certificates / "server.key")
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def set_limit(self, is_on: bool) -> int:
        """Returns the bytes that were sent since the last call."""
        with self._lock:
            sent_bytes = self._sent_bytes
            self._is_limited = is_on and self._rate > 0
            self._sent_bytes = 0
        return sent_bytes

    def admit(self, size: int) -> None:
        """Waits until the link is free for these bytes."""
        with self._lock:
            now = time.monotonic()
            start = max(self._free_at, now)
            self._free_at = start + size / self._rate if self._is_limited else 0.0
            self._sent_bytes += size
        if start > now:
            time.sleep(start - now)

    def handle_error(self, *_: Any) -> None:
        """Clients close the connections that they no longer need."""


class Handler(http.server.BaseHTTPRequestHandler):
    """The requests that readers make of S3 and of a hub."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Bucket

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        key = url.path.removeprefix("/models").lstrip("/")
        if key in self.server.files:
            self._send_file(self.server.files[key])
        elif key.startswith("limit/"):
            self._reply(200, str(self.server.set_limit(key == "limit/on")), {})
        elif key.startswith(("api/models/org/model", "org/model/resolve/")):
            self._reply_as_hub(key)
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

    def _reply_as_hub(self, key: str) -> None:
        files = {path.name: path for path in self.server.files.values()}
        digests = self.server.digests
        path = files.get(key.rpartition("/")[2])
        if "/tree/" in key:
            entries = [
                {
                    "type": "file",
                    "path": name,
                    "size": size,
                    "oid": oid[:40],
                    "lfs": {"oid": oid, "size": size, "pointerSize": 135},
                }
                for name, size, oid in ((name, path.stat().st_size, digests[name]) for name, path in files.items())
            ]
            self._reply(200, json.dumps(entries), {})
        elif key.startswith("api/"):
            siblings = [{"rfilename": name} for name in files]
            self._reply(
                200, json.dumps({"id": "org/model", "sha": _COMMIT, "private": False, "gated": False, "siblings": siblings}), {}
            )
        elif path:
            headers = {
                "X-Repo-Commit": _COMMIT,
                "X-Linked-Size": str(path.stat().st_size),
                "X-Linked-Etag": f'"{digests[path.name]}"',
            }
            self._reply(302, "", {**headers, "Location": f"{self.server.url}/models/model/{path.name}"})
        else:
            self._reply(404, "", {"X-Repo-Commit": _COMMIT, "X-Error-Code": "EntryNotFound"})

    def _send_file(self, path: Path) -> None:
        size, wanted = path.stat().st_size, self.headers["Range"]
        first, last = (wanted or "bytes=0-").removeprefix("bytes=").split("-")
        start, end = int(first), min(int(last or size) + 1, size)
        headers = {"ETag": f'"{path.stem}"', "Last-Modified": _MODIFIED[1], "Accept-Ranges": "bytes"}
        headers.update({"Content-Range": f"bytes {start}-{end - 1}/{size}"} if wanted else {})
        self._reply(206 if wanted else 200, "", {**headers, "Content-Length": str(end - start)})
        if self.command == "GET":
            with path.open("rb") as file:
                for offset in range(start, end, self.server.slice_bytes):
                    count = min(self.server.slice_bytes, end - offset)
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
    tls = Path(sys.argv[4]) if len(sys.argv) > 4 else None
    Bucket(int(sys.argv[1]), Path(sys.argv[2]), float(sys.argv[3]), tls).serve_forever()
