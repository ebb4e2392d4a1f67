"""items.py ROOT COMPANY-URL PUBLIC-URL NAME...: publishes each name as a wheel, an npm package and an image."""

import base64
import hashlib
import io
import json
import os
import sys
import tarfile
import zipfile
from pathlib import Path

ROOT = Path(sys.argv[1])
SIZE = 300_000


def write(path, content):
    (ROOT / path).parent.mkdir(parents=True, exist_ok=True)
    (ROOT / path).write_bytes(content)


def archive(files, mode):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode=mode) as tar:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return output.getvalue()


def wheel(name):
    output, info, file = io.BytesIO(), f"{name}-1.dist-info", f"{name}-1-py3-none-any.whl"
    with zipfile.ZipFile(output, "w") as content:
        content.writestr(f"{name}/data", os.urandom(SIZE))
        content.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        content.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        content.writestr(f"{info}/RECORD", "")
    write(f"uv/packages/{file}", output.getvalue())
    digest = hashlib.sha256(output.getvalue()).hexdigest()
    write(f"uv/simple/{name}/index", f'<a href="/packages/{file}#sha256={digest}">{file}</a>'.encode())


def npm(name):
    root, url, scope = ("npm", sys.argv[2], "@team") if "private" in name else ("open", sys.argv[3], "@open")
    manifest, path = {"name": f"{scope}/{name}", "version": "1.0.0"}, f"{scope}/{name}/-/{name}-1.0.0.tgz"
    files = {"package/package.json": json.dumps(manifest).encode(), "package/data": os.urandom(SIZE)}
    tarball = archive(files, "w:gz")
    write(f"{root}/{path}", tarball)
    integrity = "sha512-" + base64.b64encode(hashlib.sha512(tarball).digest()).decode()
    version = {**manifest, "dist": {"tarball": f"{url}/{path}", "integrity": integrity}}
    packument = {"name": manifest["name"], "dist-tags": {"latest": "1.0.0"}, "versions": {"1.0.0": version}}
    write(f"{root}/{scope}/{name}/index", json.dumps(packument).encode())


def image(name):
    def add(folder, kind, content):
        digest = "sha256:" + hashlib.sha256(content).hexdigest()
        write(f"skopeo/v2/{name}/{folder}/{digest}", content)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(content)}

    layer = add("blobs", "layer.v1.tar", archive({"data": os.urandom(SIZE)}, "w"))
    config = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    config = add("blobs", "config.v1+json", json.dumps(config).encode())
    manifest = json.dumps({"schemaVersion": 2, "config": config, "layers": [layer]}).encode()
    add("manifests", "manifest.v1+json", manifest)
    write(f"skopeo/v2/{name}/manifests/v1", manifest)


write("skopeo/v2/index", b"{}")
for item in sys.argv[4:]:
    wheel(item)
    npm(item)
    image(item)
