"""Prints the CPU time that a get of 100 bytes costs this process, beside that of redis-py with hiredis."""

import asyncio
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import conftest  # noqa: F401 - It selects the programs.
import redis

import ringkv
from ringkv.testing import Cluster, unused_host

ROUNDS = 7
CALLS = 5000
TASKS = 100
VALUE = bytes(100)


def get_in_turn(client):
    for _ in range(CALLS):
        assert client.get("key") == VALUE


async def get_concurrently(client):
    async def run_task():
        for _ in range(CALLS // TASKS):
            assert await client.get("key") == VALUE

    await asyncio.gather(*(run_task() for _ in range(TASKS)))


def microseconds_per_call(load):
    start = time.process_time()
    load()
    return (time.process_time() - start) / CALLS * 1e6


with ExitStack() as stack:
    assert redis.utils.HIREDIS_AVAILABLE
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    host = unused_host()
    command = ["redis-server", "--bind", host, "--port", "17500", "--save", ""]
    stack.callback(subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL).kill)
    cluster = stack.enter_context(closing(Cluster(folder, 1)))
    cluster.kvctl("cluster init --nodes 1")
    kv = ringkv.connect(cluster.url)
    kv.put("key", VALUE)
    async_kv = asyncio.run(ringkv.aio.connect(cluster.url))
    peer = redis.Redis(host, 17500)
    peer.set("key", VALUE)
    loads = {
        "ringkv": lambda: get_in_turn(kv),
        f"redis-py {redis.__version__}": lambda: get_in_turn(peer),
        f"ringkv.aio, {TASKS} tasks": lambda: asyncio.run(get_concurrently(async_kv)),
    }
    # The loads alternate, so that a change of the machine's speed affects all.
    rounds = [{name: microseconds_per_call(load) for name, load in loads.items()} for _ in range(ROUNDS)]
    for name in loads:
        print(f"{statistics.median(times[name] for times in rounds):6.1f} µs  {name}")
