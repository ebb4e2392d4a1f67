"""Exceptions, with the codes of the HTTP API."""

from __future__ import annotations

from typing import Any, Dict, Type


class VeloError(Exception):
    """An operation failed. ``code`` is for programs, the message for people.

    Codes are those of the HTTP API (``not_found``, ``full``, …). ``failed`` stands for a failure that has no code.
    """

    def __init__(self, message: str, code: str = "failed") -> None:
        super().__init__(message)
        self.message = message
        self.code = code

    def __str__(self) -> str:
        return self.message

    def __reduce__(self) -> Any:
        # Process pools pickle the exceptions of their workers.
        return type(self), (self.message, self.code)


class NotFoundError(VeloError, FileNotFoundError):
    """There is no such name, content or file."""


class InvalidError(VeloError, ValueError):
    """The request is invalid, or an id prefix is ambiguous."""


class UnreachableError(VeloError, ConnectionError):
    """The node does not run, or no node that can be reached has the content."""


class NodeDownError(UnreachableError):
    """The node itself does not answer, as during its restart."""


class DamagedError(VeloError):
    """Content does not match its id."""


class DeniedError(VeloError, PermissionError):
    """The node or the source refuses access."""


class CancelledError(VeloError):
    """The transfer was cancelled. Repeating the call resumes it."""


_CLASSES: Dict[str, Type[VeloError]] = {
    "not_found": NotFoundError,
    "invalid": InvalidError,
    "ambiguous": InvalidError,
    "unreachable": UnreachableError,
    "timed_out": UnreachableError,
    "unavailable": UnreachableError,
    "mismatch": DamagedError,
    "denied": DeniedError,
    "cancelled": CancelledError,
}
# Error codes for the specific exit statuses of `velo`.
_STATUSES = {2: "invalid", 3: "not_found", 4: "unreachable", 5: "mismatch", 130: "cancelled"}


def from_code(code: str, message: str) -> VeloError:
    """The exception for an error of the HTTP API."""
    return _CLASSES.get(code, VeloError)(message, code)


def from_status(status: int, message: str) -> VeloError:
    """The exception for an exit status of the command ``velo``."""
    return from_code(_STATUSES.get(status, "failed"), message)
