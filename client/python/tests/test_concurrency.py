"""Signals, threads, event loops, forks and failovers."""

import asyncio
import gc
import math
import multiprocessing
import os
import random
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from conftest import busiest_leader, wait_until

import ringkv
from ringkv.testing import unused_host

fork = multiprocessing.get_context("fork")
# A background job of a shell inherits an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)


def test_ctrl_c_interrupts_each_endless_wait(kv):
    nowhere = f"ringkv://{unused_host()}:17500"
    waits = [
        lambda: ringkv.connect(nowhere, connect_timeout=math.inf),
        lambda: ringkv.connect(nowhere, lazy=True).put("key", 1, timeout=math.inf),
        lambda: next(kv.watch("quiet")),
        lambda: kv.lock("lock", 60, timeout=math.inf).__enter__(),
    ]
    with kv.lock("lock", 60):
        for wait in waits:
            with pytest.raises(KeyboardInterrupt):
                # The timer can run only if the call releases the interpreter.
                threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGINT]).start()
                wait()
    assert kv.increment("key") == 1


def test_interrupt_does_not_skip_the_event_that_follows_it(kv):
    def interrupt_and_write():
        os.kill(os.getpid(), signal.SIGINT)
        kv.put("key", 1)

    with kv.watch() as events, pytest.raises(KeyboardInterrupt):
        threading.Timer(0.21, interrupt_and_write).start()
        next(events)
    wait_until(lambda: kv.get("key"))
    kv.put("key", 2)
    assert next(kv.watch(cursor=events.cursor)).value == b"1"


def test_closed_client_keeps_no_thread_and_stays_closed_in_a_child(kv):
    before = set(os.listdir("/proc/self/task"))
    kv.watch()
    started = set(os.listdir("/proc/self/task")) - before
    assert started
    kv.close()
    child = fork.Process(target=pytest.raises, args=[ringkv.ClosedError, kv.get, "key"])
    child.start()
    child.join()
    assert child.exitcode == 0
    wait_until(lambda: started.isdisjoint(os.listdir("/proc/self/task")))


def test_threads_share_a_client_and_can_close_a_waiting_watch(kv):
    events = kv.watch()
    seen = []
    with ThreadPoolExecutor(9) as threads:
        reader = threads.submit(seen.extend, events)
        assert sorted(threads.map(kv.increment, ["key"] * 100)) == list(range(1, 101))
        wait_until(lambda: len(seen) == 100)
        events.close()
        reader.result()


def test_interpreter_exits_cleanly_during_calls(url):
    script = f"""
import asyncio, contextlib, threading, uuid, ringkv
kv = ringkv.connect({url!r})
async def read():
    kv = await ringkv.aio.connect({url!r})
    while True:
        await kv.get("key")
def repeat(work):
    while True:
        with contextlib.suppress(ringkv.Error):
            work()
key = ringkv.pack((uuid.uuid4(),) * 100)
for work in [
    lambda: kv.get_many(str(uuid.uuid4()) for _ in range(100)),
    lambda: kv.get_many([""] * 1000),
    lambda: ringkv.unpack(key),
    lambda: list(kv.watch()),
    lambda: asyncio.run(read()),
]:
    threading.Thread(target=repeat, args=[work], daemon=True).start()
for _ in range(10):
    kv.increment("count")
"""
    for _ in range(3):
        ended = subprocess.run([sys.executable, "-c", script], capture_output=True)
        assert (ended.returncode, ended.stderr) == (0, b"")


def test_cancelled_tasks_lose_no_event_and_keep_no_lock(url):
    async def hold(kv, is_held):
        async with kv.lock("lock", 3600):
            is_held.set()
            await asyncio.Event().wait()

    async def main():
        async with ringkv.aio.connect(url) as kv, kv.watch("key") as events:
            for timeout in [0, 0.05]:
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(events.next_batch(), timeout)
            await kv.put("key", 1)
            assert (await anext(events)).value == b"1"

            is_held = asyncio.Event()
            tasks = [asyncio.create_task(hold(kv, is_held)) for _ in range(3)]
            await is_held.wait()
            for task in tasks:
                task.cancel()
            async with kv.lock("lock", 60, timeout=120) as lock:
                await kv.transact(lambda tx: (tx.if_held(lock), tx.put("key", 2)))
            assert [row.value async for row in kv.scan("key")] == [b"2"]
        with pytest.raises(ringkv.ClosedError):
            await kv.get("key")

    asyncio.run(main())


def test_async_client_outlives_loops_and_forks_without_leaking_descriptors(url):
    kv = asyncio.run(ringkv.aio.connect(url))

    def descriptors_after(loops):
        for _ in range(loops):
            asyncio.run(kv.increment("key"))
        gc.collect()
        return len(os.listdir("/dev/fd"))

    assert descriptors_after(1) + 20 > descriptors_after(50)
    child = fork.Process(target=descriptors_after, args=[1])
    child.start()
    child.join()
    assert asyncio.run(kv.get("key")) == b"52"


ACCOUNTS = 1000
WORKERS = 4
TASKS = 100


def choose_accounts():
    return [("account", number) for number in random.sample(range(ACCOUNTS), 2)]


def write_transfer(tx, caller, accounts, balances):
    tx.put(accounts[0], int(balances[0]) - 7)
    tx.put(accounts[1], int(balances[1]) + 7)
    tx.increment(("transfers", caller))


def transfer(caller, accounts, tx):
    write_transfer(tx, caller, accounts, tx.get_many(accounts))


async def transfer_async(caller, accounts, tx):
    write_transfer(tx, caller, accounts, await tx.get_many(accounts))


def test_forked_workers_and_tasks_keep_the_total_while_leaders_are_killed(cluster, kv, url):
    kv.put_many({("account", number): 100 for number in range(ACCOUNTS)})
    acknowledged = fork.RawArray("q", WORKERS + TASKS)
    stop = fork.Event()

    def run_worker(caller):
        while not stop.is_set():
            kv.transact(partial(transfer, caller, choose_accounts()), timeout=120)
            acknowledged[caller] += 1

    async def run_task(kv, caller):
        while not stop.is_set():
            await kv.transact(partial(transfer_async, caller, choose_accounts()), timeout=120)
            acknowledged[caller] += 1

    async def run_tasks():
        async with ringkv.aio.connect(url) as kv:
            await asyncio.gather(*(run_task(kv, WORKERS + number) for number in range(TASKS)))

    def wait_for_each_caller():
        before = list(acknowledged)

        def all_have_advanced():
            assert all(process.is_alive() for process in processes)
            return all(new > old + 1 for new, old in zip(acknowledged, before, strict=True))

        wait_until(all_have_advanced)

    processes = [fork.Process(target=run_worker, args=[caller], daemon=True) for caller in range(WORKERS)]
    processes.append(fork.Process(target=lambda: asyncio.run(run_tasks()), daemon=True))
    # The workers inherit a client whose I/O thread runs.
    with kv.lock("lock", 60):
        for process in processes:
            process.start()
    try:
        for _ in range(3):
            wait_for_each_caller()
            leader = busiest_leader(cluster)
            cluster.kill(leader)
            wait_for_each_caller()
            cluster.start(leader)
    finally:
        stop.set()
    for process in processes:
        process.join()
        assert process.exitcode == 0
    assert sum(int(row.value) for row in kv.scan(("account",))) == 100 * ACCOUNTS
    assert [int(row.value) for row in kv.scan(("transfers",))] == list(acknowledged)
    busiest_leader(cluster)
