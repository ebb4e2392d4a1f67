"""What the loaders for vLLM and SGLang share: folders that have all of a model but the values of its tensors."""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import fnmatch
import json
import logging
import os
import shutil
import sys
import time
from pathlib import Path
from typing import Any, BinaryIO, Dict, Iterator, List, NamedTuple, Optional, Tuple

from . import contents, tensors, transfers
from .errors import InvalidError, VeloError
from .node import Node, StrPath
from .safetensors import header_end
from .transfers import PATIENCE_S, Source
from .trees import Tree

# Says which weights belong to a folder, and which of its files `prepare` wrote.
_FILE = "velo.json"
_WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.gguf", "*.h5", "*.msgpack", "*.onnx", "*.onnx_data")
# Those that engines load besides safetensors files.
_OTHER_WEIGHTS = ("pytorch_model*.bin", "consolidated*.pt*", "*.gguf")


class Checkpoint(NamedTuple):
    """The name, id or URL of weights, and how many seconds to wait for a node that has them."""

    what: str
    wait: float = PATIENCE_S

    @classmethod
    def of_folder(cls, folder: StrPath) -> Optional[Checkpoint]:
        """The weights of a folder that :func:`prepare` wrote. None for anything else."""
        record = _read_record(Path(folder))
        if record is None:
            return None
        if not record.get("weights"):
            raise InvalidError(f"{folder} is incomplete: repeat the command that wrote it", "invalid")
        _refuse_own_weights(Path(folder))
        return cls(record["weights"], record.get("wait", PATIENCE_S))

    def stream(self, log: logging.Logger) -> Iterator[Tuple[str, Any]]:
        """The tensors in the order of their arrival. They are mapped: a rank that needs a part of one reads only that."""
        began = time.monotonic()
        yield from tensors.stream_file(self.what, "torch", wait=self.wait)
        log.info("Loading the weights of %s took %.2f seconds", self.what, time.monotonic() - began)


def unsupported(model: str) -> InvalidError:
    """The error for models whose code selects files other than the usual ones."""
    return InvalidError(f"{model} selects its own weight files: write it with `velo get`, and use the default loader", "invalid")


def prepare(what: str, folder: StrPath, *, wait: float = PATIENCE_S, node: Optional[Node] = None) -> None:
    """Writes the files of a model but its weights, and which weights belong to them.

    Of safetensors files it writes the headers, from which engines learn which layers exist and which are quantized.
    What an earlier call wrote for another model is replaced.

    :param what: a name or an id of a directory, or a URL.
    :param wait: how many seconds to wait for a node that has the content, now and when the weights are loaded.
    """
    folder, source = Path(folder), Source(node or Node(), wait)
    place = transfers.find(source, what)
    if place.id.startswith("blob:") or place.path:
        raise InvalidError(f"{what} is no model: name its directory", "invalid")
    tree = Tree.read(source, place.id)
    shards = tensors.weight_paths(source, tree, "", what)
    if not set(shards) <= tree.entries.keys():
        raise InvalidError(f"the index of {what} names missing files: {sorted(set(shards) - tree.entries.keys())}", "invalid")
    others = [
        path
        for path, entry in tree.entries.items()
        if entry.kind != "directory" and not any(fnmatch.fnmatch(path, pattern) for pattern in (*_WEIGHTS, _FILE))
    ]
    paths = sorted({*shards, *others})
    with _locked(folder):
        _refuse_own_weights(folder)
        record = _read_record(folder) or {}
        # An engine may be starting from the folder, so the same model is not written again.
        if record.get("weights") != place.id or not all((folder / path).is_file() for path in paths):
            _write_files(source, tree, folder, shards, others)
        # The id, because the name may mean other weights later.
        _write_record(folder, {"weights": place.id, "wait": wait, "files": paths})


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lets the processes of a host write a folder one after the other."""
    folder.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        # Some network file systems have no locks.
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _write_files(source: Source, tree: Tree, folder: Path, shards: List[str], others: List[str]) -> None:
    """Replaces the files of an earlier model by the headers of ``shards`` and by ``others``."""
    paths, earlier = {*shards, *others}, set((_read_record(folder) or {}).get("files", ()))
    # After an interruption, the configuration of one model must not be used with the weights of another.
    _write_record(folder, {"files": sorted(paths | earlier)})
    for file in list(folder.rglob("*")):
        if str(file.relative_to(folder)) in earlier:
            file.unlink()
    for path in others:
        with contents.File(contents.open_in(source, tree, path)) as content, _create(folder / path) as written:
            shutil.copyfileobj(content, written)
    for path in shards:
        size = header_end(memoryview(contents.read_start(source, tree, path, 8)))
        with _create(folder / path) as written:
            written.write(contents.read_start(source, tree, path, size))


def _create(path: Path) -> BinaryIO:
    path.parent.mkdir(parents=True, exist_ok=True)
    # It may be a link to a file that others use.
    path.unlink(missing_ok=True)
    return path.open("wb")


def _refuse_own_weights(folder: Path) -> None:
    """Weights in the folder must neither be overwritten nor ignored."""
    own = [path for pattern in _OTHER_WEIGHTS for path in folder.glob(pattern)]
    for path in folder.rglob("*.safetensors"):
        with path.open("rb") as file:
            if path.stat().st_size > 8 + int.from_bytes(file.read(8), "little"):
                own.append(path)
    if own:
        message = f"{own[0]} contains weights: use another folder for weights from Velo, and keep no {_FILE} in this one"
        raise InvalidError(message, "invalid")


def _read_record(folder: Path) -> Optional[Dict[str, Any]]:
    try:
        return dict(json.loads((folder / _FILE).read_text(encoding="utf-8")))
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (ValueError, TypeError) as error:
        raise InvalidError(
            f"{folder / _FILE} cannot be read: {error}; remove the folder and write it again", "invalid"
        ) from error


def _write_record(folder: Path, record: Dict[str, Any]) -> None:
    temporary = folder / f"{_FILE}.tmp"
    with _create(temporary) as file:
        file.write(json.dumps(record).encode() + b"\n")
    temporary.replace(folder / _FILE)


def main(module: str) -> None:
    """Runs :func:`prepare` as ``python -m MODULE``."""
    parser = argparse.ArgumentParser(f"python -m {module}", description="Write the files of a model but its weights.")
    parser.add_argument("model", help="a name or an id of a directory, or a URL")
    parser.add_argument("folder", help="where to write them")
    wait = "how long this command and the engine wait for a node that has the content (default: %(default)g)"
    parser.add_argument("--wait", type=float, default=PATIENCE_S, metavar="SECONDS", help=wait)
    arguments = parser.parse_args()
    try:
        prepare(arguments.model, arguments.folder, wait=arguments.wait)
    except (VeloError, OSError) as error:
        sys.exit(f"error: {error}")
