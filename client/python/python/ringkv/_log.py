"""Passes the log of the Rust client to the logger `ringkv`.

No native thread may enter the interpreter, so a Python thread fetches the lines for as long as a client is open.
"""

import _thread
import atexit
import logging
import os
import time
import traceback

from . import _native

_INTERVAL_SECONDS = 0.2
_LEVELS = {"INFO": logging.INFO, "WARN": logging.WARNING}

_logger = logging.getLogger("ringkv")
_open_clients: set[object] = set()
# The identity of the thread that fetches the lines. Any other one must end.
_reader: object = None
_lock = _thread.allocate_lock()


def add_client() -> object:
    """Keeps the thread running until `remove_client` gets the result."""
    client = object()
    with _lock:
        _open_clients.add(client)
        if len(_open_clients) == 1:
            _start_reader()
    return client


def remove_client(client: object) -> None:
    with _lock:
        _open_clients.discard(client)


def _start_reader() -> None:
    global _reader
    _reader = object()
    # `threading` would wait for the start. Under gevent, that runs the event loop before it has noticed a fork.
    _thread.start_new_thread(_read, (_reader,))


def _read(reader: object) -> None:
    while _open_clients and reader is _reader:
        time.sleep(_INTERVAL_SECONDS)
        _forward()


def _forward() -> None:
    for process, level, text in _native.take_log():
        try:
            # A forked child inherits the lines that its parent will log.
            if process == os.getpid():
                _logger.log(_LEVELS.get(level, logging.ERROR), text)
        except Exception:
            traceback.print_exc()


def _restart_in_child() -> None:
    global _lock
    _lock = _thread.allocate_lock()
    if _open_clients:
        _start_reader()


_native.start_log()
atexit.register(_forward)
os.register_at_fork(after_in_child=_restart_in_child)
