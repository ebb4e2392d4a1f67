"""Copies one installed package out of a venv, and adds checked-hash bytecode (PEP 552).

Arguments: VENV NAME DEST verify|trust. Prints "mismatch" if a file is verified and differs from RECORD.
Each package gets a new process, because the bytes that marshal writes depend on the interpreter's state.
"""

from __future__ import annotations

import base64
import csv
import hashlib
import importlib.util
import os
import py_compile
import re
import sys
from pathlib import Path


def find_record(venv: Path, name: str) -> Path:
    """Return the RECORD of the package with this normalised name."""
    for record in venv.glob("lib/*/site-packages/*.dist-info/RECORD"):
        if re.sub(r"[-_.]+", "-", record.parent.stem.rpartition("-")[0]).lower() == name:
            return record
    sys.exit(f"uv did not install {name}")


def copy(source: Path, dest: Path) -> str:
    """Copy a file with normalised permissions, and return its hash in the notation of RECORD."""
    digest = hashlib.sha256()
    dest.parent.mkdir(parents=True, exist_ok=True)
    with source.open("rb") as reader, dest.open("wb") as writer:
        while chunk := reader.read(1 << 20):
            digest.update(chunk)
            writer.write(chunk)
    dest.chmod(0o755 if source.stat().st_mode & 0o100 else 0o644)
    return "sha256=" + base64.urlsafe_b64encode(digest.digest()).decode().rstrip("=")


def compile_source(path: str) -> str | None:
    """Return the path of the new bytecode. Packages may contain sources that do not compile."""
    cache = importlib.util.cache_from_source(path)
    mode = py_compile.PycInvalidationMode.CHECKED_HASH
    try:
        return py_compile.compile(path, cache, doraise=True, invalidation_mode=mode)
    except py_compile.PyCompileError:
        return None


def extract(venv: Path, name: str, dest: Path, *, verify: bool) -> bool:
    """Write the package to `dest`, and return whether its files were acceptable."""
    record = find_record(venv, name)
    site = record.parent.parent
    with record.open(newline="", encoding="utf-8") as file:
        rows = {row[0]: row for row in csv.reader(file) if row}
    # This file has timestamps of the builder.
    rows.pop(f"{record.parent.name}/uv_cache.json", None)
    for path, row in list(rows.items()):
        source = Path(os.path.normpath(site / path))
        source = source.parent.resolve() / source.name
        actual = None
        if source.is_file():
            actual = copy(source, dest / source.relative_to(venv))
        else:
            del rows[path]
        if verify and row[1] and row[1] != actual:
            return False
    # Relative paths keep the build directory out of the bytecode. Python corrects them on import.
    os.chdir(dest / site.relative_to(venv))
    for path in sorted(rows):
        if path.endswith(".py") and not path.startswith(("../", "/")) and (cache := compile_source(path)):
            rows[cache] = [cache, "", ""]
    with record.relative_to(site).open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, lineterminator="\n").writerows(sorted(rows.values()))
    return True


if __name__ == "__main__":
    os.umask(0o022)
    if not extract(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), verify=sys.argv[4] == "verify"):
        sys.stdout.write("mismatch")
