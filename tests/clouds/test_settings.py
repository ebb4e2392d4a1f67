"""Versions, the settings of single buckets, the keys of a caller, and Google's federated identities."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random

import gcs
import pytest
from clients import Delivery, Node, deliver, new_cluster
from processes import run
from services import ACCOUNT, BUCKET, S3, SECRET, Azure, Cloud, Files, Google
from web import Server, error


def federated_identity(google: Cloud, home: Path) -> Path:
    (home / "subject").write_text(gcs.SUBJECT_TOKEN)
    identity = {
        "type": "external_account",
        "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/tests/providers/tests",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": f"{google.proxy.url}/v1/token",
        "credential_source": {"file": str(home / "subject")},
    }
    (home / "identity.json").write_text(json.dumps(identity))
    return home / "identity.json"


# Azurite has no versions.
@pytest.mark.only("s3", "gs")
def test_versions(cloud: S3 | Google, node: Node, prefix: str, random: Random) -> None:
    key, versions = prefix + "a +b", {}
    for size in (9 << 20, 100, 100):
        content = random.randbytes(size)
        if isinstance(cloud, S3):
            versions[cloud.client.put_object(Bucket="versions", Key=key, Body=content)["VersionId"]] = content
        else:
            versions[cloud.storage.put("versions", key, content).generation] = content
    url = f"{cloud.scheme}://versions/{key}"
    node.get(url).expect({".": content})
    for version, content in versions.items():
        node.get(f"{url}?versionId={version}").expect({".": content})
    node.get(f"{url}?versionId=1").expect({}, status=3)


@pytest.mark.parametrize("azure_secret", ["key", "sas"])
def test_settings_of_buckets(clouds: dict[str, Cloud], azure_secret: str, prefix: str, random: Random, tmp_path: Path) -> None:
    s3, azure, google = clouds.values()
    assert isinstance(azure, Azure)
    (tmp_path / "aws").write_text(f"[team]\naws_access_key_id = {ACCOUNT}\naws_secret_access_key = {SECRET}\n")
    (tmp_path / "azure").write_text(f"{SECRET if azure_secret == 'key' else azure.sas}\n")
    buckets = [
        f"s3://{BUCKET}?endpoint={s3.proxy.url}&profile=team&region=eu-west-1",
        f"az://{BUCKET}?endpoint={azure.endpoint}&account={ACCOUNT}&credentials_file={tmp_path}/azure",
        f"gs://{BUCKET}?endpoint={google.proxy.url}&credentials_file={federated_identity(google, tmp_path)}",
        f"s3://versions?endpoint={s3.proxy.url}",
    ]
    general = Server(lambda _: error(404, "NoSuchBucket")).url
    environment = dict.fromkeys(["AWS_ENDPOINT_URL", "AZURE_STORAGE_ENDPOINT", "GOOGLE_BASE_URL"], general)
    environment |= {"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "aws"), "GOOGLE_BEARER_TOKEN": "none"}
    with new_cluster(environment, f"buckets = {json.dumps(buckets)}") as node:
        for cloud in clouds.values():
            files = {"file": random.randbytes(100)}
            cloud.put_all(prefix, files)
            node.get(cloud.url(prefix)).expect(files)
        # Another bucket of the same server does not get the profile.
        assert "403" in node.get(f"s3://versions/{prefix}").message


def test_keys_of_a_caller_replace_those_of_the_node(cloud: Cloud, node: Node, prefix: str, model: Files) -> None:
    private_key = run(["openssl", "genrsa", "2048"], {}).stdout

    def get(secret: str, account: str) -> Delivery:
        google = {
            "client_email": account,
            "private_key": private_key,
            "private_key_id": "1",
            "gcs_base_url": "http://127.0.0.1:9",
        }
        keys = {"s3": {"s3": {"id": ACCOUNT, "secret": secret}}, "az": {"azure": secret}, "gs": {"google": json.dumps(google)}}
        return deliver([*node.command, "get", cloud.url(prefix)], {"VELO_SOURCE_KEYS": json.dumps(keys[cloud.scheme])})

    cloud.put_all(prefix, model)
    get(SECRET, gcs.SERVICE_ACCOUNT).expect(model)
    node.get(cloud.url(prefix)).expect(model)
    refused = get("d3Jvbmc=", "other@tests.example")
    refused.expect({}, status=1)
    assert "the keys that were given" in refused.message and "~" not in refused.message, refused.message


@pytest.mark.only("gs")
def test_federated_identity_is_renewed(cloud: Google, prefix: str, random: Random, tmp_path: Path) -> None:
    identity = federated_identity(cloud, tmp_path)
    with new_cluster({"GOOGLE_BASE_URL": cloud.proxy.url, "GOOGLE_APPLICATION_CREDENTIALS": str(identity)}) as node:
        for _ in range(2):
            cloud.storage.exchanged_tokens.clear()
            files = {name: random.randbytes(100) for name in "abc"}
            cloud.put_all(prefix, files)
            node.get(cloud.url(prefix)).expect(files)
            assert len(cloud.storage.exchanged_tokens) == 1
