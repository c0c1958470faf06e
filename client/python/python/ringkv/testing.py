"""pytest fixtures that run real nodes. pytest loads them by itself; the package `ringkv-server` has the programs.

def test_visits_are_counted(ringkv_client):
    assert ringkv_client.increment("visits") == 1
"""

import itertools
import os
import random
import shutil
import subprocess
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from . import Client, connect

_keyspace_numbers = itertools.count()


def find_program(name: str) -> Path:
    """Looks for `name` in the folder `RINGKV_PROGRAMS` if that is set, else in this environment and on the `PATH`."""
    folders = os.environ.get("RINGKV_PROGRAMS") or os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
    if path := shutil.which(name, path=folders):
        return Path(path).resolve()
    raise FileNotFoundError(f"cannot find {name} in {folders}; install the package ringkv-server")


def unused_host() -> str:
    """Returns a random loopback address, on which the ports below the ephemeral range are free."""
    return "127." + ".".join(str(random.SystemRandom().randrange(2, 255)) for _ in range(3))


def _settings() -> list[str]:
    """Returns the variables that could lead a test to the developer's own cluster."""
    return [name for name in os.environ if name.startswith("RINGKV_") and name != "RINGKV_PROGRAMS"]


class Cluster:
    """Starts `size` nodes on loopback, named from `db1` on, with their data and logs in `folder`.

    Each `kvnode` also gets `flags`. The nodes wait for `kvctl("cluster init")`, and run until `close`.
    """

    def __init__(self, folder: Path, size: int, flags: Sequence[str] = ()) -> None:
        self._folder = folder
        self._kvnode = [str(find_program("kvnode")), "--stores", "1", "--pin", "none", *flags]
        self._kvctl = find_program("kvctl")
        settings = _settings()
        self._environment = {name: value for name, value in os.environ.items() if name not in settings}
        host = unused_host()
        self.addresses = {f"db{number}": f"{host}:{17500 + number}" for number in range(1, size + 1)}
        self.seeds = ",".join(self.addresses.values())
        self.url = f"ringkv://{self.seeds}"
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        for name in self.addresses:
            self.start(name)

    def start(self, name: str) -> None:
        """Starts the node `name` on its old data, and does not wait for it."""
        arguments = ["--name", name, "--data-dir", name, "--listen", self.addresses[name], "--seeds", self.seeds]
        command = self._kvnode + arguments
        with open(self._folder / f"{name}.log", "ab") as log:
            self.nodes[name] = subprocess.Popen(command, cwd=self._folder, env=self._environment, stderr=log)

    def kill(self, name: str) -> None:
        """Ends the node `name` as a crash would."""
        self.nodes[name].kill()
        self.nodes[name].wait()

    def close(self) -> None:
        """Kills all nodes."""
        for name in self.nodes:
            self.kill(name)

    def kvctl(self, arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs `kvctl` with `arguments`, which are split at spaces, and captures its output.

        Raises:
            RuntimeError: `check` is set, and the command has failed. The message has the logs of stopped nodes.
        """
        command = [str(self._kvctl), *arguments.split(), "--seeds", self.seeds]
        result = subprocess.run(command, cwd=self._folder, env=self._environment, capture_output=True, text=True)
        if check and result.returncode != 0:
            stopped = [name for name, node in self.nodes.items() if node.poll() is not None]
            logs = [f"{name} has stopped:\n{(self._folder / f'{name}.log').read_text()[-2000:]}" for name in stopped]
            raise RuntimeError("\n".join([f"`kvctl {arguments}` has failed: {result.stderr}", *logs]))
        return result


@pytest.fixture(scope="session")
def ringkv_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node, which all tests of the session share."""
    with closing(Cluster(tmp_path_factory.mktemp("ringkv"), 1)) as cluster:
        cluster.kvctl("cluster init --nodes 1 --replicas 1")
        yield cluster


@pytest.fixture
def ringkv_url(ringkv_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of a new, watched keyspace, which is dropped after the test. `RINGKV_URL` is set to it meanwhile."""
    keyspace = f"test{next(_keyspace_numbers)}"
    ringkv_cluster.kvctl(f"keyspace create {keyspace} --watch 1h")
    url = f"{ringkv_cluster.url}/{keyspace}"
    for name in _settings():
        monkeypatch.delenv(name)
    monkeypatch.setenv("RINGKV_URL", url)
    yield url
    ringkv_cluster.kvctl(f"keyspace drop {keyspace} --yes")


@pytest.fixture
def ringkv_client(ringkv_url: str) -> Iterator[Client]:
    """A blocking client on the keyspace of `ringkv_url`."""
    with connect(ringkv_url) as client:
        yield client
