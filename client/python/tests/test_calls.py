"""The calls of the blocking client, and their errors."""

import itertools
import math
import pickle
import re
from contextlib import closing
from datetime import timedelta

import pytest
from conftest import ROOT, wait_until

import ringkv
from ringkv.testing import Cluster


def test_conditions_report_the_current_version(kv):
    version = kv.put("key", "old", if_absent=True)
    for condition in [{"if_absent": True}, {"if_version": version + 1}, {"if_value": ""}, {"if_value": None}]:
        with pytest.raises(ringkv.ConditionFailedError) as raised:
            kv.put("key", "new", **condition)
        error = pickle.loads(pickle.dumps(raised.value))
        assert (error.current_version, error.outcome) == (version, ringkv.Outcome.NOT_APPLIED)
    assert kv.get_row("key") == ringkv.Row(b"key", b"old", version, None)
    assert kv.delete("key", if_version=version, if_value="old") is None
    with pytest.raises(ringkv.ConditionFailedError):
        kv.delete("key", if_present=True)


def test_ttls_can_be_set_read_and_removed(kv):
    assert kv.increment("key", 5, ttl=timedelta(hours=1)) == 5
    assert timedelta(minutes=50) < kv.get_row("key").ttl <= timedelta(hours=1)
    assert kv.persist("key") and kv.get_row("key").ttl is None
    assert kv.expire("key", 0.01) and not kv.expire("absent", 1)
    wait_until(lambda: kv.get("key") is None)


def test_failed_batch_has_the_result_of_each_key(kv):
    with pytest.raises(ringkv.InvalidInputError) as raised:
        kv.put_many([(bytearray(b"a"), memoryview(b"xyz")[::2]), ("", "an empty key")])
    version, error = raised.value.results
    assert kv.get_row("a") == ringkv.Row(b"a", b"xz", version, None)
    assert error.outcome is ringkv.Outcome.NOT_APPLIED
    kv.delete_many(["a"])
    assert kv.get_many(["a"]) == [None]


def test_scans_page_and_combine_a_prefix_with_bounds(kv):
    kv.put_many({("n", number): number for number in range(2500)} | {("n\0", 1): 0, ("m", 1): 0})

    def numbers(**options):
        return [int(row.value) for row in kv.scan(("n",), **options)]

    assert numbers() == list(range(2500))
    assert numbers(start=("n", 2498)) == [2498, 2499]
    assert numbers(end=("n", 10), reverse=True, limit=2) == [9, 8]
    assert numbers(start=("z",)) == numbers(end=("a",)) == numbers(limit=0) == []
    assert sorted(numbers(part=(1, 2)) + numbers(part=(2, 2))) == numbers()
    assert next(kv.scan(keys_only=True)).value == b""


def test_transaction_hides_the_exception_of_a_run_with_inconsistent_reads(kv):
    runs = []

    def work(tx):
        runs.append(tx)
        found = tx.get("key")
        tx.put("result", len(runs))
        if len(runs) == 1:
            kv.transact(lambda other: (other.put("key", "new"), other.put("copy", "new")))
        if tx.get("copy") != found:
            raise LookupError
        return found, [row.key for row in tx.scan()]

    assert kv.transact(work) == (b"new", [b"copy", b"key", b"result"])
    assert kv.get("result") == b"2"
    with pytest.raises(RuntimeError, match="has ended"):
        runs[1].put("late", 1)


@pytest.mark.parametrize("kind", [LookupError, StopIteration, KeyboardInterrupt])
def test_failing_transaction_writes_nothing(kv, kind):
    def work(tx):
        tx.put("key", 1)
        raise kind

    with pytest.raises(kind):
        kv.transact(work)
    assert kv.get("key") is None


def test_transaction_spans_keyspaces(kv):
    kv.create_keyspace("other")
    with kv.keyspace("other") as other:
        kv.transact(lambda tx: (tx.put("key", 1), tx.keyspace(other).put("key", 2)))
    assert (kv.get("key"), other.get("key")) == (b"1", b"2")
    kv.drop_keyspace("other")
    with pytest.raises(ringkv.NoKeyspaceError):
        other.get("key")


def test_lock_is_renewed_excludes_others_and_reports_its_loss(kv, url):
    with pytest.raises(LookupError), kv.lock("lock", ttl=6) as first, ringkv.connect(url) as other:
        wait_until(lambda: other.get_row("lock").version > first.token)
        for block in [other.try_lock("lock", ttl=60), other.lock("lock", ttl=60, timeout=0)]:
            with pytest.raises(ringkv.ContendedError), block:
                pytest.fail("the block runs without the lock")
        with other.lock("free", ttl=60, timeout=0):
            pass
        raise LookupError
    assert not first.remaining
    with pytest.raises(ringkv.LockLostError), kv.try_lock("lock", ttl=60) as second:
        assert second.token > first.token and second.remaining
        kv.delete("lock")
        with pytest.raises(ringkv.ConditionFailedError):
            kv.transact(lambda tx: (tx.if_held(second), tx.put("key", 1)))


def test_watch_of_one_key_reports_its_put_and_its_expiry(kv):
    with kv.watch(key="job") as events:
        kv.put("jobs", 1)
        version = kv.put("job", 2, ttl=0.1)
        put, expiry = itertools.islice(events, 2)
    assert (put.value, put.version, expiry.value, expiry.is_expiry) == (b"2", version, None, True)
    assert list(events) == [] and events.cursor


def test_each_eventual_type_reads_its_writes(kv):
    for kind in ["lww", "set", "counter", "siblings"]:
        kv.create_keyspace(kind, eventual=kind)
    pages = kv.lww("lww", r=3)
    pages.put_many({"a": 1, "b": 2}, ttl=3600)
    pages.delete("a")
    assert pages.get_many(["a", "b"]) == [None, b"2"]
    assert [row.key for row in pages.scan()] == [b"b"]
    tags = kv.set("set", r=3)
    for tag in "ab":
        tags.add("key", tag)
    assert tags.discard("key", "a") and tags.members("key") == {b"b"}
    tags.delete("key")
    assert tags.members("key") == set()
    likes = kv.counter("counter", r=3)
    likes.add("key", -4)
    assert likes.get("key") == -4
    carts = kv.siblings("siblings", r=3)
    for item in ["eggs", "milk"]:
        carts.put("key", item)
    found = carts.get("key")
    carts.put("key", b",".join(found.values), found.context)
    assert carts.get("key").values == [b"eggs,milk"]
    with pytest.raises(ringkv.InvalidInputError):
        kv.lww("set")


def test_credential_turns_on_tls_and_limits_the_client(tmp_path):
    with closing(Cluster(tmp_path, 1, ["--tls"])) as cluster:
        cluster.kvctl("cluster init --shards 1 --data-dir db1 --credential-out admin")
        reader = cluster.kvctl("token create reader --grant read --credential-file admin").stdout
        ringkv.connect(cluster.url, credential_file=tmp_path / "admin").put("key", 1)
        kv = ringkv.connect(cluster.url, credential=reader)
        assert kv.get("key") == b"1"
        with pytest.raises(ringkv.AccessDeniedError):
            kv.put("key", 2)
        with pytest.raises(ringkv.InvalidInputError, match="credential_file="):
            ringkv.connect(cluster.url, connect_timeout=5)


def test_ttl_can_be_read_and_kept_by_each_kind_of_update(kv):
    kv.put("key", "a", ttl=600)
    version = kv.get_row("key").version

    def extend(tx):
        row = tx.get_row("key")
        assert (row.version, tx.get_row("absent")) == (version, None)
        assert row.ttl > timedelta(0)
        tx.put("key", row.value + b"b", keep_ttl=True)

    kv.transact(extend)
    assert kv.append("key", "c") == 3
    assert kv.update("key", lambda old: old + b"d") == b"abcd"
    assert kv.get_row("key").ttl > timedelta(0)
    assert kv.update("key", lambda old: None) is None
    assert kv.get("key") is None
    with pytest.raises(TypeError):
        kv.transact(lambda tx: tx.put("key", 1, ttl=1, keep_ttl=True))

    kv.create_keyspace("sessions", eventual="lww", exist_ok=True)
    sessions = kv.lww("sessions")
    sessions.put_many({"a": 1, "b": 2, "c": 3}, ttl=600)
    assert sessions.ttl("a") > timedelta(0)
    assert [(row.key, row.value) for row in sessions.scan(start="b", end="c", keys_only=True)] == [(b"b", b"")]
    sessions.delete_many(["a", "b", "c"])
    assert sessions.ttl("a") is None


def test_stats_count_calls_and_errors(kv):
    kv.get("key")
    with pytest.raises(ringkv.Error) as failed:
        kv.put_many({"key": 1, "": 2})
    assert failed.value.completed_keys == 1
    stats = kv.stats()
    assert (stats["calls_get"], stats["errors_unknown"], stats["pending_calls"]) == (1, 0, 0)
    assert stats["errors_not_applied"] == 1 and stats["read_latency_us"] > 0 and stats["retries"] >= 0


def test_bad_arguments_raise_and_write_nothing(kv):
    nested = ()
    for _ in range(10_000):
        nested = (nested,)
    calls = {
        TypeError: [
            lambda: kv.get(1),
            lambda: kv.get(("a", object())),
            lambda: kv.put("key", None),
            lambda: kv.put("key", True),
            lambda: kv.put("key", 1, ttl="1h"),
            lambda: kv.put_many([("key", 1), ("other", 1.5)]),
            lambda: kv.get_many("key"),
            lambda: kv.delete_many(("user", "ada")),
            lambda: kv.delete("key", if_value=None),
            lambda: bool(kv.try_lock("lock", 5)),
            lambda: kv.transact(None),
            lambda: kv.transact(lambda tx: map(tx.delete, "ab")),
            lambda: kv.transact(lambda tx: (tx.put(key, 1) for key in "ab")),
            lambda: kv.transact(lambda tx: tx.if_held("lock")),
            lambda: pickle.dumps(kv),
        ],
        ValueError: [
            lambda: kv.get(""),
            lambda: kv.get("\ud800"),
            lambda: kv.get(nested),
            lambda: kv.put("key", bytes(17 << 20)),
            lambda: kv.put("key", 1, ttl=0),
            lambda: kv.put("key", 1, ttl=math.inf),
            lambda: kv.put("key", 1, timeout=math.nan),
            lambda: kv.put("key", 1, ttl=timedelta(days=-1)),
            lambda: kv.delete_range(),
            lambda: kv.delete_range(()),
            lambda: kv.scan(start="b", end="a"),
            lambda: kv.watch(cursor="nonsense"),
            lambda: ringkv.unpack(b"\x05" * 60_000),
            lambda: ringkv.connect("redis://localhost"),
        ],
        OverflowError: [lambda: kv.increment("key", 2**63), lambda: kv.scan(limit=-1)],
    }
    for kind, group in calls.items():
        for call in group:
            with pytest.raises(kind):
                call()
    with pytest.raises(ringkv.InvalidInputError):
        kv.watch(cursor="nonsense")
    assert list(kv.scan(timeout=math.inf)) == []


def test_closed_client_raises(kv):
    rows = kv.scan()
    events = kv.watch()
    kv.close()
    calls = [
        lambda: kv.get("key"),
        lambda: kv.put_many({"key": 1}),
        lambda: kv.transact(lambda tx: tx.put("key", 1)),
        lambda: kv.lock("lock", 1).__enter__(),
        lambda: next(rows),
        lambda: next(events),
    ]
    for call in calls:
        with pytest.raises(ringkv.ClosedError):
            call()


def test_each_kind_of_error_and_each_advice_of_rust_exists():
    def variants(name):
        source = (ROOT / "client/src/error.rs").read_text()
        body = source.split(f"pub enum {name} {{")[1].split("\n}")[0]
        return set(re.findall(r"^    (\w+),$", body, re.MULTILINE))

    # Python has no snapshots, and a transaction raises the application's own exception.
    kinds = variants("ErrorKind") - {"SnapshotLost", "Application"}
    assert {getattr(ringkv, f"{kind}Error") for kind in kinds} == {
        ringkv.OverloadedError,
        *ringkv.Error.__subclasses__(),
    }
    assert variants("Advice") == {advice.value for advice in ringkv.Advice}
