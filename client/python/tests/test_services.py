"""Services that run for long: their failures are visible, their watches go on, and they work under gevent."""

import asyncio
import logging
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from conftest import resume, silence, wait_until

import ringkv


def test_async_block_ends_when_its_lock_is_lost(cluster, url):
    async def main():
        async with ringkv.aio.connect(url) as kv:
            with pytest.raises(ringkv.LockLostError) as lost:
                async with kv.lock("leader", ttl=2):
                    with silence(cluster):
                        await asyncio.sleep(10)
                    pytest.fail("the block has outlasted its lock")
            assert lost.value.outcome is ringkv.Outcome.UNKNOWN

            # The task is not cancelled, so it can take the lock again.
            async with kv.lock("leader", ttl=60, timeout=120):
                await kv.put("key", 1)

    asyncio.run(main())


def test_async_block_ends_when_its_key_is_deleted_although_it_catches_errors(url):
    async def main():
        async with ringkv.aio.connect(url) as kv, kv.lock("leader", ttl=3):
            await kv.delete("leader")
            for _ in range(100):
                try:
                    await asyncio.sleep(0.1)
                except Exception:
                    continue
            pytest.fail("the block has outlasted its lock")

    with pytest.raises(ringkv.LockLostError):
        asyncio.run(main())


def test_async_block_ends_although_a_cancellation_is_swallowed(url):
    async def main():
        async with ringkv.aio.connect(url) as kv, kv.lock("leader", ttl=3):
            await kv.delete("leader")
            # Before Python 3.12, `asyncio.wait_for` can do the same.
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(10)
            await asyncio.sleep(10)
            pytest.fail("the block has outlasted its lock")

    with pytest.raises(ringkv.LockLostError):
        asyncio.run(main())


def test_loss_that_the_holder_notices_first_is_logged_before_the_exit(cluster, url):
    script = f"""
import os, signal, ringkv
kv = ringkv.connect({url!r})
with kv.lock("lock", 2, timeout=60) as lock:
    for process in {[node.pid for node in cluster.nodes.values()]}:
        os.kill(process, signal.SIGSTOP)
    while lock.remaining:
        pass
    lock.check()
"""
    try:
        ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    finally:
        resume(cluster)
    assert ended.stderr.count('lost the lock "lock"') == 1, ended.stderr


def test_log_outlasts_a_failing_handler_and_ends_with_the_last_client(url):
    script = f"""
import _thread, logging, time, ringkv
lines = []
class Failing(logging.Handler):
    def emit(self, record):
        lines.append(record)
        raise OSError
logging.getLogger("ringkv").addHandler(Failing())
with ringkv.connect({url!r}) as kv:
    for count in [1, 2]:
        try:
            with kv.lock(str(count), 60):
                kv.delete(str(count))
        except ringkv.LockLostError:
            while len(lines) < count:
                time.sleep(0.05)
while _thread._count():
    time.sleep(0.05)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=30)


def test_blocking_loop_ends_at_its_check(kv):
    with pytest.raises(ringkv.LockLostError), kv.lock("leader", ttl=3) as lock:
        lock.check()
        kv.delete("leader")
        wait_until(lambda: not lock.remaining)
        lock.check()
        pytest.fail("the check has passed without the lock")


def test_outage_is_logged_once_and_the_watch_goes_on(cluster, url, kv, caplog):
    def lines(level, word):
        return [line for _, of_line, line in caplog.record_tuples if of_line == level and word in line]

    caplog.set_level(logging.INFO, "ringkv")
    hasty = ringkv.connect(url, timeout=1)
    with ThreadPoolExecutor() as pool, hasty, hasty.watch("job/", timeout=60) as events:
        reader = pool.submit(next, events)
        with pytest.raises(ringkv.LockLostError), hasty.lock("chief", ttl=2, timeout=60), silence(cluster):
            wait_until(lambda: reader.done() or all(lines(logging.WARNING, it) for it in ["node", "chief", "watch"]))
            assert not reader.done() and events.is_behind
        kv.put("job/1", "queued", timeout=60)
        assert reader.result().key == b"job/1"
        while events.is_behind:
            assert events.next_batch() == []
        with hasty.lock("chief", ttl=60, timeout=60):
            wait_until(lambda: all(lines(logging.INFO, it) for it in ["is back", "chief", "watch"]))
    assert len(lines(logging.WARNING, "lost the lock")) == len(lines(logging.INFO, "chief")) == 1


def test_forked_child_has_its_own_log(url):
    script = f"""
import logging, os, threading, ringkv
has_line = threading.Event()
logging.getLogger("ringkv").addFilter(lambda record: "lost the lock" in record.getMessage() and has_line.set())
kv = ringkv.connect({url!r})
if (child := os.fork()) == 0:
    with kv.lock("lock", 3):
        kv.delete("lock")
        os._exit(not has_line.wait(30))
assert os.waitpid(child, 0)[1] == 0 and not has_line.is_set()
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


def test_greenlets_run_while_others_wait_also_after_a_fork(url):
    script = f"""
from gevent import monkey
monkey.patch_all()
import os, time, gevent, ringkv
kv = ringkv.connect({url!r})
def hold():
    with kv.lock("lock", 60, timeout=20):
        kv.put("count", int(kv.get("count") or 0) + 1)
        time.sleep(0.2)
def run():
    with kv.watch(key="count") as events:
        reader = gevent.spawn(lambda: [next(events).value for _ in range(4)])
        gevent.joinall([gevent.spawn(hold) for _ in range(4)], raise_error=True)
        return reader.get()
assert run() == [b"1", b"2", b"3", b"4"]
if (child := os.fork()) == 0:
    os._exit(run() != [b"5", b"6", b"7", b"8"])
assert os.waitpid(child, 0)[1] == 0
assert kv.transact(lambda tx: tx.get("count")) == next(kv.scan("count")).value == b"8"
with gevent.Timeout(0.1, False):
    next(kv.watch("quiet"))
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=40)
