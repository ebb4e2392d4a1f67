"""A server with one model that answers like the hub of Hugging Face."""

from __future__ import annotations

import hashlib
import http.server
import json
import os
import threading
from pathlib import Path
from typing import Any, Callable, Optional

COMMIT = "0" * 40


def git_id(path: Path) -> str:
    """The id that Git gives a file."""
    digest = hashlib.sha1(f"blob {path.stat().st_size}\0".encode())
    with path.open("rb") as file:
        while part := file.read(1 << 20):
            digest.update(part)
    return digest.hexdigest()


def hub(
    folder: Path,
    token: Optional[str] = None,
    before_download: Callable[[str], object] = str,
    address: tuple[str, int] = ("127.0.0.1", 0),
) -> http.server.ThreadingHTTPServer:
    """Serves a folder as `org/model`, which is private if it has a token. The kernel sends the files."""
    ids = {path.name: git_id(path) for path in folder.iterdir()}

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_HEAD(self) -> None:
            self.answer(with_body=False)

        def do_GET(self) -> None:
            self.answer(with_body=True)

        def answer(self, with_body: bool) -> None:
            if token and self.headers["Authorization"] != f"Bearer {token}":
                self.send_error(401)
                return
            if self.path.startswith("/api/"):
                paths = sorted(folder.iterdir())
                answer: Any = {"id": "org/model", "sha": COMMIT, "siblings": [{"rfilename": path.name} for path in paths]}
                if "/tree/" in self.path:
                    answer = [
                        {"type": "file", "path": path.name, "size": path.stat().st_size, "oid": ids[path.name]} for path in paths
                    ]
                body = json.dumps(answer).encode()
                self.begin(len(body), "application/json", "info")
                self.wfile.write(body if with_body else b"")
                return
            path = folder / self.path.rpartition("/")[2]
            if path.name not in ids:
                self.send_error(404)
                return
            if with_body:
                before_download(path.name)
            with path.open("rb") as file:
                size = path.stat().st_size
                self.begin(size, "application/octet-stream", ids[path.name])
                sent = 0
                while with_body and sent < size:
                    sent += os.sendfile(self.connection.fileno(), file.fileno(), sent, size - sent)

        def begin(self, size: int, kind: str, tag: str) -> None:
            self.send_response(200)
            headers = {"Content-Length": str(size), "Content-Type": kind, "ETag": f'"{tag}"', "X-Repo-Commit": COMMIT}
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.flush()

        def log_message(self, *_: Any) -> None:
            pass

    server = http.server.ThreadingHTTPServer(address, Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server
