"""Velo for Python: read, write and load content of a Velo cluster.

The functions use the node that the command ``velo`` would use: that of this machine, or a server.
"""

from . import aio, compiled
from .contents import File
from .distributed import publish_distributed
from .errors import (
    CancelledError,
    DamagedError,
    DeniedError,
    InvalidError,
    NotFoundError,
    UnreachableError,
    VeloError,
)
from .files import get, put
from .lazy import open
from .node import Node
from .progress import Progress
from .publishing import publish
from .tensors import load_file, load_into, load_model, stream_file
from .versions import follow

__all__ = [
    "CancelledError",
    "DamagedError",
    "DeniedError",
    "File",
    "InvalidError",
    "Node",
    "NotFoundError",
    "Progress",
    "UnreachableError",
    "VeloError",
    "aio",
    "compiled",
    "follow",
    "get",
    "load_file",
    "load_into",
    "load_model",
    "open",
    "publish",
    "publish_distributed",
    "put",
    "stream_file",
]
