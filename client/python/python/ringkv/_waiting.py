"""The wait of the blocking client. Under gevent, it lets the other greenlets of the thread run."""

import importlib
import itertools
import os
import sys
import weakref
from typing import Any

from . import _native

# The event of a libev watcher for a readable descriptor.
_READABLE = 1


def wait(call: Any, *, is_item: bool = False) -> Any:
    """Returns the result of a native call. An interrupt does not discard a result that `is_item` of a stream."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("socket"):
        return _Greenlets.of_this_thread().wait(call)
    return call.wait_for_item() if is_item else call.wait()


class _Greenlets:
    """The greenlets of one thread that wait for a call. The I/O threads wake them through one socket."""

    _by_hub: "weakref.WeakKeyDictionary[Any, _Greenlets]" = weakref.WeakKeyDictionary()

    @classmethod
    def of_this_thread(cls) -> "_Greenlets":
        hub = sys.modules["gevent"].get_hub()
        greenlets = cls._by_hub.get(hub)
        if greenlets is None or greenlets._process != os.getpid():
            greenlets = cls._by_hub[hub] = cls(hub)
        return greenlets

    def __init__(self, hub: Any) -> None:
        self._process = os.getpid()
        self._wakeups = _native.Wakeups()
        self._events: dict[int, Any] = {}
        self._numbers = itertools.count()
        self._watcher = hub.loop.io(self._wakeups.fileno(), _READABLE)

    def wait(self, call: Any) -> Any:
        number = next(self._numbers)
        event = self._events[number] = importlib.import_module("gevent.event").Event()
        try:
            if not self._watcher.active:
                self._watcher.start(self._wake)
            while (ready := call.poll(self._wakeups, number)) is None:
                event.wait()
                event.clear()
        finally:
            del self._events[number]
            call.cancel()
            # An active watcher would keep the hub from ending.
            if not self._events:
                self._watcher.stop()
        return ready[0]

    def _wake(self) -> None:
        # A child that read its parent's socket would take the parent's wakeups.
        if self._process != os.getpid():
            self._watcher.stop()
            return
        for number in self._wakeups.take():
            if number in self._events:
                self._events[number].set()
