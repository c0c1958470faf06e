"""The types of arguments and results."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeAlias, TypeVar
from uuid import UUID

from . import _native

KeyPart: TypeAlias = str | bytes | int | float | bool | None | UUID | tuple["KeyPart", ...]
"""A part of a tuple key. An integer must fit into 128 bits with its sign."""

Key: TypeAlias = str | bytes | bytearray | memoryview | tuple[KeyPart, ...]
"""1 to 65,535 bytes. Text is encoded as UTF-8, and a tuple so that keys sort by their parts, as in the Rust client."""

Value: TypeAlias = str | bytes | bytearray | memoryview | int
"""At most 16 MiB. Text is encoded as UTF-8, and an integer as decimal text. Reads return `bytes`."""

Time: TypeAlias = timedelta | float
"""A duration. A number means seconds."""

# A mapping is invariant in its keys, so `Mapping[Key, Value]` would refuse a `dict[str, str]`.
AnyKey = TypeVar("AnyKey", bound=Key)


def unpack(key: bytes) -> tuple[Any, ...]:
    """Returns the tuple from which `key` was made. Raises `ValueError` if it is no tuple."""
    return tuple(map(_with_uuids, _native.unpack(key)))


def _with_uuids(part: object) -> object:
    if isinstance(part, tuple):
        return tuple(map(_with_uuids, part))
    return UUID(bytes=bytes(part)) if isinstance(part, bytearray) else part


@dataclass(slots=True)
class Row:
    """A key with its value."""

    key: bytes
    """`ringkv.unpack` turns it into a tuple again."""
    value: bytes
    version: int
    """A later write to the key has a higher version."""
    ttl: timedelta | None
    """The time until the key expires, or `None` if it does not."""


@dataclass(slots=True)
class Event:
    """A write or an expiry that a watch reports."""

    key: bytes
    value: bytes | None
    """`None` after a delete or an expiry."""
    version: int
    ttl: timedelta | None
    is_expiry: bool


@dataclass(slots=True)
class Versioned:
    """The concurrent values of a key."""

    values: list[bytes]
    context: str
    """What the read has seen. A write with this context replaces exactly those values."""
