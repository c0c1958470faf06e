//! Shared test data for the micro-benchmarks, which exercise ringkv's hot paths through public APIs.

use bytes::Bytes;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::ids::{ClientId, KeyspaceId};

/// The keyspace that all benchmarks use.
pub const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Returns the 16-byte key for `number`.
pub fn key(number: u64) -> Bytes {
    Bytes::from(format!("key-{number:012}"))
}

/// Returns a 100-byte value.
pub fn value() -> Bytes {
    Bytes::from_static(&[7; 100])
}

/// Returns `count` puts from one client, in the form of a Raft log entry's body.
pub fn operations(count: u64) -> Operations {
    let op = |n: u64| Operation {
        seq: n + 1,
        expiry_ms: 1,
        keyspace: KEYSPACE,
        kind: OpKind::Put,
        key: key(n),
        value: value(),
    };
    Operations { client: ClientId([1; 16]), first_open_seq: 1, ops: (0..count).map(op).collect() }
}

/// Yields an endless pseudorandom sequence of numbers below `count`. The sequence is fixed, so runs are comparable.
pub fn scattered(count: u64) -> impl Iterator<Item = u64> {
    (0u64..).map(move |n| {
        let mut x = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (x ^ (x >> 31)) % count
    })
}
