"""The names, shapes and types of a model's tensors, and the differences that make a version unusable."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Dict, Optional, Tuple

from .errors import InvalidError
from .safetensors import TensorInfo, header_end, read_header
from .shards import INDEX_SUFFIX

Schema = Dict[str, TensorInfo]

# An engine converts between these. Other types are quantized, or are no weights.
_FLOATS = {"F16", "BF16", "F32", "F64"}
_OUTPUT = re.compile(r"(^|\.)lm_head\.weight$")
_EMBEDDINGS = re.compile(r"(^|\.)(embed_tokens|wte|word_embeddings|embeddings?)\.weight$")


def of_folder(folder: Path, stem: str = "model") -> Schema:
    """Reads the headers of a model's shards. An engine's folder has nothing else of them."""
    index = folder / (stem + INDEX_SUFFIX)
    paths = set(folder.glob(f"{stem}*.safetensors"))
    if index.exists():
        paths = {folder / name for name in json.loads(index.read_bytes())["weight_map"].values()}
    schema: Schema = {}
    for path in sorted(filter(Path.exists, paths)):
        with path.open("rb") as file:
            header = memoryview(file.read(header_end(memoryview(file.peek(8)))))
            schema.update({tensor.name: tensor for tensor in sorted(read_header(header, sys.maxsize))})
    return schema


def tied_names(schema: Schema) -> Optional[Tuple[str, str]]:
    """Returns the names of the embeddings and of the output layer, if it has both."""
    for output in filter(_OUTPUT.search, schema):
        embeddings = [name for name in filter(_EMBEDDINGS.search, schema) if schema[name].shape == schema[output].shape]
        if embeddings:
            return embeddings[0], output
    return None


def check_common(new: Schema, loaded: Schema) -> None:
    """Raises an error if a tensor that both have differs in its shape, or in a type that cannot be converted."""
    for name in filter(loaded.__contains__, new):
        tensor, before = new[name], loaded[name]
        if tensor.shape != before.shape:
            raise InvalidError(f"{name} has the shape {tensor.shape} instead of {before.shape}", "invalid")
        if tensor.type != before.type and not {tensor.type, before.type} <= _FLOATS:
            raise wrong_type(name, tensor.type, before.type)


def wrong_type(name: str, given: object, needed: object) -> InvalidError:
    """Returns the error for a tensor that is quantized in another way."""
    return InvalidError(f"{name} has the type {given} instead of {needed}: quantize it like the server's model", "invalid")


def check_complete(new: Schema, loaded: Schema) -> None:
    """Raises an error if a tensor is missing."""
    missing = loaded.keys() - new.keys()
    if missing:
        raise InvalidError(f"it lacks the tensor {min(missing)}: publish all weights of the model", "invalid")
