"""Runs django-redis, redis-py's Lock and Flask-Limiter with concurrent callers. Prints "ok" if all counts are exact.

Each check repeats until the key "stop" exists. Usage: counts.py PORT PACKAGE_DIRECTORY
"""

import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

port = int(sys.argv[1])
sys.path.insert(0, sys.argv[2])

import flask
import flask_limiter
import redis
from django.conf import settings
from django.core.cache import cache

CALLERS = 8
# A client that gives up on a command and sends it again would count twice, with any server.
URL = f"redis://127.0.0.1:{port}/0?socket_timeout=120"
client = redis.Redis.from_url(URL)
settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}})


def concurrently(call, count):
    with ThreadPoolExecutor(CALLERS) as pool:
        return list(pool.map(call, range(count)))


def check_lock(new_lock, key):
    held = threading.Lock()

    def increment(_):
        with new_lock() as lock:
            assert held.acquire(blocking=False), "two holders"
            client.set(key, int(client.get(key) or 0) + 1)
            assert lock.extend(10) and lock.reacquire()
            held.release()

    concurrently(increment, 16)
    assert int(client.get(key)) == 16 and not new_lock().locked()


def django_cache(name):
    cache.set(name, 0)
    assert sorted(concurrently(lambda _: cache.incr(name), 200)) == list(range(1, 201))
    keys = [f"{name}:{number}" for number in range(10)]
    concurrently(lambda value: cache.set_many(dict.fromkeys(keys, value), 1000), 16)
    values = list(cache.get_many(keys).values())
    assert len(values) == 10 and set(values) <= set(range(16)) and 0 < cache.ttl(keys[0]) <= 1000


def django_lock(name):
    check_lock(lambda: cache.lock(name, timeout=300, sleep=0.01), f"{name}:count")


def redis_lock(name):
    check_lock(lambda: client.lock(name, timeout=300, sleep=0.01), f"{name}:count")


def limiter(name):
    app = flask.Flask(__name__)
    limits = flask_limiter.Limiter(lambda: name, app=app, storage_uri=URL, strategy="fixed-window")
    app.route("/")(limits.limit("25 per hour")(lambda: ""))
    codes = concurrently(lambda _: app.test_client().get("/").status_code, 60)
    assert (codes.count(200), codes.count(429)) == (25, 35), codes


def repeat(check):
    for number in itertools.count():
        check(f"{check.__name__}:{number}")
        client.incr(f"rounds:{check.__name__}")
        if client.exists("stop"):
            return


with ThreadPoolExecutor(4) as checks:
    list(checks.map(repeat, [django_cache, django_lock, redis_lock, limiter]))
print("ok")
