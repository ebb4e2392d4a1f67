"""The three services. Tests write to them directly, and the clients reach them through a proxy."""

from __future__ import annotations

import base64
import json
import os
import socket
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import gcs
from azure.storage.blob import ContainerClient, ContentSettings, generate_container_sas
from botocore.config import Config
from processes import Daemon
from proxy import Proxy
from web import Server

Files = dict[str, bytes]

BUCKET = "models"
ACCOUNT = "tests"
SECRET = base64.b64encode(b"the key of the tests").decode()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Cloud(ABC):
    scheme: str
    proxy: Proxy
    # The variables with which Velo finds the service, and the settings of rclone's remote.
    environment: dict[str, str]
    remote: dict[str, str]

    def url(self, key: str) -> str:
        return f"{self.scheme}://{BUCKET}/{key}"

    def put_all(self, prefix: str, files: Files) -> None:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda path: self.put(prefix + path, files[path]), files))

    @abstractmethod
    def put(self, key: str, content: bytes, encoding: str = "") -> None: ...

    @abstractmethod
    def delete(self, key: str) -> None: ...

    @abstractmethod
    def sizes(self, prefix: str) -> dict[str, int]:
        """Returns the keys under a prefix, with their sizes."""


class S3(Cloud):
    scheme = "s3"
    PORT = 8333

    def __init__(self, home: Path) -> None:
        identity = {"name": ACCOUNT, "credentials": [{"accessKey": ACCOUNT, "secretKey": SECRET}], "actions": ["Admin"]}
        (home / "s3.json").write_text(json.dumps({"identities": [identity]}))
        self.proxy = Proxy(self.PORT)
        self.environment = {"AWS_ENDPOINT_URL": self.proxy.url, "AWS_ACCESS_KEY_ID": ACCOUNT, "AWS_SECRET_ACCESS_KEY": SECRET}
        self.remote = {"type": "s3", "provider": "SeaweedFS", "endpoint": self.proxy.url}
        self.remote |= {"access_key_id": ACCOUNT, "secret_access_key": SECRET}
        self.client = boto3.Session(ACCOUNT, SECRET, region_name="us-east-1").client(
            "s3", endpoint_url=f"http://127.0.0.1:{self.PORT}", config=Config(request_checksum_calculation="when_required")
        )
        options = ["-dir=.", "-ip=127.0.0.1", "-master.peers=none", "-master.telemetry=false", "-master.volumeSizeLimitMB=1000"]
        options += ["-volume.max=40", "-s3", "-s3.config=s3.json", f"-s3.port={self.PORT}"]
        options += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
        self.daemon = Daemon([os.environ["SEAWEEDFS"], "server", *options], home, {})

    def prepare(self) -> None:
        self.daemon.wait_until(lambda: is_listening(self.PORT))
        for bucket in (BUCKET, "versions"):
            self.client.create_bucket(Bucket=bucket)
        self.client.put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": "Enabled"})

    def put(self, key: str, content: bytes, encoding: str = "") -> None:
        options = {"ContentEncoding": encoding} if encoding else {}
        self.client.put_object(Bucket=BUCKET, Key=key, Body=content, **options)

    def delete(self, key: str) -> None:
        self.client.delete_object(Bucket=BUCKET, Key=key)

    def sizes(self, prefix: str) -> dict[str, int]:
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=prefix)
        return {entry["Key"]: entry["Size"] for page in pages for entry in page.get("Contents", [])}


class Azure(Cloud):
    scheme = "az"
    PORT = 10000

    def __init__(self, home: Path) -> None:
        self.proxy = Proxy(self.PORT)
        self.endpoint = f"{self.proxy.url}/{ACCOUNT}"
        self.environment = {
            "AZURE_STORAGE_ENDPOINT": self.endpoint,
            "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT,
            "AZURE_STORAGE_ACCOUNT_KEY": SECRET,
            "AZURE_ALLOW_HTTP": "true",
        }
        self.sas = generate_container_sas(ACCOUNT, BUCKET, SECRET, permission="rl", expiry="2100-01-01T00:00:00Z")
        self.remote = {"type": "azureblob", "sas_url": f"{self.endpoint}/{BUCKET}?{self.sas}", "list_chunk": "1000"}
        credential = {"account_name": ACCOUNT, "account_key": SECRET}
        self.client = ContainerClient(f"http://127.0.0.1:{self.PORT}/{ACCOUNT}", BUCKET, credential)
        options = ["--blobHost", "127.0.0.1", "--blobPort", str(self.PORT), "--inMemoryPersistence"]
        options += ["--skipApiVersionCheck", "--silent", "--disableTelemetry"]
        self.daemon = Daemon(["node", os.environ["AZURITE"], *options], home, {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{SECRET}"})

    def prepare(self) -> None:
        self.daemon.wait_until(lambda: is_listening(self.PORT))
        self.client.create_container()

    def put(self, key: str, content: bytes, encoding: str = "") -> None:
        self.client.upload_blob(key, content, overwrite=True, content_settings=ContentSettings(content_encoding=encoding or None))

    def delete(self, key: str) -> None:
        self.client.delete_blob(key)

    def sizes(self, prefix: str) -> dict[str, int]:
        return {blob.name: blob.size for blob in self.client.list_blobs(prefix)}


class Google(Cloud):
    scheme = "gs"

    def __init__(self) -> None:
        self.storage = gcs.Storage()
        self.proxy = Proxy(Server(self.storage.respond).server_port)
        self.environment = {"GOOGLE_BASE_URL": self.proxy.url, "GOOGLE_BEARER_TOKEN": gcs.TOKEN, "GOOGLE_ALLOW_HTTP": "true"}
        token = json.dumps({"access_token": gcs.TOKEN, "expiry": "2100-01-01T00:00:00Z"})
        self.remote = {"type": "gcs", "endpoint": f"{self.proxy.url}/storage/v1/", "token": token}

    def put(self, key: str, content: bytes, encoding: str = "") -> None:
        self.storage.put(BUCKET, key, content, encoding)

    def delete(self, key: str) -> None:
        del self.storage.buckets[BUCKET][key]

    def sizes(self, prefix: str) -> dict[str, int]:
        return {key: len(blob.content) for key, blob in self.storage.buckets[BUCKET].copy().items() if key.startswith(prefix)}
