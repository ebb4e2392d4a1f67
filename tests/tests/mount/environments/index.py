"""Writes a small package index (PEP 503) into the directory that the argument names.

This file is also the build backend of its source package, and of the projects in the tests.
"""

import base64
import hashlib
import os
import sys
import tarfile
import time
import zipfile
from pathlib import Path

VARIABLES = ["CFLAGS", "SECRET"]
BUILD_SYSTEM = '[build-system]\nrequires = []\nbuild-backend = "index"\nbackend-path = ["."]\n'


def wheel(directory: Path, name: str, version: str, extra_files: dict[str, str]) -> str:
    """Write a wheel with one module and one program, and return its file name."""
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}/__init__.py": f"def main():\n    print('{name} {version}')\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
        **extra_files,
    }
    record = f"{info}/RECORD,,\n"
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for file, text in files.items():
            archive.writestr(file, text)
            digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")
            record += f"{file},sha256={digest},{len(text)}\n"
        archive.writestr(f"{info}/RECORD", record)
    return path.name


def build_wheel(directory: str, *_: object) -> str:
    """Build the source package. With UV_GATE, create that file and wait for its removal."""
    if message := os.environ.get("BUILD_ERROR"):
        sys.exit(message)
    if gate := os.environ.get("UV_GATE"):
        Path(gate).touch()
        while Path(gate).exists():
            time.sleep(0.05)
    return wheel(Path(directory), "native", "1", {"flags.py": f"print({[os.environ.get(name) for name in VARIABLES]})"})


def build_editable(directory: str, *_: object) -> str:
    """Build a project."""
    return wheel(Path(directory), "app", "1", {"app.pth": str(Path.cwd())})


def write_index(root: Path) -> None:
    """Write packages that overwrite one file of each other, and the source package."""
    for name, version in [("alpha", "1"), ("beta", "1"), ("beta", "2"), ("foreign", "1")]:
        wheel(root / name, name, version, {"shared.py": f"print('{name}')", f"{name}/invalid.py": "print 1"})
    manifest = root / "pyproject.toml"
    manifest.write_text(f'[project]\nname = "native"\nversion = "1"\n{BUILD_SYSTEM}')
    (root / "native").mkdir()
    with tarfile.open(root / "native/native-1.tar.gz", "w:gz") as archive:
        archive.add(manifest, "native-1/pyproject.toml")
        archive.add(__file__, "native-1/index.py")
    for file in sorted(root.glob("*/*")):
        digest = hashlib.sha256(file.read_bytes()).hexdigest()
        with (file.parent / "index.html").open("a") as page:
            page.write(f'<a href="{file.name}#sha256={digest}">{file.name}</a>\n')


if __name__ == "__main__":
    write_index(Path(sys.argv[1]))
