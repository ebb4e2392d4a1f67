"""Compatibility checks for hooks into private methods of inference engines."""

from __future__ import annotations

import inspect
import logging
from types import ModuleType
from typing import Any, Callable, Sequence

from .errors import InvalidError


def checked_method(owner: type, name: str, parameters: Sequence[str], remedy: str) -> Callable[..., Any]:
    """Returns a method whose first parameters after ``self`` have these names.

    :raises InvalidError: if the method is missing or has changed.
    """
    qualified = f"{owner.__module__}.{owner.__name__}.{name}"
    method = getattr(owner, name, None)
    if method is None:
        raise incompatible(f"{qualified} is missing", remedy)
    if not inspect.isfunction(method) or inspect.iscoroutinefunction(method):
        raise incompatible(f"{qualified} is no longer a synchronous instance method", remedy)
    actual = list(inspect.signature(method).parameters)[1:]
    if actual[: len(parameters)] != list(parameters):
        raise incompatible(f"{qualified} takes ({', '.join(actual)}) instead of ({', '.join(parameters)})", remedy)
    return method


def incompatible(reason: str, remedy: str) -> InvalidError:
    """Returns the error for an engine whose private interface has changed."""
    return InvalidError(f"Velo does not support this version of the engine: {reason}; update Velo, or {remedy}", "invalid")


def warn_if_untested(engine: ModuleType, tested: str, log: logging.Logger) -> None:
    """Logs a warning unless the major and minor version of the engine are ``tested``."""
    version = str(getattr(engine, "__version__", "unknown"))
    if version.split(".")[:2] != tested.split("."):
        log.warning("Velo hooks private methods of %s, and was tested with version %s, not %s", engine.__name__, tested, version)
