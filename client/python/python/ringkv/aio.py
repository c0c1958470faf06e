"""The asyncio client. It has the calls of the blocking client, and those that wait for the cluster are awaited.

    async with ringkv.aio.connect("ringkv://db1,db2/shop") as kv:
        await kv.put("greeting", "hello")

One thread per client does the I/O, and batches the calls of all tasks. A client works in any event loop. Cancelling a
task stops the retries of its call, but a write that was sent may still be applied.
"""

import asyncio
import functools
import inspect
import itertools
import os
import sys
import weakref
from collections.abc import Coroutine

from . import _client, _eventual, _native, _streams
from ._handle import Handle
from ._types import Event, Row

__all__ = ["Client", "Counter", "Lww", "Scan", "Set", "Siblings", "Transaction", "Watch", "connect"]


class _Waiters:
    """The tasks of one event loop that wait for a call. The I/O threads wake them through one socket."""

    def __init__(self, loop):
        self.wakeups = _native.Wakeups()
        self.futures = {}
        self.numbers = itertools.count()
        loop.add_reader(self.wakeups.fileno(), self.wake)

    def wake(self):
        for number in self.wakeups.take():
            future = self.futures.get(number)
            if future is not None and not future.done():
                future.set_result(None)


# Only its loop keeps an entry alive, so closing the loop closes the socket.
_waiters_by_loop = weakref.WeakValueDictionary()
# A child that read its parent's socket would take the parent's wakeups.
os.register_at_fork(after_in_child=_waiters_by_loop.clear)


async def _await_call(call, convert=None):
    loop = asyncio.get_running_loop()
    waiters = _waiters_by_loop.get(id(loop))
    if waiters is None:
        waiters = _waiters_by_loop[id(loop)] = _Waiters(loop)
    number = next(waiters.numbers)
    try:
        while (ready := call.poll(waiters.wakeups, number)) is None:
            waiters.futures[number] = loop.create_future()
            await waiters.futures[number]
    finally:
        waiters.futures.pop(number, None)
        call.cancel()
    return ready[0] if convert is None else convert(ready[0])


class _Opening(Coroutine):
    """A coroutine whose result `async with` can enter directly."""

    def __init__(self, coroutine):
        self._coroutine = coroutine

    def send(self, value):
        return self._coroutine.send(value)

    def throw(self, *exception):
        return self._coroutine.throw(*exception)

    def __await__(self):
        return self._coroutine.__await__()

    async def __aenter__(self):
        self._opened = await self._coroutine
        return self._opened

    async def __aexit__(self, *exception):
        await self._opened.__aexit__(*exception)

    def __getattr__(self, name):
        raise AttributeError(f"no attribute {name!r} before the call has run; use `await` or `async with`")

    def _refuse(self, *arguments):
        raise TypeError("the call has not run yet; use `await` or `async with`")

    __enter__ = __exit__ = __aiter__ = _refuse


# A renewal can find the lock lost before its TTL has ended, so a block looks at it at least this often.
_LOCK_CHECK_SECONDS = 0.25


class _AsyncLockBlock(_client.LockBlock):
    """Cancels its task when the lock is lost, and turns that cancellation into an error, like `asyncio.timeout`."""

    async def __aenter__(self):
        with self._entering():
            self._held = await _await_call(self._acquire())
        self._task = asyncio.current_task()
        self._cancellations = 0
        self._timer = asyncio.get_running_loop().call_soon(self._check)
        return _client.Lock(self._held)

    def _check(self):
        seconds = self._held.remaining().total_seconds()
        # The block may swallow a cancellation, as `asyncio.wait_for` can before Python 3.12, so it gets further ones.
        if not seconds:
            self._cancellations += self._task.cancel()
        delay = min(seconds or _LOCK_CHECK_SECONDS, _LOCK_CHECK_SECONDS)
        self._timer = asyncio.get_running_loop().call_later(delay, self._check)

    async def __aexit__(self, kind, *exception):
        self._timer.cancel()
        # Another cancellation must go on. Python 3.10 does not count them.
        is_lost = self._cancellations > 0
        if is_lost and sys.version_info >= (3, 11):
            is_lost = min(self._task.uncancel() for _ in range(self._cancellations)) == 0
        if held := self._leave():
            with _client.cleanup_after(kind) as timeout:
                await _await_call(held.finish(timeout))
        if is_lost and kind is asyncio.CancelledError:
            raise _client.lock_lost() from None


_async_classes = {_client.BlockingLockBlock: _AsyncLockBlock}


def _coroutine_function(method):
    @functools.wraps(method)
    async def call(*arguments, **keywords):
        return await method(*arguments, **keywords)

    return call


class _AsyncHandle(Handle):
    """A subclass gets the public methods of the class that it is `like`. All but the `immediate` ones are awaited."""

    def __init_subclass__(cls, like=None, immediate=()):
        if like is None:
            return
        _async_classes[like] = cls
        cls.__doc__ = like.__doc__
        cls.__init__ = like.__init__
        for name, member in inspect.getmembers(like):
            if not name.startswith("_") and name not in vars(cls):
                setattr(cls, name, member if name in immediate else _coroutine_function(member))

    _run = staticmethod(_await_call)

    @staticmethod
    def _class(blocking):
        return _async_classes.get(blocking, blocking)


@functools.wraps(_client.connect, assigned=["__doc__"])
def connect(*arguments, **keywords):
    bound = inspect.signature(_client.connect).bind(*arguments, **keywords)
    bound.apply_defaults()
    settings = bound.arguments
    return _Opening(_await_call(_native.connect(settings["url"], settings["lazy"], settings), Client))


class Client(_AsyncHandle, like=_client.Client, immediate=["scan", "lock", "try_lock"]):
    @functools.wraps(_client.Client.watch)
    def watch(self, *arguments, **keywords):
        return _Opening(_client.Client.watch(self, *arguments, **keywords))

    @functools.wraps(_client.Client.transact)
    async def transact(self, work, *, timeout=None):
        with _client.Runs(self._native.transact(timeout)) as runs:
            while run := await self._run(runs.native.next()):
                with runs.record(run):
                    result = work(Transaction(run))
                    if inspect.isawaitable(result):
                        result = await result
                    _client.check_has_run(result)
        return result

    @functools.wraps(_client.Client.update)
    async def update(self, key, change, *, timeout=None):
        async def work(tx):
            return _client.apply_change(tx, key, change(await tx.get(key)))

        return await self.transact(work, timeout=timeout)

    async def __aenter__(self):
        return self

    async def __aexit__(self, kind, *exception):
        if not self._is_derived:
            with _client.cleanup_after(kind) as timeout:
                await self.close(timeout=timeout)


_ITEMS_PER_YIELD = 32
_items = itertools.count()


async def _share_loop():
    """Lets other tasks run now and then. A loop over buffered items would otherwise never wait."""
    if next(_items) % _ITEMS_PER_YIELD == 0:
        await asyncio.sleep(0)


class Scan(_AsyncHandle, like=_streams.Scan):
    def __aiter__(self):
        return self

    async def __anext__(self):
        await _share_loop()
        fields = self._native.pop()
        if fields is None:
            await self._run(self._native.fetch())
            fields = self._native.pop()
        if fields is None:
            raise StopAsyncIteration
        return Row(*fields)


class Watch(_AsyncHandle, like=_streams.Watch, immediate=["cursor", "is_behind", "close"]):
    @functools.wraps(_streams.Watch.next_batch)
    async def next_batch(self, *, timeout=None):
        await asyncio.sleep(0)
        return await self._run(self._native.next_batch(timeout), _streams.to_events)

    def __aiter__(self):
        return self

    async def __anext__(self):
        await _share_loop()
        fields = await self._run(self._native.next_event())
        if fields is None:
            raise StopAsyncIteration
        return Event(*fields)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exception):
        self.close()


class Transaction(
    _AsyncHandle, like=_client.Transaction, immediate=["put", "delete", "increment", "if_held", "keyspace"]
):
    pass


class Lww(_AsyncHandle, like=_eventual.Lww, immediate=["scan"]):
    pass


class Set(_AsyncHandle, like=_eventual.Set, immediate=["scan"]):
    pass


class Counter(_AsyncHandle, like=_eventual.Counter, immediate=["scan"]):
    pass


class Siblings(_AsyncHandle, like=_eventual.Siblings, immediate=["scan"]):
    pass
