"""Loads the weights of vLLM's models through Velo: ``vllm serve MODEL --load-format velo``.

vLLM reads the configuration and the tokenizer of a model from a folder. ``python -m velo.vllm NAME FOLDER`` writes them,
without the weights.
"""

from __future__ import annotations

import functools
import logging
import os
from pathlib import Path
from typing import Any, Optional

from . import engines, vllm_compiled
from .engines import Checkpoint
from .engines import prepare as prepare
from .errors import InvalidError

_log = logging.getLogger("vllm.velo")


@functools.cache
def register() -> None:
    """Adds the load format ``velo``. vLLM calls this in each of its processes."""
    from vllm.model_executor.model_loader import register_model_loader
    from vllm.model_executor.model_loader.base_loader import BaseModelLoader
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

    class VeloModelLoader(BaseModelLoader):  # type: ignore[misc]
        """Gives the weights to the model in the order in which they arrive."""

        def download_model(self, model_config: Any) -> None:
            """Do nothing: weights are loaded while they arrive."""

        def load_weights(self, model: Any, model_config: Any) -> None:
            """Load all weights."""
            if getattr(model, "secondary_weights", ()) or getattr(model, "allow_patterns_overrides", None):
                raise engines.unsupported(model_config.model)
            options = dict(self.load_config.model_loader_extra_config)
            named = options.pop("weights", None)
            checkpoint = Checkpoint(named) if named else weights_of(model_config.model, model_config.revision)
            checkpoint = checkpoint._replace(wait=float(options.pop("wait", checkpoint.wait)))
            if options:
                raise InvalidError(f"--model-loader-extra-config has the unknown keys {sorted(options)}", "invalid")
            loaded = model.load_weights(checkpoint.stream(_log))
            # As vLLM does by default: parameters without a value would give wrong answers.
            if loaded is not None and model_config.quantization is None:
                DefaultModelLoader.track_weights_loading(self, model, loaded)

    register_model_loader("velo")(VeloModelLoader)
    names = os.environ.get(vllm_compiled.VARIABLE)
    if names:
        vllm_compiled.install(names)


def weights_of(model: str, revision: Optional[str] = None) -> Checkpoint:
    """Where the weights are for what vLLM calls a model: a folder that this module wrote, or a model of Hugging Face."""
    if not Path(model).is_dir():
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
