"""Python and Rust read each other's keys."""

import subprocess
from uuid import UUID

from conftest import ROOT

import ringkv

KEYS = [
    ("bytes", b"\x00\xff"),
    ("integers", 0, -1, -256, -(2**63), 2**64 - 1),
    ("nested", (1, None, "a")),
    ("others", 1.5, True, False, None),
    ("text", "", "n\0ul", "größe"),
    ("user", 42),
    ("uuid", UUID("01234567-89ab-cdef-0011-223344556677")),
]


def test_tuple_keys_and_numbers_equal_those_of_rust(kv, url):
    kv.put_many((key, "from Python") for key in KEYS)
    kv.put(("sum",), 8)
    subprocess.run([ROOT / "target/debug/examples/python-peer"], env={"RINGKV_URL": url}, check=True)
    kv.delete(("sum",), if_value=50)
    assert kv.get_many(KEYS) == [b"from Rust"] * len(KEYS)
    # The text tells `True` from 1.
    assert repr([ringkv.unpack(row.key) for row in kv.scan()]) == repr(KEYS)
