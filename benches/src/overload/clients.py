"""Slow TLS clients: clients.py PORT CA_FILE COUNT NAME, with the token in VELO_ACCESS_TOKEN.

Half of them download NAME, and half upload. Each moves 16 KiB a second. A refused one returns after `Retry-After`.
"""

import asyncio
import contextlib
import os
import re
import resource
import ssl
import sys

PORT, CA_FILE, COUNT, NAME = sys.argv[1:]
TLS = ssl.create_default_context(cafile=CA_FILE)
STEP_BYTES = 16384
UPLOAD_BYTES = 8_000_000


async def send_slowly(writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        for _ in range(UPLOAD_BYTES // STEP_BYTES):
            await asyncio.sleep(1)
            writer.write(b"x" * STEP_BYTES)
            await writer.drain()


async def request(number: int) -> int:
    """Runs one request, and returns the seconds before the next."""
    reader, writer = await asyncio.open_connection("127.0.0.1", int(PORT), ssl=TLS, limit=STEP_BYTES)
    uploads = number % 2 == 1
    line = f"PUT /v1/puts/blob:{number:064}/blob:{number:064}?size={UPLOAD_BYTES}" if uploads else f"GET /v1/blobs/{NAME}"
    token = os.environ["VELO_ACCESS_TOKEN"]
    head = f"Host: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {UPLOAD_BYTES if uploads else 0}"
    writer.write(f"{line} HTTP/1.1\r\n{head}\r\n\r\n".encode())
    sender = asyncio.create_task(send_slowly(writer) if uploads else asyncio.sleep(0))
    try:
        response = await reader.readuntil(b"\r\n\r\n")
        while response.startswith(b"HTTP/1.1 200") and await reader.read(STEP_BYTES):
            await asyncio.sleep(1)
        pause = re.search(rb"retry-after: (\d+)", response)
        return int(pause[1]) if pause else 1
    finally:
        sender.cancel()
        writer.transport.abort()


async def client(number: int) -> None:
    await asyncio.sleep(10 * number / int(COUNT))
    while True:
        try:
            await asyncio.sleep(await request(number))
        except (OSError, EOFError):
            await asyncio.sleep(1)


async def main() -> None:
    await asyncio.gather(*map(client, range(int(COUNT))))


_, MAX_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (MAX_FILES, MAX_FILES))
asyncio.run(main())
