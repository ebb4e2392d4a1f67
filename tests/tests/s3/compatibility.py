"""A plugin for pytest that sends the object requests of Ceph's s3-tests to a node.

The suite knows one server: that of the buckets. It still receives the requests that create, configure and clean up
buckets. VELO_TARGET selects where objects go:

- `server`: to that server.
- `buckets`: to the same buckets, through the node at VELO_ENDPOINT (`HOST:PORT`).
- `names`: to that node's bucket `velo`, with one name for each bucket of the suite.

The result of each test is written to the file VELO_OUTCOMES.
"""

import json
import os
import urllib.parse
from typing import Any

import boto3
import pytest

LISTINGS = {"ListObjects", "ListObjectsV2", "ListMultipartUploads"}
OPERATIONS = LISTINGS | {
    *("GetObject", "HeadObject", "GetObjectAttributes", "HeadBucket", "GetBucketLocation"),
    *("PutObject", "CopyObject", "DeleteObject", "DeleteObjects", "ListParts"),
    *("CreateMultipartUpload", "UploadPart", "UploadPartCopy", "CompleteMultipartUpload", "AbortMultipartUpload"),
}
target = os.environ["VELO_TARGET"]
outcomes: dict[str, dict[str, Any]] = {}
operations: set[str] = set()


def is_compared(operation: str) -> bool:
    return operation in OPERATIONS and os.environ.get("PYTEST_CURRENT_TEST", "").endswith("(call)")


def redirect(request: Any, operation_name: str, **_: Any) -> None:
    """Changes the address of a request before it is signed. This includes presigned URLs."""
    if is_compared(operation_name):
        operations.add(operation_name)
        if target != "server":
            request.url = urllib.parse.urlsplit(request.url)._replace(netloc=os.environ["VELO_ENDPOINT"]).geturl()


def add_name(params: dict[str, Any], model: Any, context: dict[str, Any], **_: Any) -> None:
    """Replaces the bucket of a request with a name."""
    if not is_compared(model.name):
        return
    prefix = context["name_prefix"] = f"{params['Bucket']}:v1/"
    params["Bucket"] = "velo"
    if model.name in LISTINGS:
        params.setdefault("Prefix", "")
    for field in {"Key", "Prefix", "Marker", "StartAfter"} & set(params):
        params[field] = prefix + params[field]
    if deletion := params.get("Delete"):
        objects = [entry | {"Key": prefix + entry["Key"]} for entry in deletion["Objects"]]
        params["Delete"] = deletion | {"Objects": objects}
    if isinstance(source := params.get("CopySource"), str):
        params["CopySource"] = "velo/" + source.lstrip("/").replace("/", ":v1/", 1)
    elif source:
        params["CopySource"] = source | {"Bucket": "velo", "Key": f"{source['Bucket']}:v1/{source['Key']}"}


def remove_name(parsed: dict[str, Any], context: dict[str, Any], **_: Any) -> None:
    """Removes the name from the keys of a response."""

    def strip(value: Any) -> Any:
        if isinstance(value, dict):
            return {field: strip(item) for field, item in value.items()}
        if isinstance(value, list):
            return [strip(item) for item in value]
        return value.removeprefix(context["name_prefix"]) if isinstance(value, str) else value

    if "name_prefix" in context:
        parsed.update(strip(parsed))


def pytest_configure() -> None:
    boto3.setup_default_session()
    events = boto3.DEFAULT_SESSION.events
    events.register("before-sign.s3", redirect)
    if target == "names":
        events.register("provide-client-params.s3", add_name)
        events.register_last("after-call.s3", remove_name)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    outcome = outcomes.setdefault(report.nodeid.split("::")[-1], {"passed": True, "error": ""})
    if not report.passed:
        outcome |= {"passed": False, "error": str(report.longrepr)[-600:]}
    outcome["operations"] = sorted(operations)
    if report.when == "teardown":
        operations.clear()


def pytest_unconfigure() -> None:
    with open(os.environ["VELO_OUTCOMES"], "w") as file:
        json.dump(outcomes, file)
