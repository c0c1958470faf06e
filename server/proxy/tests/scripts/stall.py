"""Stops a node for 7 s while redis-py, with its default timeouts and retries, writes to it. Prints "ok" on success.

Usage: stall.py PORT PID,HASH_TAG,PACKAGES
"""

import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

pid, tag, packages = sys.argv[2].split(",", 2)
sys.path.insert(0, packages)
import redis

client = redis.Redis(port=int(sys.argv[1]))
writes = {
    "plain": client.incr,
    "pipeline": lambda key: client.pipeline(transaction=False).incr(key).get(key).execute(),
    "multi": lambda key: client.pipeline().incr(key).expire(key, 900).execute(),
    "large": lambda key: client.pipeline().incr(key).set(key + ":value", "x" * (4 << 20)).execute(),
    "script": lambda key: client.eval("return redis.call('incr', KEYS[1])", 1, key),
}
keys = [f"{{{tag}}}{name}" for name in writes]
client.mset({key: 0 for key in keys})
with ThreadPoolExecutor(len(keys)) as pool:
    os.kill(int(pid), signal.SIGSTOP)
    # The other threads go on serving until the one that takes the signal gets a core.
    while any("(stopped)" not in status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status")):
        time.sleep(0.001)
    calls = [pool.submit(write, key) for write, key in zip(writes.values(), keys)]
    time.sleep(7)
    os.kill(int(pid), signal.SIGCONT)
for key, call in zip(keys, calls):
    error = call.exception()
    counts = [1] if error is None else [0] if "NOTAPPLIED" in str(error) else [0, 1]
    assert int(client.get(key)) in counts, (key, client.get(key), error)
    assert isinstance(error, redis.ResponseError), (key, error)
print("ok")
