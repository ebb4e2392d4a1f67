import datetime
import http.client
import pathlib
import sys
import urllib.parse

import boto3
from botocore.config import Config
from common import client, refused

endpoint, upstream, folder, single, node = sys.argv[1:]

files = {
    "weights.bin": bytes(range(256)) * 78125,
    "a b+c%41&d.txt": b"x",
    "folder/x//y": b"yy",
    "folder": b"zz",
    "empty": b"",
}
bucket = client(upstream, "tests", "tests")
if node == "0":
    for key, content in files.items():
        bucket.put_object(Bucket="models", Key=key, Body=content, Metadata={"made-by": "tests"})
    bucket.put_object(Bucket="models", Key="folder/")
    for number in range(1100):
        bucket.put_object(Bucket="models", Key=f"many/{number:04}", Body=b"")

    upload = {"Bucket": "models", "Key": "parts"}
    upload |= {"UploadId": bucket.create_multipart_upload(**upload)["UploadId"]}
    parts = [b"1" * (5 << 20), b"2" * 1000]
    tags = [
        {"PartNumber": at, "ETag": bucket.upload_part(**upload, PartNumber=at, Body=part)["ETag"]}
        for at, part in enumerate(parts, 1)
    ]
    bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": tags})

velo = client(endpoint, "reader", "its secret")
pages = velo.get_paginator("list_objects_v2").paginate(Bucket="models")
keys = [entry["Key"] for page in pages for entry in page.get("Contents", [])]
assert len(keys) == len(files) + 2 + 1100, len(keys)
assert set(files) <= set(keys), keys[:10]
for key, content in files.items():
    got = velo.get_object(Bucket="models", Key=key)
    assert got["Body"].read() == content, key
    assert got["Metadata"] == {"made-by": "tests"}, got
    told = bucket.head_object(Bucket="models", Key=key)
    assert (got["ETag"], got["LastModified"]) == (told["ETag"], told["LastModified"]), key
velo.download_file("models", "weights.bin", f"{single}.copy")
assert pathlib.Path(f"{single}.copy").read_bytes() == files["weights.bin"]
part = velo.get_object(Bucket="models", Key="weights.bin", Range="bytes=1000000-1000009")
assert part["Body"].read() == files["weights.bin"][1000000:1000010]

# The names of the cluster.
assert "velo" in [entry["Name"] for entry in velo.list_buckets()["Buckets"]]
listing = velo.list_objects_v2(Bucket="velo", Delimiter="/")
assert [entry["Prefix"] for entry in listing["CommonPrefixes"]] == ["models/"], listing
assert [entry["Key"] for entry in listing["Contents"]] == ["single"], listing
listing = velo.list_objects_v2(Bucket="velo", Prefix="models/a:1/")
named = {entry["Key"]: entry["Size"] for entry in listing["Contents"]}
assert named == {"models/a:1/large": 9 << 20, "models/a:1/sub dir/small": 5}, named
got = velo.get_object(Bucket="velo", Key="models/a:1/sub dir/small")["Body"].read()
assert got == b"small"
velo.download_file("velo", "models/a:1/large", f"{single}.copy")
assert pathlib.Path(f"{single}.copy").read_bytes() == pathlib.Path(folder, "large").read_bytes()

refused("NoSuchKey", velo.get_object, Bucket="models", Key="none")
refused("NoSuchKey", velo.get_object, Bucket="velo", Key="models/a:1/none")
refused("NoSuchBucket", velo.list_objects_v2, Bucket="none")
refused("InvalidRange", velo.get_object, Bucket="models", Key="weights.bin", Range="bytes=99999999-")
refused("AccessDenied", velo.put_object, Bucket="models", Key="new", Body=b"x")
refused("NotImplemented", velo.get_object_acl, Bucket="models", Key="weights.bin")
refused("SignatureDoesNotMatch", client(endpoint, "reader", "another").get_object, Bucket="models", Key="empty")
refused("InvalidAccessKeyId", client(endpoint, "another", "its secret").get_object, Bucket="models", Key="empty")
refused(
    "PreconditionFailed",
    velo.get_object,
    Bucket="models",
    Key="weights.bin",
    IfMatch='"0123"',
)
late = datetime.datetime(2020, 1, 1, tzinfo=datetime.timezone.utc)
assert velo.list_objects_v2(Bucket="models", MaxKeys=1)["Contents"][0]["LastModified"] > late

# Parts as they were uploaded, headers that the client chooses, and conditions.
second = velo.get_object(Bucket="models", Key="parts", PartNumber=2)
assert second["Body"].read() == b"2" * 1000, second
known = velo.head_object(Bucket="models", Key="weights.bin")
refused("304", velo.get_object, Bucket="models", Key="weights.bin", IfNoneMatch=known["ETag"])
refused("304", velo.get_object, Bucket="models", Key="weights.bin", IfModifiedSince=known["LastModified"])
named = velo.head_object(Bucket="velo", Key="single")
refused("PreconditionFailed", velo.get_object, Bucket="velo", Key="single", IfMatch='"0123"')
refused("304", velo.get_object, Bucket="velo", Key="single", IfNoneMatch=named["ETag"])

# URLs that carry their signature, and buckets in the name of the host.
host = endpoint.removeprefix("http://")


def fetch(url: str, name: str = host, headers: dict = {}) -> tuple[int, bytes, str]:
    connection = http.client.HTTPConnection(host)
    target = urllib.parse.urlsplit(url)
    connection.request("GET", f"{target.path}?{target.query}", headers={"Host": name} | headers)
    answer = connection.getresponse()
    return answer.status, answer.read(), answer.headers["Content-Type"]


for version in (None, "s3v4"):
    for addressing, base in (("path", endpoint), ("virtual", f"http://localhost:{host.split(':')[1]}")):
        signer = boto3.client(
            "s3",
            endpoint_url=base,
            region_name="us-east-1",
            aws_access_key_id="reader",
            aws_secret_access_key="its secret",
            config=Config(signature_version=version, s3={"addressing_style": addressing}),
        )
        asked = {"Bucket": "models", "Key": "a b+c%41&d.txt", "ResponseContentType": "text/x"}
        url = signer.generate_presigned_url("get_object", Params=asked)
        got = fetch(url, urllib.parse.urlsplit(url).netloc)
        assert got == (200, b"x", "text/x"), (version, addressing, url, got)
        late = signer.generate_presigned_url("get_object", Params=asked, ExpiresIn=-10)
        got = fetch(late, urllib.parse.urlsplit(late).netloc)
        assert got[0] == 403 and b"<Code>AccessDenied</Code>" in got[1], got
        up = signer.generate_presigned_url("get_object", Params={"Bucket": "models", "Key": "a/../../b"})
        got = fetch(up, urllib.parse.urlsplit(up).netloc)
        assert got[0] == 400 and b"<Code>InvalidURI</Code>" in got[1], got
signed = "AWS4-HMAC-SHA256 Credential=reader/20200101/us-east-1/s3/aws4_request, SignedHeaders=host, Signature=00"
got = fetch(endpoint + "/models/empty", headers={"Authorization": signed, "x-amz-date": "20200101T000000Z"})
assert got[0] == 403 and b"<Code>RequestTimeTooSkewed</Code>" in got[1], got
got = fetch(endpoint + "/models/empty", headers={"x-amz-meta-a": "a" * 40_000})
assert got[0] == 400 and b"<Code>RequestHeaderSectionTooLarge</Code>" in got[1], got
got = fetch(endpoint + "/models/empty", "pages.example")
assert got[0] == 403 and b"<Code>AccessDenied</Code>" in got[1], got
