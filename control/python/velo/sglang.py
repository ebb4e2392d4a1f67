"""Loads the weights of SGLang's models through Velo.

SGLang accepts no new load formats. So this plugin supplies the tensors to its default loader, for folders that
``python -m velo.sglang NAME FOLDER`` wrote. Other models load as before.
"""

from __future__ import annotations

import functools
import logging
from typing import Any, Callable, Iterator, Tuple, cast

from . import engines

# Not `get_model_loader`: the loaders for quantized models derive from this class, and weight updates call this method.
_TARGET = "sglang.srt.model_loader.loader.DefaultModelLoader._get_weights_iterator"
_INDEX = "model.safetensors.index.json"

_Tensors = Iterator[Tuple[str, Any]]

_log = logging.getLogger("sglang.velo")


@functools.cache
def register() -> None:
    """Adds the hook. SGLang calls this in each of its processes."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    HookRegistry.register(_TARGET, _tensors, HookType.AROUND)


def _tensors(original: Callable[..., _Tensors], loader: Any, source: Any, *arguments: Any, **options: Any) -> _Tensors:
    checkpoint = engines.Checkpoint.of_folder(source.model_or_path)
    if checkpoint is None:
        return original(loader, source, *arguments, **options)
    if source.allow_patterns_overrides or source.safetensors_index_file != _INDEX:
        raise engines.unsupported(source.model_or_path)
    tensors, draft = checkpoint.stream(_log), loader.load_config.draft_model_idx
    if draft is not None:
        # A draft model takes one of the checkpoint's layers for multi-token prediction.
        return cast(_Tensors, loader._filter_mtp_weights(tensors, source.prefix, draft))
    return ((f"{source.prefix}{name}", tensor) for name, tensor in tensors)


if __name__ == "__main__":
    engines.main("velo.sglang")
