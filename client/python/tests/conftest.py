"""Real nodes for the tests. `RINGKV_PROGRAMS` names the folder of `kvnode` and `kvctl`, by default `target/debug`."""

import itertools
import json
import os
import random
import subprocess
import time
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

import ringkv

ROOT = Path(__file__).parents[3]
PROGRAMS = Path(os.environ.get("RINGKV_PROGRAMS", ROOT / "target/debug")).resolve()

# The tests must never reach the developer's own cluster.
for name in [name for name in os.environ if name.startswith("RINGKV_")]:
    del os.environ[name]


def wait_until(condition):
    """Returns the first true result of `condition`. The test's timeout ends the wait."""
    while not (result := condition()):
        time.sleep(0.05)
    return result


def unused_host():
    """Returns a random loopback address, on which the ports below the ephemeral range are free."""
    return "127." + ".".join(str(random.randrange(2, 255)) for _ in range(3))


class Cluster:
    def __init__(self, folder, size, flags=()):
        self.folder = folder
        self.flags = flags
        host = unused_host()
        self.addresses = {f"db{number}": f"{host}:{17500 + number}" for number in range(1, size + 1)}
        self.seeds = ",".join(self.addresses.values())
        self.url = f"ringkv://{self.seeds}"
        self.nodes = {}
        for name in self.addresses:
            self.start(name)

    def start(self, name):
        arguments = f"--name {name} --data-dir {name} --listen {self.addresses[name]} --seeds {self.seeds}"
        command = [PROGRAMS / "kvnode", *arguments.split(), *"--stores 1 --pin none --spin-us 0".split(), *self.flags]
        with open(self.folder / f"{name}.log", "ab") as log:
            self.nodes[name] = subprocess.Popen(command, cwd=self.folder, stderr=log)

    def kill(self, name):
        self.nodes[name].kill()
        self.nodes[name].wait()

    def close(self):
        for name in self.nodes:
            self.kill(name)

    def kvctl(self, arguments, check=True):
        command = [PROGRAMS / "kvctl", *arguments.split(), "--seeds", self.seeds]
        return subprocess.run(command, cwd=self.folder, check=check, stdout=subprocess.PIPE, text=True)

    def busiest_leader(self):
        """Waits until the cluster is healthy, and returns the node that leads the most shards."""
        wait_until(lambda: self.kvctl("status", check=False).returncode == 0)
        # A restarted node can serve before its first round of gossip, which the status does not cover.
        wait_until(lambda: self.kvctl("node list", check=False).returncode == 0)
        nodes = json.loads(self.kvctl("node list --json").stdout)["nodes"]
        [(name, leaders)] = Counter({node["name"]: node["leaders"] for node in nodes}).most_common(1)
        assert leaders > 0
        return name


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    with closing(Cluster(tmp_path_factory.mktemp("cluster"), 3)) as cluster:
        cluster.kvctl("cluster init --nodes 3 --shards 4")
        yield cluster


_numbers = itertools.count()


@pytest.fixture
def url(cluster):
    """The URL of a new, watched keyspace."""
    name = f"test{next(_numbers)}"
    cluster.kvctl(f"keyspace create {name} --watch 1h")
    return f"{cluster.url}/{name}"


@pytest.fixture
def kv(url):
    with ringkv.connect(url) as client:
        yield client
