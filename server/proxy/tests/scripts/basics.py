"""Smoke test of kvproxy in cluster mode with redis-py. Prints "ok" on success.

Usage: basics.py PORT python|hiredis
"""

import sys
import redis
from redis import connection

port, parser = int(sys.argv[1]), sys.argv[2]
try:  # redis-py 5 and later
    from redis._parsers import _HiredisParser as Hiredis, _RESP2Parser as Python
except ImportError:
    Hiredis, Python = connection.HiredisParser, connection.PythonParser
pool = redis.ConnectionPool(host="127.0.0.1", port=port, parser_class={"python": Python, "hiredis": Hiredis}[parser], client_name="basics")
client = redis.Redis(connection_pool=pool)

assert client.ping()
assert client.set("py:a", b"\x00\xff\r\n")
assert client.get("py:a") == b"\x00\xff\r\n"
assert client.mset({"py:b": "1", "py:c": "2"})
assert client.mget("py:b", "py:none", "py:c") == [b"1", None, b"2"]
assert client.strlen("py:a") == 4
assert client.exists("py:a", "py:none") == 1
assert client.client_getname() in ("basics", b"basics")
assert client.info()["mode"] == "cluster"
assert client.info("server")["redis_version"] == "7.0.0"
assert client.info("replication") == {"role": "master", "connected_slaves": 0}
assert client.info()["loading"] == 0
assert client.config_get("databases") == {"databases": "16"}
pipeline = client.pipeline(transaction=False)
for n in range(500):
    pipeline.set(f"py:{n}", n)
for n in range(500):
    pipeline.get(f"py:{n}")
replies = pipeline.execute()
assert replies[:500] == [True] * 500
assert replies[500:] == [str(n).encode() for n in range(500)]
assert client.delete("py:a", "py:b", "py:none") == 2
assert client.unlink("py:c") == 1
assert client.pipeline().set("py:n", 1, ex=1000).incr("py:n").execute() == [True, 2]
assert client.pipeline().set("py:t", "1").set("py:u", "2").execute() == [True, True]
assert client.mget("py:t", "py:u") == [b"1", b"2"]
assert client.delete("py:t", "py:u") == 2
print("ok")
