"""Checks the responses of the node `first` against the OpenAPI file. `run` starts the nodes in the working directory.

Generated requests rarely name something that exists, so a scenario first gets a success from the routes.
"""

import functools
import http.server
import json
import os
import shutil
import subprocess
import threading
import time
from pathlib import Path

import hypothesis
import jsonschema_rs
import pytest
import requests
import schemathesis
from schemathesis.specs.openapi import checks

FILE = Path(__file__).parents[2] / "docs/reference/openapi.json"
DOCUMENT = json.loads(FILE.read_text())
# Schemathesis turns the tuples of a response without references into an invalid schema. The scenario checks these.
RELAXED = json.loads(FILE.read_text())
for field in ("ready", "values"):
    del RELAXED["components"]["schemas"]["ReadView"]["properties"][field]["items"]["prefixItems"]
SCHEMA = schemathesis.openapi.from_dict(RELAXED)
OPERATIONS = {
    definition["operationId"]: SCHEMA[path][method]
    for path, methods in DOCUMENT["paths"].items()
    for method, definition in methods.items()
}
URL = "http://" + json.loads(Path("first/run/control.json").read_text())["http"]
TOKEN = {"Authorization": "Bearer " + Path("first/run/token").read_text().strip()}
CHECKS = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]
STREAMS = {"WatchLive", "WatchJob"}
# A success needs a job on the local socket, a pack, a hub or the loss of the voters.
WITHOUT_SUCCESS = {"FetchToFiles", "UploadPack", "GetImportSnapshot", "ResetVoters", "ResolvePart"}
succeeded = set()


def send(case, headers=TOKEN):
    response = case.call(base_url=URL, headers=headers, timeout=120)
    case.validate_response(response, checks=CHECKS)
    return response


def validate(value, schema):
    jsonschema_rs.validate({**schema, "components": DOCUMENT["components"]}, value)


def call(route, body=None, query=None, headers=None, status=200, **path):
    operation = OPERATIONS[route]
    content = {}
    if body is not None:
        ((media_type, definition),) = operation.definition.raw["requestBody"]["content"].items()
        content = {"body": body, "media_type": media_type}
        if media_type == "application/json":
            validate(body, definition["schema"])
    response = send(operation.Case(path_parameters=path, query=query, **content), TOKEN | (headers or {}))
    assert response.status_code == status, f"{route}: {response.text}"
    succeeded.add(route)
    return response.json() if response.headers.get("content-type") == ["application/json"] else response.content


def watch(route, **path):
    operation = OPERATIONS[route]
    expected = dict(operation.definition.raw["responses"]["200"]["content"]["text/event-stream"]["x-events"])
    with requests.get(URL + operation.path.format(**path), headers=TOKEN, stream=True, timeout=120) as response:
        assert response.headers["content-type"] == "text/event-stream"
        lines = (line.split(": ", 1)[1] for line in response.iter_lines(decode_unicode=True) if ": " in line)
        while expected:
            name = next(lines)
            validate(json.loads(next(lines)), expected.pop(name))
    succeeded.add(route)


def until(condition):
    for _ in range(600):
        if result := condition():
            return result
        time.sleep(0.2)
    raise TimeoutError


def velo(*arguments, node="first"):
    return json.loads(subprocess.check_output(["velo", "--data-dir", node, "--json", *arguments]))


def random_file(path):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_bytes(os.urandom(300_000))
    return path


def list_everything():
    for route, operation in OPERATIONS.items():
        needs_input = any(parameter.get("required") for parameter in operation.definition.raw["parameters"])
        if operation.method.upper() == "GET" and not needs_input and route not in STREAMS | {"TestNetwork"}:
            call(route)


def other_node():
    return next(peer["node"] for peer in call("ListPeers") if not peer["this"])


class Files(http.server.SimpleHTTPRequestHandler):
    def end_headers(self):
        self.send_header("ETag", '"1"')
        super().end_headers()


@pytest.fixture(scope="module")
def web():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Files, directory="web")) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_names_content_and_policies():
    random_file("model/weights")
    tree = velo("put", "model", "--name", "model")["id"]
    file = call("GetTree", id="model")["entries"][0]
    call("SetRef", {"id": tree, "expect": 0}, name="alias")
    call("ReadBlob", id=file["id"])
    call("ReadBlob", id=file["id"], headers={"If-None-Match": "*"}, status=304)
    call("ReadBlob", id=file["id"], headers={"Range": "bytes=999999-"}, status=416)
    call("ReadOutboard", id=file["id"])
    view = call("PlanRead", {"files": [{"id": file["id"], "ranges": [[0, 8]]}]}, reader="test")
    validate(view, {"$ref": "#/components/schemas/ReadView"})
    assert view["ready"]
    call("ReadTreeFile", id=tree, path="weights", headers={"Range": "bytes=0-9"}, status=206)
    call("CreateTree", {"files": [{"path": "other", "id": file["id"], "size_bytes": file["size_bytes"]}]})
    call("FindHolders", query={"id": [tree, file["id"]]})
    call("SetReplication", {"copies": 2}, id=tree)
    call("SetRollout", {"nodes": ["all"]}, name="model")
    call("ReportServer", {"server": "engine", "id": tree, "version": 1}, name="model")
    call("SetRule", {"versions": 3}, names="model")
    call("GetHistory", query={"authors": "true"}, name="model")
    call("GetDiskUsage", query={"items": "true"})
    call("GetAvailability", id=tree)
    for route in ["Resolve", "GetTiers"]:
        call(route, query={"what": "model"})
    list_everything()
    for route in ["GetRef", "GetCatalogVersions", "DismissConflicts", "GetRollout", "RemoveRollout"]:
        call(route, name="model")
    call("RemoveReplication", id=tree)
    call("RemoveRule", names="model")
    call("RemoveRef", name="alias")


def test_transfers():
    blob = velo("put", random_file("far"), node="second")["id"]
    call("LookUp", {"what": [blob]})
    call("PlanFetch", {"what": blob, "detail": "size"})
    warm = call("StartWarm", {"what": blob, "nodes": "all"})["warm"]
    until(lambda: all(node["state"] == "complete" for node in call("GetWarm", warm=warm)["nodes"]))
    call("StopWarm", warm=warm)
    call("PutToOrigin", {"id": blob})
    job = call("Pull", {"what": ["blob:" + "1" * 64]})["job"]
    call("FindSources", {"job": job})
    call("GetJob", job=job)
    call("ListJobs")
    watch("WatchJob", job=job)
    watch("WatchLive")
    call("CancelJob", job=job)


def test_uploads_and_removal():
    blob = velo("put", random_file("upload"))["id"]
    call("MakeSpace", {"bytes": 1})
    call("FindLastFiles", {"sizes_bytes": [300_000]})
    call("DiscardCache", {"ids": [blob]})
    call("RemoveContent", id=blob)
    assert call("AdvancePut", {"size_bytes": 300_000}, id=blob)["lacks_root"]
    call("UploadBlob", Path("upload").read_bytes(), query={"size": 300_000}, id=blob, blob=blob)
    assert not call("AdvancePut", {"size_bytes": 300_000}, id=blob)["lacks_root"]
    call("SetRef", {"id": blob}, name="upload")
    assert call("ListLastCopies")
    call("MoveCopy", id=blob)
    call("MoveUploads")
    call("PruneVersions", {"versions": 1}, name="upload")
    call("Prune", {"all": True, "dry_run": True})
    call("SetPrefix", {"quota_bytes": 10**12}, prefix="upload")
    assert call("ListPrefixes") and call("GetPrefix", prefix="upload")
    call("SetPrefix", {"quota_bytes": 0}, prefix="upload")
    call("ReleaseContent", id="blob:" + "0" * 64)
    call("GetPurge", number=call("StartPurge", {"what": "upload"})["number"])
    assert call("ListPurges")


def test_backup():
    call("SetBackupPolicy", {}, name="saved")
    velo("put", random_file("saved"), "--name", "saved")
    until(lambda: call("SaveBackup", {"name": "saved"})["saved"])
    clusters = Path("origin/velo-backup-1/clusters")
    other = shutil.copytree(clusters / call("GetBackup")["cluster"], clusters / ("3" * 64)).name
    assert len(call("ListBackupClusters")) == 2
    call("RestoreBackup", {"cluster": other, "names": ["saved"]})
    call("VerifyBackup", {"name": "saved"})
    call("ForgetBackupCluster", id=other)
    call("PruneBackup", {"older_than_ms": 0})
    call("RemoveBackupPolicy", name="saved")


def test_imports(web):
    random_file("web/file")
    path = {"import": call("StartImport", {"url": web + "/file"}, query={"on_demand": "true"})["import"]}
    until(lambda: call("ListImportFiles", **path))
    until(lambda: call("FetchImportFile", {"file": 0, "offset": 0}, **path))
    assert call("ReadImportFile", file=0, **path) == Path("web/file").read_bytes()
    call("PlaceImport", {}, **path)
    call("CancelImport", **path)
    path = {"import": call("StartImport", {"url": web + "/missing"})["import"]}
    until(lambda: call("GetImport", **path).get("error"))


def test_repositories(web):
    subprocess.check_call(["git", "init", "--quiet", "--bare", "first/repositories/code.git"])
    call("AddRepository", {}, name="code")
    call("RunRepositoryAction", {"action": "verify"}, name="code")
    call("FollowForge", {"url": web + "/forge", "on_demand": True}, name="forge")
    assert call("ListRepositories") and call("ListForges")
    call("GetRepository", name="code")
    call("RemoveRepository", name="code")
    call("UnfollowForge", name="forge")


def test_tokens_and_members():
    token = call("CreateToken", {"label": "ci", "grants": [{"right": "read", "on": "a"}], "expires_s": 3600})
    limited = {"Authorization": "Bearer " + token["token"]}
    assert call("GetOwnToken", headers=limited) and call("ListTokens")
    call("GetClocks", headers=limited, status=403)
    call("RotateToken", {"overlap_s": 60}, token="ci")
    call("ListTransfers")
    call("GetAnonymousAccess")
    call("RevokeToken", token="ci")
    call("GetStatus", headers=limited, status=401)
    call("TestNetwork")
    call("GetUsage", node=other_node())
    call("StartSpeedTest", {"node": other_node(), "count": 1, "size_bytes": 1 << 20})
    call("CreateJoinToken", {})
    call("StartLeaving", {})
    assert call("GetLeaving")["state"] != "staying"
    call("StopLeaving")
    call("FlushLeaving")
    call("SetDrained", {"drained": False})
    call("RevokeNode", {"node": "2" * 64})


@pytest.mark.parametrize("mode", list(schemathesis.GenerationMode), ids=lambda mode: mode.value)
@pytest.mark.parametrize("route", sorted(set(OPERATIONS) - STREAMS))
def test_generated_requests(route, mode):
    definition = OPERATIONS[route].definition.raw
    if not definition["parameters"] and "requestBody" not in definition:
        send(OPERATIONS[route].Case(), TOKEN if mode.is_positive else {})
        return

    @hypothesis.seed(int(os.environ.get("VELO_SEED", 1)))
    @hypothesis.settings(
        max_examples=200 if os.environ.get("VELO_FULL") else 20,
        deadline=None,
        database=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(OPERATIONS[route].as_strategy(generation_mode=mode))
    def check(case):
        response = send(case)
        assert response.status_code != 500, response.text

    check()
    call("SetDrained", {"drained": False})


def test_the_authority_moves():
    call("AddAuthorityHolder", {"node": other_node()})
    until(lambda: sum(peer["authority"] for peer in call("ListPeers")) == 2)
    call("ReleaseAuthority")


def test_each_route_has_succeeded():
    assert set(OPERATIONS) - succeeded == WITHOUT_SUCCESS
