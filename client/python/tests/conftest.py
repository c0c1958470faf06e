"""Real nodes for the tests. `RINGKV_PROGRAMS` names the folder of `kvnode` and `kvctl`, by default `target/debug`."""

import json
import os
import signal
import time
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from ringkv.testing import Cluster

ROOT = Path(__file__).parents[3]
PROGRAMS = os.environ.get("RINGKV_PROGRAMS", ROOT / "target/debug")

# The tests must never reach the developer's own cluster.
for name in [name for name in os.environ if name.startswith("RINGKV_")]:
    del os.environ[name]
os.environ["RINGKV_PROGRAMS"] = str(Path(PROGRAMS).resolve())


def wait_until(condition):
    """Returns the first true result of `condition`. The test's timeout ends the wait."""
    while not (result := condition()):
        time.sleep(0.05)
    return result


def busiest_leader(cluster):
    """Waits until the cluster is healthy, and returns the node that leads the most shards."""
    wait_until(lambda: cluster.kvctl("status", check=False).returncode == 0)
    # A restarted node can serve before its first round of gossip, which the status does not cover.
    wait_until(lambda: cluster.kvctl("node list", check=False).returncode == 0)
    nodes = json.loads(cluster.kvctl("node list --json").stdout)["nodes"]
    [(name, leaders)] = Counter({node["name"]: node["leaders"] for node in nodes}).most_common(1)
    assert leaders > 0
    return name


@contextmanager
def silence(cluster):
    for node in cluster.nodes.values():
        node.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, node.pid, os.WSTOPPED | os.WNOWAIT)
    try:
        yield
    finally:
        resume(cluster)


def resume(cluster):
    for node in cluster.nodes.values():
        node.send_signal(signal.SIGCONT)
    busiest_leader(cluster)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    with closing(Cluster(tmp_path_factory.mktemp("cluster"), 3)) as cluster:
        cluster.kvctl("cluster init --nodes 3 --shards 4")
        yield cluster


@pytest.fixture(scope="session")
def ringkv_cluster(cluster):
    """Replaces the package's single node, because some tests kill nodes."""
    return cluster


@pytest.fixture
def url(ringkv_url):
    return ringkv_url


@pytest.fixture
def kv(ringkv_client):
    return ringkv_client
