"""Finds the user's Hugging Face token in the same places as ``huggingface_hub``."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Optional


def explicit() -> Optional[str]:
    """Returns the token of the environment."""
    return (os.environ.get("HF_TOKEN") or os.environ.get("HUGGING_FACE_HUB_TOKEN") or "").strip() or None


def find() -> Optional[str]:
    """Returns the token of the environment, or else the one that ``hf auth login`` stored."""
    if token := explicit():
        return token
    if os.environ.get("HF_HUB_DISABLE_IMPLICIT_TOKEN", "").upper() in ("1", "ON", "YES", "TRUE"):
        return None
    cache = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    home = os.environ.get("HF_HOME") or f"{cache}/huggingface"
    path = os.environ.get("HF_TOKEN_PATH") or f"{home}/token"
    try:
        return Path(os.path.expandvars(path)).expanduser().read_text(encoding="utf-8-sig").strip() or None
    except (OSError, RuntimeError, UnicodeDecodeError):
        # Public models must load for a user without a home directory, or with another user's HF_HOME.
        return None
