"""The handles of eventual keyspaces, which accept writes at any replica (DeCandia et al., "Dynamo", 2007)."""

from collections.abc import Iterable, Mapping
from datetime import timedelta

from ._handle import Handle, ignore, key_list, pairs
from ._streams import Scan
from ._types import AnyKey, Key, Time, Value, Versioned


class Eventual(Handle):
    """A key has at most 65,527 bytes, and holds at most 1 MiB.

    A write raises `IncompleteError` if it is stored, but on fewer than W nodes. Do not repeat it.
    """

    def scan(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        part: tuple[int, int] | None = None,
        timeout: Time | None = None,
    ) -> Scan:
        """Like `Client.scan`, but in no key order, with one row for each value or element. `limit` counts keys."""
        return self._class(Scan)(self._native.scan((prefix, start, end), (limit, False, keys_only, part, timeout)))


class Lww(Eventual):
    """An eventual keyspace in which the last writer wins."""

    def get(self, key: Key, *, timeout: Time | None = None) -> bytes | None:
        """Returns the latest value that R replicas hold, or `None`."""
        return self._run(self._native.get(key, timeout))

    def put(self, key: Key, value: Value, *, ttl: Time | None = None, timeout: Time | None = None) -> None:
        """Sets `key` to `value`, which expires after `ttl`."""
        return self._run(self._native.put(key, value, ttl, timeout), ignore)

    def delete(self, key: Key, *, timeout: Time | None = None) -> None:
        """Deletes `key`. The delete competes with concurrent puts like a value."""
        return self._run(self._native.delete(key, timeout), ignore)

    def ttl(self, key: Key, *, timeout: Time | None = None) -> timedelta | None:
        """Returns the time until `key` expires, or `None` if it is absent or has no TTL."""
        return self._run(self._native.ttl(key, timeout))

    def delete_many(self, keys: Iterable[Key], *, timeout: Time | None = None) -> None:
        """Deletes several keys, not atomically. `Error.results` tells which keys have failed."""
        return self._run(self._native.delete_many(key_list(keys), timeout), ignore)

    def get_many(self, keys: Iterable[Key], *, timeout: Time | None = None) -> list[bytes | None]:
        """Returns the value of each key, in order. `Error.results` tells which keys have failed."""
        return self._run(self._native.get_many(key_list(keys), timeout))

    def put_many(
        self,
        items: Mapping[AnyKey, Value] | Iterable[tuple[Key, Value]],
        *,
        ttl: Time | None = None,
        timeout: Time | None = None,
    ) -> None:
        """Sets several keys, not atomically. `Error.results` tells which keys have failed."""
        return self._run(self._native.put_many(pairs(items), ttl, timeout), ignore)


class Set(Eventual):
    """An eventual keyspace of sets, in which an addition wins over a concurrent removal.

    Each change stores the whole set, so keep it to about 100 elements.
    """

    def members(self, key: Key, *, timeout: Time | None = None) -> set[bytes]:
        """Returns the elements that R replicas hold. An absent key is an empty set."""
        return self._run(self._native.members(key, timeout), set)

    def add(self, key: Key, element: Value, *, timeout: Time | None = None) -> None:
        """Adds `element` to the set `key`."""
        return self._run(self._native.add(key, element, timeout), ignore)

    def discard(self, key: Key, element: Value, *, timeout: Time | None = None) -> bool:
        """Reads the set `key`, and removes `element`. Returns whether the read has found it."""
        return self._run(self._native.discard(key, element, timeout))

    def delete(self, key: Key, *, timeout: Time | None = None) -> None:
        """Reads the set `key`, and removes the elements that it has read."""
        return self._run(self._native.delete(key, timeout), ignore)


class Counter(Eventual):
    """An eventual keyspace of signed 64-bit counters, which cannot be deleted."""

    def get(self, key: Key, *, timeout: Time | None = None) -> int:
        """Returns the sum of the increments that R replicas hold. An absent key counts as 0."""
        return self._run(self._native.get(key, timeout))

    def add(self, key: Key, amount: int = 1, *, timeout: Time | None = None) -> None:
        """Adds `amount`, at most once. After an unknown outcome, a repetition may count twice."""
        return self._run(self._native.add(key, amount, timeout), ignore)


class Siblings(Eventual):
    """An eventual keyspace that keeps up to 64 concurrent values of a key, until the application merges them."""

    def get(self, key: Key, *, timeout: Time | None = None) -> Versioned:
        """Returns the values that R replicas hold, with their context."""
        return self._run(self._native.get(key, timeout), lambda fields: Versioned(*fields))

    def put(self, key: Key, value: Value, context: str | None = None, *, timeout: Time | None = None) -> None:
        """Adds `value`, and removes the values that the read of `context` has seen."""
        return self._run(self._native.put(key, value, context, timeout), ignore)

    def delete(self, key: Key, context: str, *, timeout: Time | None = None) -> None:
        """Removes the values that the read of `context` has seen."""
        return self._run(self._native.delete(key, context, timeout), ignore)
