"""moto's server, which here reads an object once instead of for each of its ranges."""

from moto.s3.models import FakeKey
from moto.server import main

stored = FakeKey.value


def read(key: FakeKey) -> bytes:
    if "whole" not in vars(key):
        key.whole = stored.fget(key)
    return key.whole


def write(key: FakeKey, value: bytes) -> None:
    stored.fset(key, value)
    vars(key).pop("whole", None)


FakeKey.value = property(read, write)
main()
