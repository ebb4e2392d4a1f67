"""Decides whether a version fits a model of vLLM, before any of its weights change.

A version with the tensors of the loaded checkpoint fits. Others can fit too, because a model accepts several names and
ignores some tensors. Those are loaded into a copy of the model that has no memory, and must fill each parameter.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import mmap
import operator
from collections import Counter
from typing import Any, Dict, Iterator, Optional, Tuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from vllm.config import set_current_vllm_config
from vllm.model_executor.model_loader.reload import layerwise, meta, sanitize, utils

from . import safetensors, schemas
from .errors import InvalidError
from .schemas import Schema
from .sharing import MAP_NORESERVE
from .versions import Version

_FLOATS = {torch.float16, torch.bfloat16, torch.float32, torch.float64}
_ATEN = torch.ops.aten


class Fit:
    """The checks for one model. ``loaded`` describes its checkpoint, and is empty if that is unknown."""

    def __init__(self, model: Any, vllm_config: Any, loaded: Schema) -> None:
        self._model = model
        self._config = vllm_config
        self._loaded = loaded
        self._accepted: Schema = {}

    def tie(self, version: Version) -> None:
        """Checks and renames tied embeddings. Any thread may call it."""
        config = self._config.model_config
        parameters = dict(self._model.named_parameters(remove_duplicate=False))
        users = Counter(map(id, parameters.values()))
        # vLLM ties the two tensors of a checkpoint only after it has found them equal.
        is_tied = getattr(config.hf_config.get_text_config(), "tie_word_embeddings", False) or any(
            "lm_head." in name and users[id(tensor)] > 1 for name, tensor in parameters.items()
        )
        if is_tied or getattr(config, "word_embeddings_untied_by_checkpoint", False):
            version.tie_like(self._loaded, may_differ=not is_tied)

    def check(self, new: Schema) -> None:
        """Raises an error unless these tensors replace all weights. Only the worker's main thread may call it."""
        schemas.check_common(new, self._loaded)
        schemas.check_common(new, self._accepted)
        if new and new.keys() in (self._loaded.keys(), self._accepted.keys()):
            return
        try:
            self._compare(self._rehearse(new), self._original_writes)
        except Exception as error:
            reason = str(error) if isinstance(error, InvalidError) else f"the model rejects it: {error!r:.300}"
            missing = self._loaded.keys() - new.keys()
            raise InvalidError(reason + (f" (it lacks the tensor {min(missing)})" if missing else ""), "invalid") from error
        self._accepted = new

    @functools.cached_property
    def _original_writes(self) -> Optional[_Writes]:
        """They show which values are padding. Without them, a version must fill each parameter completely."""
        # The hub may describe another layout than the one that was loaded.
        with contextlib.suppress(Exception):
            return self._rehearse(self._loaded) if self._loaded else None
        return None

    @staticmethod
    def _compare(new: _Writes, before: Optional[_Writes]) -> None:
        for name, types in new.conversions.items():
            if before is None or before.conversions.get(name) != types:
                raise schemas.wrong_type(name, *types)
        for name, count in (new.sizes if before is None else before.values).items():
            if new.values[name] < min(count, new.sizes.get(name, count)):
                raise InvalidError(f"it has {new.values[name]} of the {count} values of {name}: publish all weights", "invalid")

    def _rehearse(self, schema: Schema) -> _Writes:
        writes = _Writes()
        model = writes.hollow_copy(self._model, "", {})
        with torch.no_grad(), set_current_vllm_config(self._config), writes:
            type(model).load_weights(model, _zeros(schema))
        return writes


def _zeros(schema: Schema) -> Iterator[Tuple[str, Any]]:
    """Yields tensors that take no memory."""
    make = safetensors.tensor_factory("torch")
    for name, tensor in schema.items():
        size = tensor.end - tensor.start
        memory = memoryview(mmap.mmap(-1, size or 1, flags=mmap.MAP_PRIVATE | MAP_NORESERVE))
        yield name, make(safetensors.MappedFile(memory, 0), tensor._replace(start=0, end=size))


class _Writes(TorchDispatchMode):  # type: ignore[misc]
    """Counts the values that a load writes into each tensor of a model's copy."""

    def __init__(self) -> None:
        super().__init__()
        self.values: Counter[str] = Counter()
        self.sizes: Dict[str, int] = {}
        """The values of the parameters that every checkpoint has."""
        self.conversions: Dict[str, Tuple[Any, Any]] = {}
        self._names: Dict[int, str] = {}

    def hollow_copy(self, layer: Any, prefix: str, names: Dict[int, str]) -> Any:
        """Copies a module, with its tensors on the device meta and in the form of a checkpoint. Tied ones share a name."""
        hollow = copy.copy(layer)
        vars(hollow).update({key: value.to("meta") for key, value in vars(layer).items() if isinstance(value, torch.Tensor)})
        live = utils.get_layer_params_buffers(layer)
        for kind, own, recorded in zip(("_parameters", "_buffers"), live, layerwise.get_layerwise_info(layer).restore_metadata):
            tensors = vars(hollow)[kind] = dict.fromkeys(getattr(layer, kind))
            for key, original in {**own, **recorded}.items():
                tensor = tensors[key] = sanitize.restore_layer_refs(meta.to_meta_tensor(original), hollow)
                tensor.weight_loader = layerwise._get_original_loader(tensor)
                name = self._names[tensor.untyped_storage()._cdata] = names.setdefault(id(own.get(key, original)), prefix + key)
                if (
                    kind == "_parameters"
                    and (key in recorded or key == "bias")
                    and not layerwise.is_deferred_attention_layer(layer)
                ):
                    self.sizes[name] = utils.get_tensor_load_numel(tensor)
        children = layer._modules.items()
        hollow._modules = {
            key: None if child is None else self.hollow_copy(child, f"{prefix}{key}.", names) for key, child in children
        }
        return hollow

    def __torch_dispatch__(self, function: Any, _: Any, args: Any = (), kwargs: Optional[Dict[str, Any]] = None) -> Any:
        if function.overloadpacket in (_ATEN.copy_, _ATEN.fill_) and (name := self._names.get(args[0].untyped_storage()._cdata)):
            self.values[name] += args[0].numel()
            types = getattr(args[1], "dtype", args[0].dtype), args[0].dtype
            if operator.ne(*types) and not _FLOATS.issuperset(types):
                self.conversions[name] = types
        return function(*args, **(kwargs or {}))


def check_reloadable(model: Any, model_config: Any, device: Any) -> None:
    """Raises an error if vLLM prepares some weights only at the first load, so that its reload would damage them."""
    remedy = "so an update would damage it: restart the server, which then loads the current version"
    if model_config.quantization is not None and device.type == "cpu":
        raise InvalidError(f"vLLM cannot reload a quantized model on a CPU, {remedy}", "invalid")
    if hasattr(model, "process_weights_after_loading"):
        raise InvalidError(f"vLLM derives weights of {type(model).__name__} only at the start, {remedy}", "invalid")
    for layer in model.modules():
        experts = getattr(getattr(getattr(layer, "quant_method", None), "moe_kernel", None), "fused_experts", None)
        if experts is not None and type(experts).__module__.endswith(("cpu_moe", "zentorch_moe", "moonep_experts")):
            raise InvalidError(f"vLLM packs the experts of this model only at the start, {remedy}", "invalid")
