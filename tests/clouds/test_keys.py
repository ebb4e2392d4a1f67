"""Keys and objects that clients often get wrong."""

import gzip
from random import Random

import pytest
from comparison import Comparison
from services import Azure

ODD_NAMES = ["a b", "a+b", "a%20b", "a%2Fb", "100%", "what?", "x?versionId=1", "a#b", "a&amp;b", "<a>", " first", "last "]
ODD_NAMES += ["\u00e9", "e\u0301", "模型/🙂", "'\"", "a=b;c,d:e@f", "[*]{~}", "-dash", ".hidden", "Case", "case", "n" * 200]


def odd_name(random: Random) -> str:
    return "".join(random.choices("aZ0 +%?#&=;~é模🙂", k=random.randint(1, 8)))


def test_odd_keys(case: Comparison, random: Random) -> None:
    paths = ODD_NAMES + [f"folder{odd_name(random)}/{odd_name(random)}" for _ in range(10)]
    files = case.store({path: random.randbytes(random.randint(1, 5000)) for path in paths} | {"empty": b""})
    case.read(files).expect(files)


def test_odd_keys_by_their_own_urls(case: Comparison, random: Random) -> None:
    files = case.store({path: random.randbytes(100) for path in random.sample(ODD_NAMES, 6)} | {"empty": b""})
    for path, content in files.items():
        case.node.get(case.cloud.url(case.prefix + path)).expect({".": content})


def test_odd_prefix_without_its_neighbour(case: Comparison, random: Random) -> None:
    case.prefix += f"a +%20{odd_name(random)}z"
    files = {"file": random.randbytes(100)}
    case.store({"/file": files["file"], "-neighbour/other": b"other"})
    case.read(files).expect(files)


def test_folder_markers(case: Comparison, random: Random) -> None:
    for marker in ("", "assets/", "nothing/"):
        case.store({marker: b""})
    files = case.store({"assets/file": random.randbytes(100), "empty": b""})
    case.read(files).expect(files)


@pytest.mark.only("az")
def test_folders_of_hadoop(case: Comparison, cloud: Azure, random: Random) -> None:
    files = case.store({"assets/file": random.randbytes(100), "empty": b""})
    case.prefix = case.prefix.rstrip("/")
    for folder in ("", "/assets", "/nothing"):
        cloud.client.upload_blob(case.prefix + folder, b"", metadata={"hdi_isfolder": "true"})
    case.read(files).expect(files)


# SeaweedFS stores such a key with one slash.
@pytest.mark.only("az", "gs")
def test_double_slash_matters_only_if_selected(case: Comparison, random: Random) -> None:
    files = case.store({"a/file.bin": random.randbytes(100), "z.bin": random.randbytes(100)})
    case.store({"a//odd.txt": b"odd"})
    everything = case.read(files)
    everything.expect(files, status=1)
    assert "a//odd.txt" in everything.message
    case.read(files, None, "--include=*.bin").expect(files)
    case.node.get(case.cloud.url(case.prefix + "a//odd.txt")).expect({".": b"odd"})


def test_gzip_arrives_as_stored(case: Comparison, random: Random) -> None:
    files = {
        "small.json": gzip.compress(random.randbytes(20) * 1000, mtime=0),
        "large.json": gzip.compress(random.randbytes(9 << 20), compresslevel=0, mtime=0),
    }
    for path, content in files.items():
        for key in (case.prefix + path, f"single-{case.prefix}{path}"):
            case.cloud.put(key, content, encoding="gzip")
        case.node.get(case.cloud.url(f"single-{case.prefix}{path}")).expect({".": content})
    files |= case.store({"plain": b"plain"})
    case.read(files).expect(files)
