"""Outages, damage and changes while the objects are downloaded."""

import math
from random import Random

import gcs
import pytest
from azure.storage.blob import ContentSettings
from changes import read_during_change
from comparison import Comparison
from proxy import Effect, Fault, Outage, busy, cut, download, drop, flip_response
from services import BUCKET, Azure, Files, Google

DAMAGED = 5
each_size = pytest.mark.parametrize("path", ["shards/0.bin", "large.bin"], ids=["small", "large"])


@pytest.mark.parametrize("effect", [drop, busy, cut])
def test_outage(case: Comparison, model: Files, effect: Effect, random: Random) -> None:
    outage = Outage(download(".bin"), effect, times=random.randint(1, 2), skip=random.randrange(len(model)))
    case.read(case.store(model), outage).expect(model)


@pytest.mark.slow
def test_long_outage(case: Comparison, model: Files, random: Random) -> None:
    outage = Outage(download(".bin"), random.choice([drop, busy]), times=6, skip=random.randrange(len(model)))
    case.read(case.store(model), outage).expect(model)


# The only checksum of SeaweedFS is the MD5 in the ETag.
@each_size
def test_one_flipped_bit(case: Comparison, model: Files, path: str) -> None:
    case.read(case.store({path: model[path]}), Fault(download(path), flip_response))


@pytest.mark.slow
@each_size
def test_lasting_damage_is_refused_and_not_cached(case: Comparison, model: Files, path: str) -> None:
    delivery = case.read(case.store(model), Fault(download(path), flip_response, times=math.inf))
    delivery.expect({other: content for other, content in model.items() if other != path}, status=1)
    assert path in delivery.message and "damaged" in delivery.message
    case.read(model).expect(model)


@pytest.mark.only("az")
@each_size
def test_wrong_md5_of_azure(case: Comparison, cloud: Azure, model: Files, path: str) -> None:
    case.store({path: model[path]})
    settings = ContentSettings("application/octet-stream", content_md5=bytearray(range(16)))
    cloud.client.get_blob_client(case.prefix + path).set_http_headers(settings)
    case.read({}).expect({}, DAMAGED)


@pytest.mark.only("gs")
@each_size
@pytest.mark.parametrize("hashes", [{"crc32c": "AAAAAA=="}, {"md5": gcs.md5_of(b"other")}], ids=["crc32c", "md5"])
def test_wrong_hash_of_google(case: Comparison, cloud: Google, model: Files, path: str, hashes: dict[str, str]) -> None:
    cloud.storage.put(BUCKET, case.prefix + path, model[path]).hashes = hashes
    case.read({}).expect({}, DAMAGED)


@pytest.mark.parametrize("kind", ["rewrite", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("rename", "some"))])
def test_change(case: Comparison, model: Files, kind: str, random: Random) -> None:
    new = {path: random.randbytes(len(content)) for path, content in model.items()}
    if kind == "rename":
        new = {f"next/{path}": content for path, content in new.items()}
    if kind == "some":
        new = {path: random.choice([model[path], new[path], new[path] + b"longer"]) for path in random.sample(list(model), 5)}
        new["added.bin"] = random.randbytes(100)
    read_during_change(case, case.store(model), new, download(".bin"), skip=random.randrange(1, len(model)))
