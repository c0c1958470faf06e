"""The blocking client, with its transactions and locks."""

from __future__ import annotations

import inspect
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from typing import Any, Literal, NoReturn, TypeVar

from . import _log, _native
from ._errors import Advice, Error, LockLostError, Outcome
from ._eventual import Counter, Lww, Set, Siblings
from ._handle import Handle, T, ignore, key_list, pairs
from ._streams import Scan, Watch
from ._types import AnyKey, Key, Row, Time, Value
from ._waiting import wait

# The default of a condition. `None` would turn a compare-and-set on an absent key into a plain write.
UNSET: Any = ...
Changed = TypeVar("Changed", bound=Value | None)
# Ctrl-C waits this long for a release or a close, as does the drop of a lock in Rust.
CLEANUP_SECONDS = 2


def connect(
    url: str | None = None,
    *,
    keyspace: str | None = None,
    credential: str | None = None,
    credential_file: str | os.PathLike[str] | None = None,
    timeout: Time | None = None,
    connect_timeout: Time | None = None,
    max_staleness: Time | None = None,
    rack: str | None = None,
    lazy: bool = False,
) -> Client:
    """Connects to the cluster at `url`, which is `ringkv://HOST[:PORT],.../KEYSPACE`.

        with ringkv.connect("ringkv://db1,db2/shop") as kv:
            kv.put("greeting", "hello")

    Args:
        url: Without it, the settings come from `RINGKV_URL` or `RINGKV_SEEDS`, and `RINGKV_CREDENTIAL_FILE`.
        keyspace: Overrides that of the URL. The default is `default`.
        credential: The text of a credential, for a secured cluster. The client then uses TLS.
        credential_file: The same from a file.
        timeout: The default time limit of a call, with its retries. The default is 10 s, and more for large writes.
        connect_timeout: The time limit of this call. The default is 10 s.
        max_staleness: Lets followers serve gets and scans that are at most this old. By default, all are linearizable.
        rack: The rack or zone of this process, whose replicas are preferred for such reads.
        lazy: Returns at once, so that a service can start while the cluster is down.

    Raises:
        InvalidInputError: The URL or the credential is malformed.
        TimeoutError: No seed has answered.
        AccessDeniedError, NoKeyspaceError: The cluster has refused the credential, or lacks the keyspace.
    """
    return Client(wait(_native.connect(url, lazy, locals())))


class Client(Handle):
    """A client for one keyspace, from `connect`. Threads may share it, and it keeps working in a forked child.

    A call retries until its `timeout`, and a retried write is applied once (Raft dissertation §6.3). Any call can raise
    an `Error`, whose `outcome` tells whether a write was applied. After an interrupt, that is unknown.
    """

    def __init__(self, native: Any, parent: Client | None = None) -> None:
        Handle.__init__(self, native)
        self._is_derived = parent is not None
        self._log_entry: object = _log.add_client() if parent is None else parent._log_entry

    def get(self, key: Key, *, timeout: Time | None = None) -> bytes | None:
        """Returns the value of `key`, or `None` if it is absent."""
        return self._run(self._native.get(key, timeout))

    def get_row(self, key: Key, *, timeout: Time | None = None) -> Row | None:
        """Like `get`, but also returns the version and the TTL."""
        return self._run(self._native.get_row(key, timeout), to_row)

    def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: Time | None = None,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = UNSET,
        if_value: Value | None = UNSET,
        timeout: Time | None = None,
    ) -> int:
        """Sets `key` to `value`, and returns the new version once a majority of the replicas has it on disk.

            kv.put("session:ada", token, ttl=timedelta(minutes=30), if_absent=True)

        The key expires after `ttl`, which is 1 ms to 100 years. Without it, the key loses its TTL.

        Raises:
            ConditionFailedError: One of the `if_` conditions does not hold. A version or value of `None` means absent.
        """
        if_absent = if_absent or if_version is None or if_value is None
        return self._run(
            self._native.put(key, value, ttl, if_absent, if_present, *given(if_version, if_value), timeout)
        )

    def delete(
        self,
        key: Key,
        *,
        if_present: bool = False,
        if_version: int = UNSET,
        if_value: Value = UNSET,
        timeout: Time | None = None,
    ) -> None:
        """Deletes `key`, which may be absent. The conditions are those of `put`."""
        if if_version is None or if_value is None:
            raise TypeError("the condition of a delete must not be None; leave it out to delete any value")
        return self._run(self._native.delete(key, if_present, *given(if_version, if_value), timeout), ignore)

    def increment(self, key: Key, amount: int = 1, *, ttl: Time | None = None, timeout: Time | None = None) -> int:
        """Adds `amount` to `key`, and returns the sum. An absent key counts as 0, and one with a TTL ignores `ttl`.

        Raises:
            InvalidDataError: The value is not decimal text, or the sum does not fit into a signed 64-bit integer.
        """
        return self._run(self._native.increment(key, amount, ttl, timeout))

    def append(self, key: Key, suffix: Value, *, ttl: Time | None = None, timeout: Time | None = None) -> int:
        """Appends `suffix` to the value of `key`, and returns its length. `ttl` is that of `increment`."""
        return self._run(self._native.append(key, suffix, ttl, timeout))

    def update(self, key: Key, change: Callable[[bytes | None], Changed], *, timeout: Time | None = None) -> Changed:
        """Replaces the value of `key` by `change(value)`, atomically, and returns the new one. The key keeps its TTL.

            kv.update("greeting", lambda old: (old or b"") + b"!")

        `None` means absent, in both directions. `change` may run several times, as in `transact`.
        """
        return self.transact(lambda tx: apply_change(tx, key, change(tx.get(key))), timeout=timeout)

    def expire(self, key: Key, ttl: Time, *, timeout: Time | None = None) -> bool:
        """Lets `key` expire after `ttl`. Returns whether it exists."""
        return self._run(self._native.expire(key, ttl, timeout))

    def persist(self, key: Key, *, timeout: Time | None = None) -> bool:
        """Removes the TTL of `key`. Returns whether it had one."""
        return self._run(self._native.persist(key, timeout))

    def get_many(self, keys: Iterable[Key], *, timeout: Time | None = None) -> list[bytes | None]:
        """Returns the value of each key, in order. They are not of one instant, unlike those of a transaction.

        A batch holds at most 1 GiB. Each key can fail on its own; see `Error.results`.
        """
        return self._run(self._native.get_many(key_list(keys), timeout))

    def put_many(
        self,
        items: Mapping[AnyKey, Value] | Iterable[tuple[Key, Value]],
        *,
        ttl: Time | None = None,
        timeout: Time | None = None,
    ) -> list[int]:
        """Sets several keys, not atomically, and returns their versions. See `get_many` for the limit and errors."""
        return self._run(self._native.put_many(pairs(items), ttl, timeout))

    def delete_many(self, keys: Iterable[Key], *, timeout: Time | None = None) -> None:
        """Deletes several keys, not atomically. See `get_many` for the limit and errors."""
        return self._run(self._native.delete_many(key_list(keys), timeout), ignore)

    def delete_range(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        timeout: Time | None = None,
    ) -> int:
        """Deletes the keys that `scan` finds, not atomically, and returns their number. Refuses to delete all keys."""
        return self._run(self._native.delete_range((prefix, start, end), timeout))

    def scan(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        part: tuple[int, int] | None = None,
        timeout: Time | None = None,
    ) -> Scan:
        """Iterates in key order over the keys that have `prefix`, and for which `start <= key < end`.

            newest = list(kv.scan(("order",), reverse=True, limit=10))

        The scan may or may not show concurrent writes. `keys_only` leaves the values empty. With `part=(i, n)`, n
        processes share the keys, and i counts from 1. The timeout applies to each request.
        """
        return self._class(Scan)(self._native.scan((prefix, start, end), (limit, reverse, keys_only, part, timeout)))

    def watch(
        self,
        prefix: Key | None = None,
        *,
        key: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        cursor: str | None = None,
        part: tuple[int, int] | None = None,
        timeout: Time | None = None,
    ) -> Watch:
        """Reports the writes to one `key`, or to the keys of a `scan`, from now on or from after `cursor`.

            with kv.watch("job/") as events:
                for event in events:
                    print(event.key, event.value)

        The timeout applies only to the start.

        Raises:
            InvalidInputError: The keyspace has no watch retention, or the cursor belongs to another range or part.
        """
        return self._run(self._native.watch((prefix, start, end), key, cursor, part, timeout), self._class(Watch))

    def transact(self, work: Callable[[Transaction], T], *, timeout: Time | None = None) -> T:
        """Runs `work` as a strictly serializable transaction, and returns its result.

            kv.transact(lambda tx: tx.put("copy", tx.get("original") or b""))

        After a conflict, `work` runs again, so it should have no side effects. If it raises an exception, nothing is
        written. The caller gets that exception only if the reads were consistent. The timeout covers all runs, but does
        not interrupt `work`.

        Raises:
            ContendedError: Other writes kept changing what `work` reads until the timeout.
        """
        with Runs(self._native.transact(timeout)) as runs:
            while run := wait(runs.native.next()):
                with runs.record(run):
                    result = work(Transaction(run))
                    check_has_run(result)
        return result

    def lock(self, key: Key, ttl: Time, *, timeout: Time | None = None) -> AbstractContextManager[Lock]:
        """Waits for the lock at `key`, renews it during the block, and then releases it. It is not reentrant.

            with kv.lock("nightly-job", ttl=60) as lock:
                run(lock.token)

        If this process dies, the lock ends after `ttl`. `timeout=math.inf` waits without a limit, and `timeout=0`
        tries once.

        If the lock is lost, an `async with` block is cancelled at its next `await`, and every 0.25 s until it ends.
        Nothing can interrupt blocking
        code, so a loop must call `Lock.check`.

        Raises:
            ContendedError: Another owner held the lock until the timeout.
            LockLostError: At the end of the block, if the lock may have ended before it.
        """
        return self._class(BlockingLockBlock)(lambda: self._native.lock(key, ttl, timeout))

    def try_lock(self, key: Key, ttl: Time, *, timeout: Time | None = None) -> AbstractContextManager[Lock]:
        """Like `lock`, but raises `ContendedError` at once if another owner holds the lock."""
        return self._class(BlockingLockBlock)(lambda: self._native.try_lock(key, ttl, timeout))

    def keyspace(self, name: str) -> Client:
        """Returns a client for the strong keyspace `name`. It shares the connections, which its `with` leaves open."""
        return self._run(self._native.keyspace(name), lambda native: self._class(Client)(native, self))

    def lww(self, name: str, *, r: int | None = None, w: int | None = None, strict: bool = False) -> Lww:
        """Returns the eventual keyspace `name`, in which the last writer wins.

        A read merges `r` replicas, and a write waits for `w` nodes. Both default to the keyspace's settings. With
        `strict`, a node that only keeps the write for an unreachable replica does not count.
        """
        return self._run(self._native.lww(name, (r, w, strict)), self._class(Lww))

    def set(self, name: str, *, r: int | None = None, w: int | None = None, strict: bool = False) -> Set:
        """Like `lww`, for a keyspace of sets."""
        return self._run(self._native.set(name, (r, w, strict)), self._class(Set))

    def counter(self, name: str, *, r: int | None = None, w: int | None = None, strict: bool = False) -> Counter:
        """Like `lww`, for a keyspace of counters."""
        return self._run(self._native.counter(name, (r, w, strict)), self._class(Counter))

    def siblings(self, name: str, *, r: int | None = None, w: int | None = None, strict: bool = False) -> Siblings:
        """Like `lww`, for a keyspace that keeps concurrent values."""
        return self._run(self._native.siblings(name, (r, w, strict)), self._class(Siblings))

    def create_keyspace(
        self, name: str, *, eventual: Literal["lww", "set", "counter", "siblings"] | None = None, exist_ok: bool = False
    ) -> None:
        """Creates a strong keyspace, or an `eventual` one. `kvctl keyspace create` has more options.

        A name has 1 to 255 ASCII letters, digits, `_`, `-` and `.`. With `exist_ok`, a keyspace of the same type may
        have it already.
        """
        return self._run(self._native.create_keyspace(name, eventual, exist_ok), ignore)

    def drop_keyspace(self, name: str) -> None:
        """Deletes a keyspace and its data for good."""
        return self._run(self._native.drop_keyspace(name), ignore)

    def set_watch_retention(self, name: str, retention: Time | None) -> None:
        """Makes the keyspace `name` keep its changes for watches, from 1 s to 365 days. `None` ends all its watches."""
        return self._run(self._native.set_watch_retention(name, retention), ignore)

    def stats(self) -> dict[str, int]:
        """Returns the counters of this process since `connect`, for all handles of the client. It sends nothing.

        - `calls_get`, `calls_put` and so on: Calls that have ended, by kind.
        - `errors_applied`, `errors_not_applied`, `errors_unknown`, `cancelled`: Those without a result. They
          include the internal calls of locks, watches and transactions, whose errors the application may never see.
        - `reads`, `writes`, `read_latency_us`, `write_latency_us`: Timed calls, and the sums of their durations.
        - `retries`, `redirects`, `reconnects`, `lost`: Keys sent again, and the reasons.
        - `pending_calls`, `pending_bytes`: The calls in progress now.
        """
        return self._run(self._native.stats())

    def close(self, *, timeout: Time | None = None) -> None:
        """Waits for the calls in flight, and closes the connections. Later calls of any handle raise `ClosedError`."""
        _log.remove_client(self._log_entry)
        return self._run(self._native.close(timeout), ignore)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        if not self._is_derived:
            with cleanup_after(kind) as timeout:
                self.close(timeout=timeout)


def to_row(fields: tuple[Any, ...] | None) -> Row | None:
    return Row(*fields) if fields else None


def apply_change(tx: Any, key: Key, value: Changed) -> Changed:
    """Writes the result of the function of `Client.update`."""
    if value is None:
        tx.delete(key)
    else:
        tx.put(key, value, keep_ttl=True)
    return value


def given(*conditions: object) -> list[object]:
    """Replaces the conditions that the caller has left out by `None`."""
    return [None if condition is UNSET else condition for condition in conditions]


class LockBlock:
    """The result of `Client.lock`, which holds no lock until its block is entered. It serves one block at a time."""

    def __init__(self, acquire: Callable[[], Any]) -> None:
        self._acquire = acquire
        self._in_use = threading.Lock()
        self._held: Any = None

    def __bool__(self) -> NoReturn:
        raise TypeError("the lock is not acquired yet; write `with kv.try_lock(..):`, and catch ContendedError")

    @contextmanager
    def _entering(self) -> Iterator[None]:
        # After the loss of a lock, the end of one block would otherwise release the lock of another.
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError("another block is using this object; call `lock` for each block")
        self._process = os.getpid()
        try:
            yield
        except BaseException:
            self._leave()
            raise

    def _leave(self) -> Any:
        held = self._held
        self._held = None
        self._in_use.release()
        # The lock stays with the parent of a fork.
        return held if self._process == os.getpid() else None


class BlockingLockBlock(LockBlock):
    def __enter__(self) -> Any:
        with self._entering():
            self._held = wait(self._acquire())
        return Lock(self._held)

    def __exit__(self, kind: object, *exception: object) -> None:
        if held := self._leave():
            with cleanup_after(kind) as timeout:
                wait(held.finish(timeout))


@contextmanager
def cleanup_after(kind: object) -> Iterator[float | None]:
    """Gives the timeout for the cleanup of a block. It must not hide or hold up an exception of any `kind`."""
    if kind is None:
        yield None
    else:
        with suppress(Error):
            yield CLEANUP_SECONDS


class Runs:
    """The runs of one transaction. Its block ends with the exception of the last run, if that had one."""

    def __init__(self, native: Any) -> None:
        self.native = native
        self._failure: Exception | None = None

    @contextmanager
    def record(self, run: Any) -> Iterator[None]:
        """Ends `run` after the block. An exception is kept until the Rust client has validated the run's reads."""
        self._failure = None
        has_succeeded = False
        process = os.getpid()
        try:
            yield
            has_succeeded = True
        except Exception as failure:
            self._failure = failure
        finally:
            run.end(has_succeeded)
        if os.getpid() != process:
            raise RuntimeError("the transaction belongs to the parent of this process, which alone commits it")

    def __enter__(self) -> Runs:
        return self

    def __exit__(self, kind: object, exception: BaseException | None, traceback: object) -> None:
        self.native.cancel()
        if self._failure is None:
            return
        if exception is None:
            raise self._failure
        exception.__context__ = self._failure


def check_has_run(result: object) -> None:
    """Refuses the result of a function whose body has not run, so that an empty transaction does not succeed."""
    if inspect.isawaitable(result):
        raise TypeError("the function of a transaction has returned an awaitable; await it, with ringkv.aio")
    if isinstance(result, map | filter) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the function of a transaction has returned a lazy iterator; return a list")


class Transaction(Handle):
    """One run of the function of `Client.transact`. Its reads see its own writes, which are sent at the commit.

    It has at most 20,000 read keys and writes with 16.5 MiB, and scans at most 10,000 rows.
    """

    def get(self, key: Key) -> bytes | None:
        """Returns the value of `key`, or `None` if it is absent."""
        return self._run(self._native.get(key))

    def get_row(self, key: Key) -> Row | None:
        """Like `get`, but also returns the version and the TTL."""
        return self._run(self._native.get_row(key), to_row)

    def get_many(self, keys: Iterable[Key]) -> list[bytes | None]:
        """Returns the value of each key, in order and in one round trip."""
        return self._run(self._native.get_many(key_list(keys)))

    def scan(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Row]:
        """Returns the rows of a range, like `Client.scan`. Any later write to the range is a conflict."""
        call = self._native.scan((prefix, start, end), limit, reverse)
        return self._run(call, lambda rows: [Row(*fields) for fields in rows])

    def put(self, key: Key, value: Value, *, ttl: Time | None = None, keep_ttl: bool = False) -> None:
        """Sets `key` to `value` at the commit. The key loses its TTL, unless `ttl` or `keep_ttl` is given."""
        if keep_ttl and ttl is not None:
            raise TypeError("give `ttl` or `keep_ttl`, but not both")
        self._native.put(key, value, ttl, keep_ttl)

    def delete(self, key: Key) -> None:
        """Deletes `key` at the commit."""
        self._native.delete(key)

    def increment(self, key: Key, amount: int = 1) -> None:
        """Adds `amount` to `key` at the commit. It reads nothing, so it causes no conflict."""
        self._native.increment(key, amount)

    def if_held(self, lock: Lock) -> None:
        """Makes the transaction raise `ConditionFailedError` unless `lock` is still held at the commit."""
        self._native.if_held(self._native_of(lock, Lock, "the lock of a `with kv.lock(..) as lock` block"))

    def keyspace(self, other: Client) -> Transaction:
        """Returns the same transaction in the keyspace of `other`, which must be in the same pool."""
        return type(self)(
            self._native.keyspace(self._native_of(other, Client, "the client that `kv.keyspace(name)` returns"))
        )


class Lock(Handle):
    """A held lock. A holder that is paused or cut off can lose it without noticing.

    The protected resource must therefore do the final check, with `token` or `Transaction.if_held`.
    """

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder."""
        return int(self._native.token)

    @property
    def remaining(self) -> timedelta:
        """The time until the lock expires unless it is renewed. It is zero, and thus false, once the lock is lost."""
        remaining: timedelta = self._native.remaining()
        return remaining

    def check(self) -> None:
        """Raises `LockLostError` if the lock may have ended. It sends nothing, so each round of a loop can call it."""
        if not self.remaining:
            raise lock_lost()


def lock_lost() -> LockLostError:
    """Returns the error of a block whose lock has ended early. The block may have written since then."""
    error = LockLostError(
        "the lock may have ended before its work (outcome unknown); check the writes of the work before you repeat it"
    )
    error.outcome = Outcome.UNKNOWN
    error.advice = Advice.VERIFY_BY_READ
    return error
