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
import weakref
from collections.abc import Coroutine
from contextlib import asynccontextmanager, suppress

from . import _client, _eventual, _native, _streams
from ._errors import Error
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


async def _ringkv_call(call, convert=None):
    loop = asyncio.get_running_loop()
    waiters = _waiters_by_loop.get(loop)
    if waiters is None:
        waiters = _waiters_by_loop[loop] = _Waiters(loop)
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


_async_classes = {}


class _AsyncHandle(Handle):
    """A subclass gets the public methods of the blocking class that it is `like`. They then return coroutines."""

    def __init_subclass__(cls, like=None):
        if like is None:
            return
        _async_classes[like] = cls
        cls.__doc__ = like.__doc__
        cls.__init__ = like.__init__
        for name, member in inspect.getmembers(like):
            if not name.startswith("_") and name not in vars(cls):
                setattr(cls, name, member)

    _run = staticmethod(_ringkv_call)

    @staticmethod
    def _class(blocking):
        return _async_classes.get(blocking, blocking)


@functools.wraps(_client.connect, assigned=["__doc__"])
def connect(*arguments, **keywords):
    bound = inspect.signature(_client.connect).bind(*arguments, **keywords)
    bound.apply_defaults()
    settings = bound.arguments
    return _Opening(_ringkv_call(_native.connect(settings["url"], settings["lazy"], settings), Client))


class Client(_AsyncHandle, like=_client.Client):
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

    @asynccontextmanager
    async def _hold(self, acquire):
        lock = await self._run(acquire())
        if lock is None:
            yield None
            return
        try:
            yield _client.Lock(lock)
        except BaseException:
            with suppress(Error):
                await self._run(lock.finish())
            raise
        await self._run(lock.finish())

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exception):
        await self.close()


class Scan(_AsyncHandle, like=_streams.Scan):
    def __aiter__(self):
        return self

    async def __anext__(self):
        if not self._page:
            self._page.extend(await self._run(self._native.next_page()))
        if not self._page:
            raise StopAsyncIteration
        return Row(*self._page.popleft())


class Watch(_AsyncHandle, like=_streams.Watch):
    # The watch is reserved only once the coroutine runs, so one that is cancelled before its start blocks no other.
    @functools.wraps(_streams.Watch.next_batch)
    async def next_batch(self, *, timeout=None):
        return await _streams.Watch.next_batch(self, timeout=timeout)

    def __aiter__(self):
        return self

    async def __anext__(self):
        fields = await self._run(self._native.next_event())
        if fields is None:
            raise StopAsyncIteration
        return Event(*fields)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exception):
        self.close()


class Transaction(_AsyncHandle, like=_client.Transaction):
    pass


class Lww(_AsyncHandle, like=_eventual.Lww):
    pass


class Set(_AsyncHandle, like=_eventual.Set):
    pass


class Counter(_AsyncHandle, like=_eventual.Counter):
    pass


class Siblings(_AsyncHandle, like=_eventual.Siblings):
    pass
