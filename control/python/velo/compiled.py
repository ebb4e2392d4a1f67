"""Shares the programs that an engine compiles for a model with other nodes.

Compiling often takes longer than loading the weights. Its results are files in a folder, which other machines of the same
kind can use. These files contain code, so they come only from names that members of the cluster set by :func:`share`.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import tempfile
import time
from pathlib import Path
from typing import Any, Dict, List, Optional, Set

from .errors import InvalidError, UnreachableError
from .files import get, put
from .node import Node, StrPath
from .transfers import DEFAULT_WAIT_S, Source, is_url
from .trees import Tree


def kind_of_machine(*others: object) -> str:
    """Returns a fingerprint that is equal on machines that can use each other's programs.

    :param others: what else the programs depend on, such as versions, graphics cards and the model.
    """
    # Programs for the processor use all instructions that it has.
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    instructions = next((line for line in lines if line.lower().startswith(("flags", "features"))), "")
    parts = [platform.machine(), platform.python_version(), *sorted(instructions.partition(":")[2].split())]
    return hashlib.sha256("\n".join([*parts, *map(repr, others)]).encode()).hexdigest()[:16]


def fetch(folder: StrPath, names: str, *, wait: float = DEFAULT_WAIT_S, node: Optional[Node] = None) -> Set[str]:
    """Adds what nodes have shared to a folder, and returns the paths of these files. Files that the folder has already stay.

    :param names: the prefix of the names, as in :func:`share`.
    :param wait: how many seconds to wait for nodes that have the content.
    :raises VeloError: its ``code`` identifies the cause. An empty result is not an error.
    """
    _check(names)
    folder, source = Path(folder), Source(node or Node(), wait)
    until = time.monotonic() + wait
    found: Set[str] = set()
    missing: Optional[UnreachableError] = None
    shared = _shared(source.node, names)
    for at, ref in enumerate(shared):
        # A name can outlive its content, so each name gets only a share of the timeout.
        left = (until - time.monotonic()) / (len(shared) - at)
        if left <= 0:
            break
        try:
            entries = Tree.read(source._replace(wait=left), ref["id"]).entries
            paths = {path for path, entry in entries.items() if entry.is_file}
            if not paths <= files(folder):
                _add(folder, ref["id"], left, source.node)
            found |= paths
        except UnreachableError as error:
            # The only node that had it may be gone.
            missing = error
    if missing and not found:
        raise missing
    return found


def share(folder: StrPath, names: str, *, node: Optional[Node] = None) -> str:
    """Stores a folder for other nodes, and returns its id. Its name is ``names``, a slash and the id of this node.

    :raises VeloError: its ``code`` identifies the cause.
    """
    _check(names)
    node = node or Node()
    own = str(node.ask("GET", "/v1/status")["node"])
    return put(folder, f"{names}/{own[:12]}", node=node)


def files(folder: StrPath) -> Set[str]:
    """The paths of all files in a folder."""
    found = (Path(parent) / file for parent, _, names in os.walk(folder) for file in names)
    return {str(path.relative_to(folder)) for path in found}


def _shared(node: Node, names: str) -> List[Dict[str, Any]]:
    """Returns the shared names: those of running nodes first, then by descending time."""
    runs = {peer["node"] for peer in node.ask("GET", "/v1/peers") if peer["state"] == "alive"}
    runs.add(node.ask("GET", "/v1/status")["node"])
    refs = node.ask("GET", "/v1/refs", query={"prefix": f"{names}/"})
    # S3 clients with write access can also set names, but not of this form.
    own = [ref for ref in refs if ref["name"] == f"{names}/{ref['writer'][:12]}"]
    return sorted(own, key=lambda ref: (ref["writer"] in runs, ref["updated_ms"]), reverse=True)


def _add(folder: Path, id: str, wait: float, node: Node) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="velo-") as scratch:
        fetched = Path(scratch) / "files"
        get(id, fetched, wait=wait, node=node)
        for path in sorted(files(fetched)):
            target = folder / path
            if not target.exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                # Rename atomically, because an engine may read the file at any time.
                part = target.with_name(f"{target.name}.{os.getpid()}.tmp")
                shutil.copy(fetched / path, part)
                part.rename(target)


def _check(names: str) -> None:
    if is_url(names):
        raise InvalidError(f"{names} is a URL: compiled programs come from names of the cluster only", "invalid")
