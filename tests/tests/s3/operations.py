"""Checks the write operations of S3 in a name and in a bucket, and copies between the two."""

import base64
import hashlib
import io
import random
import sys
import urllib.error
import urllib.request
import zlib
from typing import Any

import boto3
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from common import client, refused

first, second, upstream = sys.argv[1:]
s3, other, bucket = client(first), client(second), client(upstream)
LARGE = random.Random(1).randbytes(9 << 20)
METADATA = {"Metadata": {"mtime": "17"}, "ContentType": "text/csv", "ContentEncoding": "deflate, br"}


def at(name: str, path: str) -> dict[str, str]:
    return {"Bucket": name, "Key": f"runs/a:1/{path}"}


def read(location: dict[str, str], node: Any = s3, **arguments: str) -> bytes:
    return bytes(node.get_object(**location, **arguments)["Body"].read())


def metadata(location: dict[str, str]) -> dict[str, Any]:
    head = s3.head_object(**location)
    return {name: head.get(name) for name in METADATA}


def keys(name: str, path: str) -> list[str]:
    listing = s3.list_objects_v2(Bucket=name, Prefix=f"runs/a:1/{path}")
    return [entry["Key"].removeprefix("runs/a:1/") for entry in listing.get("Contents", [])]


def crc32(content: bytes) -> str:
    return base64.b64encode(zlib.crc32(content).to_bytes(4, "big")).decode()


def start_upload(location: dict[str, str], **arguments: str) -> dict[str, str]:
    return location | {"UploadId": s3.create_multipart_upload(**location, **arguments)["UploadId"]}


def part_list(*parts: dict[str, str]) -> dict[str, Any]:
    return {"Parts": [{"PartNumber": number, "ETag": part["ETag"]} for number, part in enumerate(parts, 1)]}


def put_status(url: str, headers: dict[str, str] | None = None) -> int:
    headers = {"Content-Type": "text/csv"} | (headers or {})
    try:
        return int(urllib.request.urlopen(urllib.request.Request(url, b"body", headers, method="PUT")).status)
    except urllib.error.HTTPError as error:
        return error.code


def check_uploads(name: str) -> None:
    s3.create_bucket(Bucket=name)
    small, large = at(name, "a +%41?é&<"), at(name, "large")
    etag = s3.put_object(**small, Body=b"small", IfNoneMatch="*", **METADATA)["ETag"]
    assert etag == f'"{hashlib.md5(b"small").hexdigest()}"'
    refused("PreconditionFailed", s3.put_object, **small, Body=b"other", IfNoneMatch="*")
    refused("PreconditionFailed", s3.put_object, **small, Body=b"other", IfMatch='"0"')
    refused("BadDigest", s3.put_object, **small, Body=b"other", ChecksumCRC32=crc32(b"small"))
    assert (read(small, other), metadata(small)) == (b"small", METADATA)
    s3.upload_fileobj(io.BytesIO(LARGE), **large, ExtraArgs=METADATA | {"ChecksumCRC32": crc32(LARGE)})
    assert metadata(large) == METADATA
    assert s3.get_object_tagging(**large)["TagSet"] == []


def check_copies(source: str, destination: str) -> None:
    small, large, copy = at(source, "a +%41?é&<"), at(source, "large"), at(destination, "copy")
    s3.copy_object(**copy, CopySource=large, ContentType="ignored/type")
    assert read(copy) == LARGE and metadata(copy) == METADATA
    s3.copy_object(**copy, CopySource=small, MetadataDirective="REPLACE", Metadata={"new": "1"})
    assert (read(copy), metadata(copy)["Metadata"]) == (b"small", {"new": "1"})
    refused("NoSuchKey", s3.copy_object, **copy, CopySource=at(source, "missing"))
    refused("NoSuchBucket", s3.copy_object, **copy, CopySource="private/secret")
    etag = s3.head_object(**small)["ETag"]
    refused("PreconditionFailed", s3.copy_object, **copy, CopySource=small, CopySourceIfNoneMatch=etag)
    upload = start_upload(copy)
    last = s3.upload_part_copy(**upload, PartNumber=2, CopySource=small)
    head = s3.upload_part_copy(**upload, PartNumber=1, CopySource=large, CopySourceRange="bytes=7-5999999")
    assert [part["Size"] for part in s3.list_parts(**upload)["Parts"]] == [5_999_993, 5]
    parts = part_list(head["CopyPartResult"], last["CopyPartResult"])
    s3.complete_multipart_upload(**upload, MultipartUpload=parts)
    assert read(copy) == LARGE[7:6_000_000] + b"small"


def check_deletions(name: str) -> None:
    paths = ["old/", "old/&<", "old/b", "old/empty/"]
    for path in paths:
        s3.put_object(**at(name, path))
    assert keys(name, "old/") == paths and read(at(name, "old/b")) == b""
    s3.delete_object(**at(name, "old/"))
    assert keys(name, "old/") == paths[1:]
    objects = [{"Key": at(name, path)["Key"]} for path in paths]
    assert s3.delete_objects(Bucket=name, Delete={"Objects": objects})["Deleted"] == objects
    assert keys(name, "old/") == []
    refused("NoSuchKey", s3.get_object, **at(name, "old/b"))


def check_presigned_urls(name: str) -> None:
    location = at(name, "presigned")

    def presign(checksum: str) -> str:
        """Moves headers into the query, as the SDK for JavaScript does."""
        query = {"x-amz-checksum-crc32": checksum, "x-amz-meta-a": "1", "x-amz-meta-a-b": "2", "x-id": "PutObject"}
        request = AWSRequest("PUT", f"{first}/{name}/runs/a%3A1/presigned", params=query)
        S3SigV4QueryAuth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(request)
        return str(request.url)

    assert [put_status(presign(crc32(body))) for body in (b"", b"body", b"other")] == [200, 200, 400]
    assert (read(location), metadata(location)["Metadata"]) == (b"body", {"a": "1", "a-b": "2"})
    version_2 = s3.generate_presigned_url("put_object", location | {"Metadata": {"v": "2"}, "ContentType": "text/csv"})
    assert put_status(version_2) == 200 and metadata(location)["Metadata"] == {"v": "2"}
    for url in (presign(crc32(b"")), version_2):
        assert put_status(url, {"x-amz-copy-source": "velo/runs/a:1/large"}) == 403
        assert put_status(f"{url}&x-amz-copy-source=velo/runs/a:1/large") == 403


def check_multipart_checksums() -> None:
    composite = crc32(base64.b64decode(crc32(b"ab")) + base64.b64decode(crc32(b"c"))) + "-2"
    for kind, checksum in (("FULL_OBJECT", crc32(b"abc")), ("COMPOSITE", composite)):
        location = at("velo", kind)
        upload = start_upload(location, ChecksumAlgorithm="CRC32", ChecksumType=kind)
        parts = [s3.upload_part(**upload, PartNumber=n, Body=body) for n, body in ((1, b"ab"), (2, b"c"))]
        completion = upload | {"MultipartUpload": part_list(*parts)}
        refused("BadDigest", s3.complete_multipart_upload, **completion, ChecksumCRC32=crc32(b"abd"))
        assert keys("velo", kind) == []
        for _ in range(2):
            assert s3.complete_multipart_upload(**completion, ChecksumCRC32=checksum)["ChecksumType"] == kind
        refused("NoSuchUpload", s3.complete_multipart_upload, **upload, MultipartUpload=part_list(parts[0]))
        assert other.head_object(**location, ChecksumMode="ENABLED")["ChecksumCRC32"] == checksum
    assert s3.head_object(**at("velo", "large"))["ETag"] == bucket.head_object(**at("models", "large"))["ETag"]


def check_many_open_uploads() -> None:
    uploads = [start_upload(at("velo", f"{number % 3}/{number % 50}")) for number in range(400)]
    paginator = s3.get_paginator("list_multipart_uploads")
    listed = paginator.paginate(Bucket="velo", MaxUploads=70).search("Uploads[].UploadId")
    assert sorted(listed) == sorted(upload["UploadId"] for upload in uploads)
    pages = paginator.paginate(Bucket="velo", MaxUploads=2, Prefix="runs/a:1/", Delimiter="/")
    assert list(pages.search("CommonPrefixes[].Prefix")) == [f"runs/a:1/{number}/" for number in range(3)]
    s3.abort_multipart_upload(**uploads[0])
    refused("NoSuchUpload", s3.list_parts, **uploads[0])


def check_overwrites(name: str) -> None:
    location = at(name, "latest +é")
    for step in (b"100", b"200"):
        etag = s3.put_object(**location, Body=step)["ETag"]
        assert other.list_objects_v2(Bucket=name, Prefix=location["Key"])["Contents"][0]["ETag"] == etag
        assert read(location, other) == step
    assert read(location, other, IfMatch=s3.put_object(**location, Body=b"300")["ETag"]) == b"300"


bucket.create_bucket(Bucket="private")
bucket.put_object(Bucket="private", Key="secret")
BUCKETS = ("velo", "models")
for bucket_name in BUCKETS:
    for check in (check_uploads, check_deletions, check_presigned_urls, check_overwrites):
        check(bucket_name)
for source_name in BUCKETS:
    for destination_name in BUCKETS:
        check_copies(source_name, destination_name)
check_multipart_checksums()
check_many_open_uploads()

# Older clients cannot reuse a connection on which they have waited for `100 Continue` in vain.
expecting = client(first)
expecting.meta.events.register("before-send.s3", lambda request, **_: request.headers.update(Expect=b"100-continue"))
response = expecting.put_object(**at("velo", "empty"), Body=b"")
assert response["ResponseMetadata"]["HTTPHeaders"].get("connection") == "close"
