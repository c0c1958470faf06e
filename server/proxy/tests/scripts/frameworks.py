"""Runs Django's cache and Flask-Session against kvproxy in cluster mode. Prints "ok" on success.

Usage: frameworks.py PORT PACKAGE_DIRECTORY
"""

import sys

port = int(sys.argv[1])
sys.path.insert(0, sys.argv[2])

import flask
import flask_session
import redis
from django.conf import settings
from django.core.cache import cache

database0, database1 = (redis.Redis(host="127.0.0.1", port=port, db=db) for db in (0, 1))


def check_django():
    backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{port}/1"}
    settings.configure(CACHES={"default": backend})
    cache.set("user", {"name": "Ada"}, 1000)
    assert cache.get("user") == {"name": "Ada"}
    assert 0 < database1.ttl(":1:user") <= 1000 and not database0.exists(":1:user")
    assert not cache.add("user", "other") and cache.add("hits", 1)
    assert cache.incr("hits", 5) == 6 and cache.decr("hits") == 5
    assert cache.touch("user", 9000) and database1.ttl(":1:user") > 1000
    assert cache.touch("user", None) and database1.ttl(":1:user") == -1
    assert not cache.touch("none")
    assert cache.get_many(["hits", "none"]) == {"hits": 5}
    assert cache.delete("hits") and not cache.delete("hits")
    cache.set_many({"a": 1, "b": 2})
    assert cache.get_many(["a", "b"]) == {"a": 1, "b": 2}
    database0.set("kept", 1)
    cache.clear()
    assert cache.get("user") is None and database1.dbsize() == 0 and database0.exists("kept")


def check_flask_session():
    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=database0)
    flask_session.Session(app)

    @app.route("/visit")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    @app.route("/logout")
    def logout():
        flask.session.clear()
        return ""

    browser = app.test_client()
    assert [browser.get("/visit").text for _ in range(3)] == ["1", "2", "3"]
    [key] = database0.keys("session:*")
    assert database0.ttl(key) > 0
    browser.get("/logout")
    assert database0.keys("session:*") == []


check_django()
check_flask_session()
print("ok")
