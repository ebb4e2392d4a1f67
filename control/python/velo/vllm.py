"""Loads the weights of vLLM's models through Velo: ``vllm serve MODEL --load-format velo``.

vLLM reads the configuration and the tokenizer of a model from a folder. ``python -m velo.vllm NAME FOLDER`` writes them,
without the weights.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
from pathlib import Path
from typing import Any, Iterator, Mapping, Optional, Set, Tuple

from . import engines, vllm_compiled
from .engines import Checkpoint
from .engines import prepare as prepare
from .errors import InvalidError
from .incoming import Select
from .shards import MISTRAL_PATTERN

_log = logging.getLogger("vllm.velo")


@functools.cache
def register() -> None:
    """Adds the load format and the weight-transfer engine ``velo``. vLLM calls this in each of its processes."""
    from vllm.model_executor.model_loader import register_model_loader
    from vllm.model_executor.model_loader.base_loader import BaseModelLoader
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

    class VeloModelLoader(BaseModelLoader):  # type: ignore[misc]
        """Gives the weights to the model while they arrive."""

        local_expert_ids: Optional[Set[int]] = None

        def download_model(self, model_config: Any) -> None:
            """Do nothing: weights are loaded while they arrive."""

        def get_all_weights(self, model_config: Any, model: Any) -> Iterator[Tuple[str, Any]]:
            """Stream all weights. vLLM also calls this to reload them."""
            return _stream(self.load_config.model_loader_extra_config, model_config, model, self.local_expert_ids)

        def load_weights(self, model: Any, model_config: Any) -> None:
            """Load all weights."""
            model.velo_initial_path = model_config.model
            # This sets `local_expert_ids` for `--enable-ep-weight-filter`, which older versions of vLLM lack.
            if hasattr(DefaultModelLoader, "_init_ep_weight_filter"):
                DefaultModelLoader._init_ep_weight_filter(self, model_config)
            loaded = model.load_weights(self.get_all_weights(model_config, model))
            # As vLLM does by default: parameters without a value would give wrong answers.
            if loaded is not None and model_config.quantization is None:
                DefaultModelLoader.track_weights_loading(self, model, loaded)

    register_model_loader("velo")(VeloModelLoader)
    # Older versions of vLLM have no transfer engines.
    with contextlib.suppress(ImportError):
        from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory

        WeightTransferEngineFactory.register_engine("velo", "velo.vllm_transfer", "TransferEngine")
    names = os.environ.get(vllm_compiled.VARIABLE)
    if names:
        vllm_compiled.install(names)


def _stream(
    options: Mapping[str, Any], model_config: Any, model: Any, local_experts: Optional[Set[int]] = None
) -> Iterator[Tuple[str, Any]]:
    path = model_config.model
    unknown = sorted(options.keys() - {"weights", "wait", "partial"})
    if unknown:
        raise InvalidError(f"--model-loader-extra-config has the unknown keys {unknown}", "invalid")
    if getattr(model, "secondary_weights", ()) or getattr(model, "allow_patterns_overrides", None):
        raise engines.unsupported(path)
    if model_config.quantization == "torchao" and _is_torchao_checkpoint(model_config):
        raise engines.unsupported(path, "has flattened tensors of torchao")
    # `reload_weights(weights_path=…)` changes the path, and the option describes only the initial one.
    named = options.get("weights") if getattr(model, "velo_initial_path", path) == path else None
    checkpoint = Checkpoint(named) if named else weights_of(path, model_config.revision)
    checkpoint = checkpoint._replace(wait=float(options.get("wait", checkpoint.wait)))
    select = _needed_by(model, local_experts) if options.get("partial", not named and engines.is_partial(path)) else None
    return checkpoint.stream(_log, prefer_mistral=_prefers_mistral(model_config), token=_token(model_config), select=select)


def _needed_by(model: Any, local_experts: Optional[Set[int]]) -> Select:
    """Leaves out the numbered layers of other stages, and the experts of other ranks.

    Other missing modules stay: a stage without embeddings may still need them for a tied output layer.
    """
    from vllm.model_executor.models.utils import get_pp_missing_layer_names

    missing = tuple(prefix for prefix in get_pp_missing_layer_names(model) if prefix[:-1].rpartition(".")[2].isdigit())
    if local_experts is None:
        return lambda name: not name.startswith(missing)
    from vllm.model_executor.model_loader.ep_weight_filter import should_skip_weight

    return lambda name: not name.startswith(missing) and not should_skip_weight(name, local_experts)


def _is_torchao_checkpoint(model_config: Any) -> bool:
    """Whether torchao serialised the weights, as opposed to quantising ordinary weights while they load."""
    quantization = getattr(model_config.hf_config, "quantization_config", None) or {}
    return "torchao" in (quantization.get("quant_method") or "")


def _prefers_mistral(model_config: Any) -> bool:
    """Whether vLLM has chosen the configuration of Mistral, if the model has its weights twice."""
    config_format, folder = getattr(model_config, "config_format", "auto"), Path(model_config.model)
    if config_format != "auto":
        return bool(config_format == "mistral")
    return not folder.is_dir() or any(folder.glob(MISTRAL_PATTERN))


def _token(model_config: Any) -> Optional[str]:
    """Converts ``--hf-token``, for which True means the user's token and False means none."""
    token = getattr(model_config, "hf_token", None)
    return None if token in (None, True) else token or ""


def weights_of(model: str, revision: Optional[str] = None) -> Checkpoint:
    """Returns the checkpoint for vLLM's model argument: a prepared folder or a Hugging Face model."""
    if not Path(model).is_dir():
        # vLLM pins the commit of the configuration in a `ResolvedRevision`, whose text is still the branch.
        revision = getattr(revision, "resolved", revision)
        return Checkpoint(f"hf://{model}@{revision}" if revision else f"hf://{model}")
    checkpoint = Checkpoint.of_folder(model)
    if checkpoint is None:
        message = (
            f"{model} does not say where its weights are: make a folder with `python -m velo.vllm NAME FOLDER`, "
            'or use --model-loader-extra-config \'{"weights": "NAME"}\''
        )
        raise InvalidError(message, "invalid")
    return checkpoint


if __name__ == "__main__":
    engines.main("velo.vllm")
