"""The client for ringkv, a distributed key-value store with linearizable reads and writes.

    with ringkv.connect("ringkv://db1,db2/shop") as kv:
        kv.put(("user", 42), "Ada", if_absent=True)
        assert kv.get(("user", 42)) == b"Ada"

`Client` documents the calls, and `ringkv.aio` has the same ones for asyncio.
"""

from . import _native, aio
from ._client import Client, Lock, Transaction, connect
from ._errors import (
    AccessDeniedError,
    Advice,
    ClosedError,
    CompactedError,
    ConditionFailedError,
    ContendedError,
    Error,
    IncompleteError,
    InvalidDataError,
    InvalidInputError,
    LockLostError,
    NoKeyspaceError,
    Outcome,
    OverLimitError,
    OverloadedError,
    TimeoutError,
    UnavailableError,
)
from ._eventual import Counter, Lww, Set, Siblings
from ._native import pack
from ._streams import Scan, Watch
from ._types import Event, Key, KeyPart, Row, Time, Value, Versioned, unpack

__version__ = _native.VERSION

__all__ = [
    "AccessDeniedError",
    "Advice",
    "Client",
    "ClosedError",
    "CompactedError",
    "ConditionFailedError",
    "ContendedError",
    "Counter",
    "Error",
    "Event",
    "IncompleteError",
    "InvalidDataError",
    "InvalidInputError",
    "Key",
    "KeyPart",
    "Lock",
    "LockLostError",
    "Lww",
    "NoKeyspaceError",
    "Outcome",
    "OverLimitError",
    "OverloadedError",
    "Row",
    "Scan",
    "Set",
    "Siblings",
    "Time",
    "TimeoutError",
    "Transaction",
    "UnavailableError",
    "Value",
    "Versioned",
    "Watch",
    "aio",
    "connect",
    "pack",
    "unpack",
]
