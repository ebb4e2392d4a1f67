"""A bucket with one object, which can be slow or throttle its clients."""

import contextlib
import http.server
import os
import threading
import time

CHUNK_BYTES = 65536


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *arguments):
        pass

    def reply(self, status, body, headers):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        for start in range(0, len(body) if self.command == "GET" else 0, CHUNK_BYTES):
            chunk = body[start : start + CHUNK_BYTES]
            with self.server.turn:
                time.sleep(len(chunk) / self.server.bytes_per_s)
            self.wfile.write(chunk)

    def do_GET(self):
        content = self.server.content
        headers = {"ETag": '"1"', "Accept-Ranges": "bytes", "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        first, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")
        part = content[int(first) : int(last or len(content)) + 1]
        with contextlib.suppress(ConnectionError):
            if self.command == "GET" and len(part) > 1 and not self.server.admits():
                self.reply(503, b"<Error><Code>SlowDown</Code></Error>", {})
            elif "Range" in self.headers:
                span = f"bytes {first}-{int(first) + len(part) - 1}/{len(content)}"
                self.reply(206, part, {**headers, "Content-Range": span})
            else:
                self.reply(200, content, headers)

    def do_HEAD(self):
        self.do_GET()


class Bucket(http.server.ThreadingHTTPServer):
    """Refuses three of four requests for `throttled_s` after the first."""

    request_queue_size = 128

    def __init__(self, megabytes, bytes_per_s=1e12, throttled_s=0):
        super().__init__(("", 9000), Handler)
        self.content = memoryview(os.urandom(megabytes * 1_000_000))
        self.bytes_per_s = bytes_per_s
        self.throttled_s = throttled_s
        self.request_times = []
        self.turn = threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def admits(self):
        times = self.request_times
        times.append(time.monotonic())
        return len(times) % 4 == 1 or times[-1] - times[0] >= self.throttled_s

    def __exit__(self, *exception):
        self.shutdown()
        self.server_close()
