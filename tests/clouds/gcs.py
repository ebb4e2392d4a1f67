"""A mock of Google Cloud Storage: the XML API for Velo, reads of the JSON API for rclone, and the exchange of tokens."""

from __future__ import annotations

import base64
import gzip
import hashlib
import itertools
import json
import time
from collections import defaultdict
from dataclasses import dataclass, field
from email.utils import formatdate
from urllib.parse import parse_qsl, quote
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import google_crc32c
from web import Request, Response, error

TOKEN = "static-token"
SERVICE_ACCOUNT = "reader@tests.example"
SUBJECT_TOKEN = "token-of-the-workload"
PAGE_KEYS = 1000
MIN_PART_BYTES = 5 << 20
# All objects have the same time, so that clients cannot use it to tell versions apart.


@dataclass
class Blob:
    content: bytes
    generation: str
    encoding: str
    etag: str
    hashes: dict[str, str]
    written: float = field(default_factory=time.time)

    @property
    def modified(self) -> str:
        return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(self.written))


def md5_of(content: bytes) -> str:
    return base64.b64encode(hashlib.md5(content).digest()).decode()


def etag_of(content: bytes) -> str:
    return f'"{hashlib.md5(content).hexdigest()}"'


def elements(**values: object) -> str:
    return "".join(f"<{name}>{escape(str(value))}</{name}>" for name, value in values.items() if value != "")


def as_xml(root: str, content: str) -> Response:
    text = f"<?xml version='1.0' encoding='UTF-8'?><{root} xmlns='http://doc.s3.amazonaws.com/2006-03-01'>{content}</{root}>"
    return Response(200, text.encode(), {"content-type": "application/xml"})


def as_json(value: object, status: int = 200) -> Response:
    return Response(status, json.dumps(value).encode(), {"content-type": "application/json"})


def read(request: Request, blob: Blob) -> Response:
    if request.headers.get("if-match", blob.etag) != blob.etag:
        return error(412, "PreconditionFailed")
    size = len(blob.content)
    headers = {
        "last-modified": formatdate(blob.written, usegmt=True),
        "x-goog-generation": blob.generation,
        "x-goog-hash": ", ".join(f"{name}={value}" for name, value in blob.hashes.items()),
        "x-goog-stored-content-encoding": blob.encoding or "identity",
        "x-goog-stored-content-length": str(size),
    }
    if blob.encoding == "gzip":
        # Such an object can come without a length and an ETag. Transcoding also ignores the range.
        headers["transfer-encoding"] = "chunked"
        if "gzip" not in request.headers.get("accept-encoding", ""):
            return Response(200, gzip.decompress(blob.content), headers)
        headers["content-encoding"] = "gzip"
    else:
        headers |= {"etag": blob.etag, "accept-ranges": "bytes"}
    if "range" not in request.headers:
        return Response(200, blob.content, headers)
    first, last = request.headers["range"].removeprefix("bytes=").split("-")
    start, end = (int(first), min(int(last or size) + 1, size)) if first else (max(size - int(last), 0), size)
    if start >= size:
        return error(416, "InvalidRange")
    return Response(206, blob.content[start:end], headers | {"content-range": f"bytes {start}-{end - 1}/{size}"})


class Storage:
    def __init__(self) -> None:
        self.buckets: dict[str, dict[str, Blob]] = defaultdict(dict)
        self.generations: dict[tuple[str, str], Blob] = {}
        self.uploads: dict[str, dict[str, bytes]] = {}
        self.exchanged_tokens: set[str] = set()
        self.numbers = itertools.count(1_700_000_000_000_000)

    def put(self, bucket: str, key: str, content: bytes, encoding: str = "", has_parts: bool = False) -> Blob:
        generation = str(next(self.numbers))
        hashes = {"crc32c": base64.b64encode(google_crc32c.value(content).to_bytes(4, "big")).decode()}
        if not has_parts:
            hashes["md5"] = md5_of(content)
        blob = Blob(content, generation, encoding, etag_of(generation.encode() if has_parts else content), hashes)
        self.buckets[bucket][key] = self.generations[key, generation] = blob
        return blob

    def respond(self, request: Request) -> Response:
        if request.path == "/v1/token":
            return self.exchange(dict(parse_qsl(request.body.decode())))
        bearer = request.headers.get("authorization", "").removeprefix("Bearer ")
        # A service account signs its own token. The signature is not checked.
        claims = json.loads(base64.urlsafe_b64decode(bearer.split(".")[1] + "==")) if bearer.count(".") == 2 else {}
        if bearer not in {TOKEN, *self.exchanged_tokens} and claims.get("iss") != SERVICE_ACCOUNT:
            return error(401, "AuthenticationRequired")
        if request.path.startswith("/storage/v1/b/"):
            return self.json_api(request)
        bucket, _, key = request.path[1:].partition("/")
        if request.method not in ("GET", "HEAD"):
            return self.write(request, bucket, key)
        if not key:
            return self.xml_listing(bucket, request.query)
        generation = request.query.get("generation")
        blob = self.generations.get((key, generation)) if generation else self.buckets[bucket].get(key)
        return read(request, blob) if blob else error(404, "NoSuchKey")

    def exchange(self, form: dict[str, str]) -> Response:
        if form.get("subject_token") != SUBJECT_TOKEN or not form.get("grant_type", "").endswith(":token-exchange"):
            return as_json({"error": "invalid_grant"}, 400)
        token = f"exchanged-{next(self.numbers)}"
        self.exchanged_tokens.add(token)
        kind = "urn:ietf:params:oauth:token-type:access_token"
        return as_json({"access_token": token, "issued_token_type": kind, "token_type": "Bearer", "expires_in": 3600})

    def page(self, bucket: str, prefix: str, token: str) -> tuple[list[tuple[str, Blob]], str]:
        """Returns the objects of a page, and the token of the next one."""
        after = base64.b64decode(token).decode()
        rest = sorted(item for item in self.buckets[bucket].copy().items() if item[0].startswith(prefix) and item[0] > after)
        return rest[:PAGE_KEYS], base64.b64encode(rest[PAGE_KEYS - 1][0].encode()).decode() if rest[PAGE_KEYS:] else ""

    def xml_listing(self, bucket: str, query: dict[str, str]) -> Response:
        if query.get("list-type") != "2" or "delimiter" in query:
            return error(400, "NotInTheMock")
        blobs, token = self.page(bucket, query.get("prefix", ""), query.get("continuation-token", ""))
        text = elements(Name=bucket, IsTruncated="true" if token else "false", NextContinuationToken=token)
        for key, blob in blobs:
            entry = elements(
                Key=key, Generation=blob.generation, LastModified=blob.modified, ETag=blob.etag, Size=len(blob.content)
            )
            text += f"<Contents>{entry}</Contents>"
        return as_xml("ListBucketResult", text)

    def json_api(self, request: Request) -> Response:
        bucket, _, rest = request.path.removeprefix("/storage/v1/b/").partition("/o")

        def describe(key: str, blob: Blob) -> dict[str, str]:
            return {
                "name": key,
                "size": str(len(blob.content)),
                "updated": blob.modified,
                "contentEncoding": blob.encoding,
                "md5Hash": blob.hashes.get("md5", ""),
                "mediaLink": f"http://{request.headers['host']}/{bucket}/{quote(key)}?generation={blob.generation}",
            }

        if rest:
            blob = self.buckets[bucket].get(rest[1:])
            return as_json(describe(rest[1:], blob)) if blob else as_json({"error": {"code": 404}}, 404)
        if request.query.get("delimiter"):
            return error(400, "NotInTheMock")
        blobs, token = self.page(bucket, request.query.get("prefix", ""), request.query.get("pageToken", ""))
        return as_json({"items": [describe(*item) for item in blobs], "nextPageToken": token})

    def write(self, request: Request, bucket: str, key: str) -> Response:
        if request.method != "DELETE" and "content-length" not in request.headers:
            return error(411, "MissingContentLength")
        # Google takes a write without a checksum too, but Velo promises to send one.
        if request.method == "PUT" and request.headers.get("content-md5") != md5_of(request.body):
            return error(400, "BadDigest")
        if "uploads" in request.query:
            upload = str(next(self.numbers))
            self.uploads[upload] = {}
            return as_xml("InitiateMultipartUploadResult", elements(UploadId=upload))
        if "uploadId" in request.query:
            return self.continue_upload(request, bucket, key)
        if request.method == "DELETE":
            return Response(204) if self.buckets[bucket].pop(key, None) else error(404, "NoSuchKey")
        return Response(200, headers={"etag": self.put(bucket, key, request.body).etag})

    def continue_upload(self, request: Request, bucket: str, key: str) -> Response:
        upload = request.query["uploadId"]
        if upload not in self.uploads:
            return error(404, "NoSuchUpload")
        if request.method == "PUT":
            self.uploads[upload][request.query["partNumber"]] = request.body
            return Response(200, headers={"etag": etag_of(request.body)})
        if request.method == "DELETE":
            del self.uploads[upload]
            return Response(204)
        entries = ElementTree.fromstring(request.body)
        parts = [self.uploads[upload].get(entry.findtext("{*}PartNumber", ""), b"") for entry in entries]
        if [etag_of(part) for part in parts] != [entry.findtext("{*}ETag") for entry in entries]:
            return error(400, "InvalidPart")
        if any(len(part) < MIN_PART_BYTES for part in parts[:-1]):
            return error(400, "EntityTooSmall")
        del self.uploads[upload]
        return as_xml("CompleteMultipartUploadResult", elements(ETag=self.put(bucket, key, b"".join(parts), has_parts=True).etag))
