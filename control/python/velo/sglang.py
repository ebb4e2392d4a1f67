"""Loads the weights of SGLang's models through Velo.

SGLang accepts no new load formats. So this plugin supplies the tensors to its default loader, for folders that
``python -m velo.sglang NAME FOLDER`` wrote, for updates from ``velo://ID``, and from ``VELO_WEIGHTS``.
Other models load as before.
"""

from __future__ import annotations

import functools
import logging
from typing import Any, Callable, Iterator, Optional, Tuple, cast

from . import engines, hooks

PATH_PREFIX = "velo://"

# Not `get_model_loader`: the loaders for quantized models derive from this class, and weight updates call this method.
_TARGET = "sglang.srt.model_loader.loader.DefaultModelLoader._get_weights_iterator"
_INDEX = "model.safetensors.index.json"
# These arguments of the method only tune the reading of local files.
_IGNORED_OPTIONS = {"resolved_source", "startup_prefetch_started", "startup_prefetch_active"}
_TESTED_VERSION = "1.0"
_REMEDY = "write the model with `velo get`"

_Tensors = Iterator[Tuple[str, Any]]

_log = logging.getLogger("sglang.velo")


@functools.cache
def register() -> None:
    """Adds the hook. SGLang calls this in each of its processes; after an error it logs it and continues."""
    try:
        from sglang.srt.model_loader.loader import DefaultModelLoader
        from sglang.srt.plugins.hook_registry import HookRegistry, HookType
    except ImportError as error:
        raise hooks.incompatible(str(error), _REMEDY) from error

    hooks.checked_method(DefaultModelLoader, "_get_weights_iterator", ["source"], _REMEDY)
    HookRegistry.register(_TARGET, _tensors, HookType.AROUND)


def _checkpoint(path: str) -> Optional[engines.Checkpoint]:
    if path.startswith(PATH_PREFIX):
        return engines.Checkpoint(path[len(PATH_PREFIX) :])
    weights = engines.weights_of_environment(path)
    return engines.Checkpoint(weights) if weights else engines.Checkpoint.of_folder(path)


def _tensors(original: Callable[..., _Tensors], loader: Any, source: Any, *arguments: Any, **options: Any) -> _Tensors:
    import sglang

    checkpoint = _checkpoint(source.model_or_path)
    if checkpoint is None:
        return original(loader, source, *arguments, **options)
    hooks.warn_if_untested(sglang, _TESTED_VERSION, _log)
    unknown = [*arguments, *sorted(options.keys() - _IGNORED_OPTIONS)]
    if unknown:
        raise hooks.incompatible(f"{_TARGET} got the unknown arguments {unknown}", _REMEDY)
    try:
        selects_files = source.allow_patterns_overrides or source.safetensors_index_file != _INDEX
        prefix, draft, load_format = source.prefix, loader.load_config.draft_model_idx, loader.load_config.load_format
        # A draft model takes one of the checkpoint's layers for multi-token prediction.
        filter_draft = None if draft is None else loader._filter_mtp_weights
    except AttributeError as error:
        raise hooks.incompatible(str(error), _REMEDY) from error
    if selects_files:
        raise engines.unsupported(source.model_or_path)
    is_unused = None if prefix or filter_draft else getattr(source, "is_unused_weight", None)
    tensors = checkpoint.stream(_log, prefer_mistral=load_format == "mistral", is_unused=is_unused)
    if filter_draft:
        return cast(_Tensors, filter_draft(tensors, prefix, draft))
    return ((f"{prefix}{name}", tensor) for name, tensor in tensors)


if __name__ == "__main__":
    engines.main("velo.sglang")
