"""Selects the safetensors files that make up the weights of a model."""

from __future__ import annotations

import contextlib
import fnmatch
import json
import posixpath
import re
from typing import Callable, Dict, List, NamedTuple, Union

from . import contents
from .errors import InvalidError, NotFoundError
from .transfers import Source
from .trees import Tree

MISTRAL_PATTERN = "consolidated*.safetensors"
INDEX_SUFFIX = ".safetensors.index.json"


class Layouts(NamedTuple):
    """The shards in the layouts of Transformers and of Mistral. A model has one of them or both."""

    transformers: List[str]
    mistral: List[str]

    @classmethod
    def find(cls, source: Source, tree: Tree, path: str, what: str) -> Layouts:
        """Finds the complete layouts of a file, an index or a folder. Errors call it ``what``."""
        if _is_folder(tree, path):
            files = [entry.path for entry in tree.children(path)]
            mistral = [file for file in files if posixpath.basename(file).startswith("consolidated")]
            others = sorted(set(files) - set(mistral))
            layouts = [_select(source, tree, others, "model"), _select(source, tree, mistral, "consolidated")]
        else:
            layouts = [weight_paths(source, tree, path, what), []]
        # A download of one layout often includes the index of the other.
        missing = {shard for layout in layouts for shard in layout if not _exists(source, tree, shard)}
        found = cls(*(layout if missing.isdisjoint(layout) else [] for layout in layouts))
        if any(found):
            return found
        if missing:
            raise InvalidError(f"the index of {what} names missing files: {sorted(missing)}", "invalid")
        raise _no_weights(what)

    def choose(self, prefer_mistral: bool) -> List[str]:
        """Returns the shards of one layout in the order of vLLM: ``model-2`` precedes ``model-10``."""
        paths = self.mistral if self.mistral and (prefer_mistral or not self.transformers) else self.transformers
        return sorted(paths, key=_natural_key)


def weight_paths(source: Source, tree: Tree, path: str, what: str) -> List[str]:
    """Returns the safetensors files of a file, an index or a folder. Errors call it ``what``."""
    if _is_folder(tree, path):
        paths = _select(source, tree, [entry.path for entry in tree.children(path)], "model")
    else:
        paths = _indexed(source, tree, path) if path.endswith(INDEX_SUFFIX) else [path]
    if not paths:
        raise _no_weights(what)
    return paths


def _is_folder(tree: Tree, path: str) -> bool:
    entry = tree.entries.get(path)
    return entry is None or entry.kind == "directory"


def _exists(source: Source, tree: Tree, path: str) -> bool:
    try:
        contents.follow(source, tree, path)
    except NotFoundError:
        return False
    return True


def _select(source: Source, tree: Tree, files: List[str], stem: str) -> List[str]:
    """Returns the files of an index, preferably that named ``stem``, or else all safetensors files."""
    indexes = [file for file in files if posixpath.basename(file) == stem + INDEX_SUFFIX] or fnmatch.filter(
        files, f"*{INDEX_SUFFIX}"
    )
    if len(indexes) > 1:
        raise InvalidError(f"{tree.id} has several indexes: load one of {', '.join(indexes)}", "invalid")
    return _indexed(source, tree, indexes[0]) if indexes else fnmatch.filter(files, "*.safetensors")


def needed_paths(source: Source, tree: Tree, paths: List[str], select: Callable[[str], bool]) -> List[str]:
    """Leaves out the files in which an index beside them lists no selected tensor, because each file takes space."""
    is_needed: Dict[str, bool] = {}
    for folder in {posixpath.dirname(path) for path in paths}:
        for index in fnmatch.filter([entry.path for entry in tree.children(folder)], f"*{INDEX_SUFFIX}"):
            # The files may not have come from this index.
            with contextlib.suppress(InvalidError):
                for name, path in _weight_map(source, tree, index).items():
                    is_needed[path] = is_needed.get(path) or select(name)
    return [path for path in paths if is_needed.get(path, True)]


def _indexed(source: Source, tree: Tree, index: str) -> List[str]:
    """Returns the files that an index names."""
    return sorted(set(_weight_map(source, tree, index).values()))


def _weight_map(source: Source, tree: Tree, index: str) -> Dict[str, str]:
    """Returns the path of the file of each tensor."""
    with contents.File(contents.open_in(source, tree, index)) as file:
        try:
            files = json.load(file)["weight_map"].items()
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise InvalidError(f"the index {index} cannot be read: {error!r}", "invalid") from error
    return {name: posixpath.normpath(posixpath.join(posixpath.dirname(index), str(file))) for name, file in files}


def _natural_key(path: str) -> List[Union[str, int]]:
    parts = re.split("([0-9]+)", posixpath.basename(path))
    return [int(part) if index % 2 else part for index, part in enumerate(parts)]


def _no_weights(what: str) -> NotFoundError:
    return NotFoundError(f"{what} has no safetensors files", "not_found")
