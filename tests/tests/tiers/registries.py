"""Writes a static Python index, npm registry and crates index with real packages.

Usage: registries.py CACHE [ROOT URL]. The machine's own clients download the packages into CACHE once.
"""

import base64
import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

WHEELS = ["requests==2.32.3", "jinja2==3.1.4"]
TARBALLS = [
    "debug@4.3.7",
    "ms@2.1.3",
    "npm-run-path@4.0.1",
    "path-key@3.1.1",
    "@sindresorhus/is@4.6.0",
]
MANIFEST = """
package = { name = "download", edition = "2021" }
lib = { path = "lib.rs" }
dependencies = { aho-corasick = "1", hex = "0.4", itoa = "1" }
[workspace]
"""


def download(cache: Path) -> None:
    folder = Path(tempfile.mkdtemp(dir=cache.parent))
    subprocess.check_output(
        [sys.executable, "-m", "pip", "download", "--only-binary=:all:", *WHEELS],
        cwd=folder,
    )
    subprocess.check_output(["npm", "pack", "--silent", *TARBALLS], cwd=folder)
    (folder / "Cargo.toml").write_text(MANIFEST)
    metadata = subprocess.check_output([os.environ.get("CARGO", "cargo"), "metadata", "--format-version=1"], cwd=folder)
    for package in json.loads(metadata)["packages"]:
        if package["source"]:
            unpacked = Path(package["manifest_path"]).parent
            shutil.copy(
                unpacked.parents[2] / "cache" / unpacked.parent.name / f"{unpacked.name}.crate",
                folder,
            )
            (folder / f"{unpacked.name}.json").write_text(json.dumps(package))
    folder.rename(cache)


def write(path: Path, content: bytes) -> str:
    """Writes a file, and returns its SHA-256."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return hashlib.sha256(content).hexdigest()


def add_wheel(wheel: Path, root: Path) -> None:
    project, path = (
        wheel.name.split("-")[0].lower().replace("_", "-"),
        f"packages/ab/{wheel.name}",
    )
    with zipfile.ZipFile(wheel) as archive:
        metadata = archive.read(next(name for name in archive.namelist() if name.endswith(".dist-info/METADATA")))
    digest, metadata_digest = (
        write(root / path, wheel.read_bytes()),
        write(root / f"{path}.metadata", metadata),
    )
    # Both forms of the index occur.
    if project < "j":
        page = f'<a href="../../{path}#sha256={digest}" data-core-metadata="sha256={metadata_digest}">{wheel.name}</a>'
        write(root / "simple" / project / "index.html", page.encode())
        return
    file = {
        "filename": wheel.name,
        "url": f"/{path}",
        "size": wheel.stat().st_size,
        "upload-time": "2024-05-29T15:37:47Z",
        "hashes": {"sha256": digest},
        "core-metadata": {"sha256": metadata_digest},
    }
    page = json.dumps({"meta": {"api-version": "1.0"}, "name": project, "files": [file]})
    write(root / "simple" / project / "index.simple", page.encode())


def add_tarball(tarball: Path, root: Path, url: str) -> None:
    with tarfile.open(tarball) as archive:
        member = archive.extractfile("package/package.json")
        assert member
        manifest = json.load(member)
    name, version, content = manifest["name"], manifest["version"], tarball.read_bytes()
    path = f"{name}/-/{name.split('/')[-1]}-{version}.tgz"
    write(root / path, content)
    integrity = "sha512-" + base64.b64encode(hashlib.sha512(content).digest()).decode()
    manifest["dist"] = {"tarball": f"{url}/{path}", "integrity": integrity}
    packument = {
        "name": name,
        "dist-tags": {"latest": version},
        "versions": {version: manifest},
    }
    write(root / name / "index.json", json.dumps(packument).encode())


def add_crate(crate: Path, root: Path) -> None:
    package = json.loads(crate.with_suffix(".json").read_text())
    name, version = package["name"], package["version"]
    dependencies = [
        {key: entry[key] for key in ("req", "features", "optional", "target", "kind")}
        | {"name": entry["rename"] or entry["name"], "package": entry["name"]}
        | {"default_features": entry["uses_default_features"]}
        for entry in package["dependencies"]
    ]
    digest = write(root / "crates" / name / version / "download", crate.read_bytes())
    line = {
        "name": name,
        "vers": version,
        "deps": dependencies,
        "features": package["features"],
        "cksum": digest,
    }
    prefix = f"3/{name[0]}" if len(name) == 3 else f"{name[:2]}/{name[2:4]}"
    write(root / "index" / prefix / name, json.dumps(line).encode() + b"\n")


def write_indexes(cache: Path, root: Path, url: str) -> None:
    for wheel in cache.glob("*.whl"):
        add_wheel(wheel, root)
    for tarball in cache.glob("*.tgz"):
        add_tarball(tarball, root, url)
    for crate in cache.glob("*.crate"):
        add_crate(crate, root)
    write(root / "index/config.json", json.dumps({"dl": f"{url}/crates"}).encode())


def main() -> None:
    cache = Path(sys.argv[1])
    with cache.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cache.exists():
            download(cache)
    if len(sys.argv) > 2:
        write_indexes(cache, Path(sys.argv[2]), sys.argv[3])


if __name__ == "__main__":
    main()
