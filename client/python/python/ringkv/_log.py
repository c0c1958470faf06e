"""Passes the log of the Rust client to the logger `ringkv`.

No native thread may enter the interpreter, so the lines arrive through a socket, which a daemon thread reads.
"""

import _thread
import logging
import os
import socket

from . import _native

_LINE_BYTES_MAX = 1 << 16
_LEVELS = {"INFO": logging.INFO, "WARN": logging.WARNING}

_logger = logging.getLogger("ringkv")
_descriptor = _native.start_log()
# Each process has one entry, and `setdefault` decides which of its threads creates it.
_readers: dict[int, socket.socket] = {}


def start() -> None:
    """Starts the thread of this process, unless it runs. A forked child gets a socket of its own."""
    if os.getpid() in _readers:
        return
    reader, writer = socket.socketpair(type=socket.SOCK_DGRAM)
    with writer:
        if _readers.setdefault(os.getpid(), reader) is not reader:
            return reader.close()
        reader.settimeout(None)
        writer.setblocking(False)
        os.dup2(writer.fileno(), _descriptor, inheritable=False)
    # `threading` would wait for the start. Under gevent, that runs the event loop before it has noticed a fork.
    _thread.start_new_thread(_forward, (reader, os.getpid()))


def _forward(reader: socket.socket, process: int) -> None:
    # Under gevent this is a greenlet, which a forked child inherits. It must leave the lines to the parent.
    while reader.recv(1, socket.MSG_PEEK) and process == os.getpid():
        level, _, text = reader.recv(_LINE_BYTES_MAX).decode(errors="replace").partition(" ")
        _logger.log(_LEVELS.get(level, logging.ERROR), text)


def _restart_in_child() -> None:
    if _readers:
        start()


os.register_at_fork(after_in_child=_restart_in_child)
