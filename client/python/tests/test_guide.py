"""The examples of the guide's page run, and `mypy --strict` accepts them."""

import json
import re
import socket
import subprocess
import sys
from http.client import HTTPConnection

import pytest
from conftest import ROOT


@pytest.fixture
def examples(tmp_path, cluster):
    """A folder with the page's application in `shop.py`, and its other blocks in `page.py`."""
    page = (ROOT / "docs/use/python.md").read_text().replace("ringkv://127.0.0.1", cluster.url)
    *blocks, application = re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    assert len(blocks) >= 8
    (tmp_path / "page.py").write_text("\n".join(blocks))
    (tmp_path / "shop.py").write_text(application)
    return tmp_path


def python(folder, arguments, **options):
    return subprocess.Popen([sys.executable, *arguments.split()], cwd=folder, **options)


def test_blocks_run_twice(examples):
    for _ in range(2):
        assert python(examples, "-W error page.py").wait() == 0


def test_types_are_complete_and_reject_mistakes(examples):
    # Under `--strict`, an unused `ignore` is an error.
    (examples / "mistakes.py").write_text(
        "import ringkv\n"
        "async def use(kv: ringkv.Client, other: ringkv.aio.Client) -> None:\n"
        "    kv.put('key', 1.5)  # type: ignore[arg-type]\n"
        "    other.put('key', 1)  # type: ignore[unused-coroutine]\n"
    )
    assert python(examples, "-m mypy --strict -m page -m shop -m mistakes -p ringkv").wait() == 0
    assert python(examples, "-m mypy.stubtest ringkv.aio ringkv._native").wait() == 0


@pytest.fixture
def shop(examples):
    """Runs the page's application, and returns a function that sends it a request."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = python(examples, f"-m uvicorn shop:app --fd {listener.fileno()}", pass_fds=[listener.fileno()])
        address = listener.getsockname()

    def call(method, path):
        connection = HTTPConnection(*address)
        connection.request(method, path)
        reply = connection.getresponse()
        return reply.status, json.load(reply)

    yield call
    server.terminate()
    server.wait()


def test_application_sells_only_its_stock(shop):
    assert shop("POST", "/stock/tea?count=1") == (200, 1)
    assert shop("POST", "/buy/tea?user=ada") == (200, 0)
    assert shop("POST", "/buy/tea?user=bob") == (409, {"detail": "sold out"})
    assert shop("GET", "/stock") == (200, {"tea": 0})


def test_fixture_gives_each_test_an_empty_keyspace_whatever_the_environment(tmp_path, monkeypatch):
    [example] = re.findall(r"^```py\n(.*?)^```", (ROOT / "docs/use/python.md").read_text(), re.DOTALL | re.MULTILINE)
    (tmp_path / "test_first.py").write_text(example)
    (tmp_path / "test_second.py").write_text(example)
    (tmp_path / "test_url.py").write_text(
        "import ringkv\n"
        "def test_default(ringkv_client):\n"
        "    ringkv.connect().put('key', 1)\n"
        "    assert ringkv_client.get('key') == b'1'\n"
    )
    monkeypatch.setenv("RINGKV_URL", "ringkv://127.0.0.1:1")
    monkeypatch.setenv("RINGKV_CREDENTIAL_FILE", "absent")
    output, _ = python(tmp_path, "-m pytest", stdout=subprocess.PIPE, text=True).communicate()
    assert "3 passed in" in output, output
