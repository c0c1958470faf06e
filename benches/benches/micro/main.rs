//! Micro-benchmarks of ringkv's hot paths through public APIs, and their shared data.
//!
//! Run them with `cargo bench -p ringkv-benches --features micro -- [FILTER]`.

mod raft;
mod requests;
mod session;
mod shard;
mod tree;
mod wire;

use bytes::Bytes;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::ids::{ClientId, KeyspaceId};

/// The keyspace that all benchmarks use.
const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Returns the 16-byte key for `number`.
fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&kvbench::KeyFormatter::new("key-").key(number))
}

/// Returns a 100-byte value.
fn value() -> Bytes {
    Bytes::from_static(&[7; 100])
}

/// Returns `count` puts from one client, in the form of a Raft log entry's body.
fn operations(count: u64) -> Operations {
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
fn scattered(count: u64) -> impl Iterator<Item = u64> {
    (0..).map(move |n| ringkv_wire::splitmix::mix(n) % count)
}

criterion::criterion_main!(
    raft::benches,
    requests::benches,
    session::benches,
    shard::benches,
    tree::benches,
    wire::benches
);
