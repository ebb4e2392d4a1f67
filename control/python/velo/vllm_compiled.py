"""Shares what vLLM compiles with nodes of the same kind: ``VELO_COMPILED=NAME vllm serve MODEL``."""

from __future__ import annotations

import functools
import logging
import os
import threading
import time
from pathlib import Path
from typing import Any, Optional

from . import compiled, hooks
from .errors import InvalidError, UnreachableError, VeloError

VARIABLE = "VELO_COMPILED"
# Environment variable that preserves vLLM's original cache root.
_ROOT = "VELO_COMPILED_BESIDE"
# The only shared folder. vLLM's other cache files are specific to one machine.
_FOLDER = "torch_compile_cache"
# On CPUs, each start adds a file here, which alone is not worth sharing.
_PER_START_FILES = "/aotautograd/"
# Compiling takes a minute or more.
_FETCH_TIMEOUT_S = 10.0
_TESTED_VERSION = "0.32"

_log = logging.getLogger("vllm.velo")


def install(names: str) -> None:
    """Lets the engines that this process starts use what other nodes have compiled, and share what is new.

    If the hooked methods of vLLM are missing or have changed, it logs a warning, and vLLM compiles as usual.

    :param names: the prefix of the names under which it is shared.
    """
    try:
        _hook_executor(names)
    except InvalidError as error:
        _log.warning("%s has no effect: %s", VARIABLE, error)


def _hook_executor(names: str) -> None:
    import vllm

    remedy = f"unset {VARIABLE}"
    try:
        # vLLM has no public interface for this.
        from vllm.v1.executor.abstract import Executor
    except ImportError as error:
        raise hooks.incompatible(str(error), remedy) from error
    create = hooks.checked_method(Executor, "__init__", ["vllm_config"], remedy)
    warm_up = hooks.checked_method(Executor, "compile_or_warm_up_model", [], remedy)
    hooks.warn_if_untested(vllm, _TESTED_VERSION, _log)

    @functools.wraps(create)
    def fetch_and_create(executor: Any, *arguments: Any, **options: Any) -> None:
        executor.velo_compiled = _Compiled.fetched(names, arguments[0] if arguments else options.get("vllm_config"))
        create(executor, *arguments, **options)

    @functools.wraps(warm_up)
    def warm_up_and_share(executor: Any, *arguments: Any, **options: Any) -> Any:
        result = warm_up(executor, *arguments, **options)
        if getattr(executor, "velo_compiled", None):
            # Requests need not wait for this.
            threading.Thread(target=executor.velo_compiled.share, name="velo-compiled").start()
        return result

    Executor.__init__, Executor.compile_or_warm_up_model = fetch_and_create, warm_up_and_share


class _Compiled:
    """The compilation cache for one model, vLLM version and parallel configuration."""

    def __init__(self, names: str, config: Any) -> None:
        import torch
        import vllm
        from vllm import envs
        from vllm.platforms import current_platform

        model, parallel = config.model_config, config.parallel_config
        kind = compiled.kind_of_machine(
            vllm.__version__,
            torch.__version__,
            current_platform.get_device_name(),
            (model.model, model.revision, str(model.dtype), model.quantization),
            (parallel.tensor_parallel_size, parallel.pipeline_parallel_size, parallel.data_parallel_size),
        )
        self._names = f"{names.strip('/')}/{kind}"
        # After its first model, a process does not look at the environment any more.
        envs.disable_envs_cache()
        root, before = Path(envs.VLLM_CACHE_ROOT), os.environ.get(_ROOT)
        if before and root.parent == Path(before, "velo"):
            # An earlier model of this process, or of the one that started it.
            root = Path(before)
        # The processes that vLLM starts for the devices have the same environment.
        os.environ.update({_ROOT: str(root), "VLLM_CACHE_ROOT": str(root / "velo" / kind)})
        self._folder = root / "velo" / kind / _FOLDER

    @classmethod
    def fetched(cls, names: str, config: Any) -> Optional[_Compiled]:
        """Fetches the files that other nodes have compiled. Returns None if sharing is not possible."""
        started = time.monotonic()
        try:
            own = cls(names, config)
        except Exception as error:  # The engine must start even with an incompatible version of vLLM.
            _log.warning("%s has no effect with this version of vLLM: %r", VARIABLE, error)
            return None
        try:
            found = compiled.fetch(own._folder, own._names, wait=_FETCH_TIMEOUT_S)
            _log.info("Found %d compiled files below %s in %.2f seconds", len(found), own._names, time.monotonic() - started)
        except (VeloError, OSError) as error:
            _log.warning("vLLM compiles the model itself, because what is below %s cannot be fetched: %s", own._names, error)
        return own

    def share(self) -> None:
        """Shares the cache if it has new files."""
        try:
            try:
                # Another node may have been faster.
                known = compiled.fetch(self._folder, self._names, wait=_FETCH_TIMEOUT_S)
            except UnreachableError:
                known = set()
            if any(_PER_START_FILES not in path for path in compiled.files(self._folder) - known):
                compiled.share(self._folder, self._names)
                _log.info("Shared the compiled files below %s", self._names)
        except (VeloError, OSError) as error:
            _log.warning("The compiled files are not shared below %s: %s", self._names, error)
