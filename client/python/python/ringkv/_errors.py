"""One exception class for each kind of error of the Rust client."""

import builtins
from enum import Enum
from typing import Any


class Outcome(Enum):
    """Whether the write of a failed call has taken effect. A read is never applied."""

    APPLIED = "Applied"
    NOT_APPLIED = "NotApplied"
    UNKNOWN = "Unknown"


class Advice(Enum):
    """What the application should do after an error."""

    PROCEED = "Proceed"
    """The write was applied, so treat the call as successful."""
    RETRY = "Retry"
    """The call had no effect, and is safe to repeat after a delay."""
    VERIFY_BY_READ = "VerifyByRead"
    """The write may have been applied, or may still be. Read the key before you repeat it."""
    START_OVER = "StartOver"
    """The call relied on a state that has changed. Begin with a new read, lock or watch."""
    RECONNECT = "Reconnect"
    """The client is closed, or its cluster was replaced."""
    FIX_REQUEST = "FixRequest"
    """The same call would fail again."""


class Error(Exception):
    """The base of ringkv's exceptions. A write that raises one may still have been applied: check `outcome`."""

    outcome: Outcome = Outcome.NOT_APPLIED
    advice: Advice = Advice.FIX_REQUEST
    completed_keys: int = 0
    """The number of keys that a batch or `delete_range` is known to have completed."""
    results: list[Any] | None = None
    """For a batch, the result or the `Error` of each key, in order. It may be shorter if all were refused."""


class InvalidInputError(Error, ValueError):
    """An argument or a setting is invalid, or the keyspace does not offer the call."""


class InvalidDataError(Error):
    """The stored value does not fit the call: it is no number or lock, or would exceed its limits."""


class ConditionFailedError(Error):
    """A condition does not hold, so nothing was written."""

    current_version: int | None = None
    """The version that the key had, or `None` if it was absent."""


class NoKeyspaceError(Error):
    """The keyspace does not exist, or was dropped."""


class AccessDeniedError(Error):
    """The cluster has refused the credential, or its token lacks a grant."""


class OverLimitError(Error):
    """The keyspace has reached its size limit. Deletes still work."""


class TimeoutError(Error, builtins.TimeoutError):
    """The call got no definite reply before its timeout."""


class UnavailableError(Error):
    """The cluster cannot serve the call now."""


class OverloadedError(TimeoutError, UnavailableError):
    """So many calls wait that this one would have timed out. It had no effect. Back off before a retry."""


class ContendedError(Error):
    """Others held the lock, or kept changing the keys, until the timeout."""


class LockLostError(Error):
    """The lock has expired, or its key was changed. Another owner may hold it now."""


class CompactedError(Error):
    """The next changes of a watch are no longer kept."""


class IncompleteError(Error):
    """The write was applied, but it is on fewer than W nodes so far, or its result was lost."""


class ClosedError(Error):
    """The client or the watch was closed."""

    advice = Advice.RECONNECT


_KINDS = {kind.__name__.removesuffix("Error"): kind for kind in [*Error.__subclasses__(), OverloadedError]}

# A traceback should show the name under which the application catches the exception.
for _kind in [Error, *_KINDS.values()]:
    _kind.__module__ = "ringkv"

BY_RUST_NAME = _KINDS | {member.value: member for member in [*Outcome, *Advice]}
