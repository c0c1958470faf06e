//! The Rust side of `test_rust.py`: reads the keys that Python has written, and writes the same ones for Python.

use ringkv::blocking::Client;
use ringkv::key::Uuid;
use ringkv::{IntoBytes, Result};

fn exchange(kv: &Client, key: impl IntoBytes) -> Result<()> {
    kv.put(key, "from Rust").if_value("from Python").wait().map(drop)
}

fn main() -> Result<()> {
    let kv = ringkv::Builder::from_env()?.connect_blocking()?;
    exchange(&kv, ("user", 42))?;
    exchange(&kv, ("integers", 0, -1, -256, i64::MIN, u64::MAX))?;
    exchange(&kv, ("text", "", "n\0ul", "größe"))?;
    exchange(&kv, ("bytes", &b"\x00\xff"[..]))?;
    exchange(&kv, ("others", 1.5, true, false, None::<i32>))?;
    exchange(&kv, ("nested", (1, None::<i32>, "a")))?;
    exchange(&kv, ("uuid", Uuid::from_u128(0x0123_4567_89ab_cdef_0011_2233_4455_6677)))?;
    let rows = kv.scan(("user",)).collect().wait()?;
    let (_, number): (String, i64) = ringkv::key::decode(&rows[0].key)?;
    kv.increment(("sum",), number).wait().map(drop)
}
