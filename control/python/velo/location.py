"""Finds the data directory of the local node, by the rules of the command ``velo``."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, Dict, Optional

from .errors import InvalidError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


def data_dir() -> Path:
    """The data directory that the environment and the configuration file name.

    :raises InvalidError: if the configuration cannot be read.
    """
    named = _variable("VELO_DATA_DIR")
    if named:
        return Path(named)
    found = _variable("VELO_NODE_DATA_DIR") or _configured() or _default()
    instance = _variable("VELO_INSTANCE")
    if instance and instance != "0":
        found = f"{found.rstrip('/')}-{instance}"
    return Path(found)


def _variable(name: str) -> Optional[str]:
    """An empty variable counts as unset."""
    return os.environ.get(name) or None


def _configured() -> Optional[str]:
    path = _config_file()
    if path is None:
        return None
    try:
        settings: Dict[str, Any] = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise InvalidError(f"the configuration {path} cannot be read: {error}", "invalid") from error
    configured = settings.get("node", {}).get("data_dir")
    return configured if isinstance(configured, str) and configured else None


def _config_file() -> Optional[Path]:
    named = _variable("VELO_CONFIG")
    if named:
        return Path(named)
    candidates = [Path("/etc/velo/velo.toml")]
    if os.geteuid() != 0:
        base = _variable("XDG_CONFIG_HOME")
        candidates.insert(0, (Path(base) if base else Path.home() / ".config") / "velo/velo.toml")
    return next((path for path in candidates if path.exists()), None)


def _default() -> str:
    base = _variable("XDG_DATA_HOME")
    if base:
        return str(Path(base) / "velo")
    if os.geteuid() == 0:
        return "/var/lib/velo"
    return str(Path.home() / ".local/share/velo")
