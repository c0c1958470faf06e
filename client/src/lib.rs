//! The client of ringkv, a distributed key-value store.
//!
//! ```no_run
//! # async fn example() -> Result<(), ringkv::Error> {
//! let client = ringkv::Client::builder().seeds(["127.0.0.1:7400"]).connect().await?;
//! client.put("key", "10").await?;
//! let found = client.get("key").await?;
//! assert_eq!(found.as_deref(), Some(&b"10"[..]));
//! # Ok(()) }
//! ```
//!
//! The client holds the cluster map, hashes each key itself and asks the store that leads the key's shard: no proxy, no
//! second hop. It is cheap to clone; clones share connections. Calls made at the same time travel together, reads in one request per
//! store, writes in one per shard, without a timer: **for throughput make calls concurrently, or use [`Client::get_many`] and [`Client::put_many`]**.
//! Once eight keys are under way to a store, further ones wait for the newest request to be answered: where that takes long, for 0.25 ms (writes: 2 ms)
//! and the grain of the runtime's timer.
//!
//! # Errors are one of three
//! [`Error::outcome`] says what became of a write: applied, not applied, or unknown; [`Error::advice`] says what to do. The
//! client retries by itself (redirects, lost connections, busy stores, elections) until a call's deadline, and a retry never
//! applies a write twice: each carries a token that the stores remember. Unknown is left only when the deadline passes, or
//! the client's runtime ends, while an attempt has no answer.
//!
//! # Deadlines
//! A call takes at most 10 s ([`Builder::call_timeout`], [`CallOptions::timeout`]). Dropping a call's future stops
//! its retries, but does not take back a write that was sent. A client that is called faster than its thread can work finishes
//! the calls it has begun before it begins others, whose time counts from then on. It keeps the mean of that wait below 50 ms.
//!
//! # Without async
//! [`blocking::Client`] has the same calls and types. It has no thread of its own: calls are carried out by the threads that wait.
//!
//! # Limits
//! Keys of 1 to 65,535 bytes, values of at most 16 MiB. What is beyond is refused before anything is sent. Unfinished calls of one client hold
//! at most 256 MiB, but for one that is larger by itself: more get [`Error::Overloaded`].
//!
//! The cluster has no scans, compare-and-set, values that expire, transactions or passwords yet.

pub mod blocking;
mod builder;
mod bytes;
mod call_queue;
mod client;
mod clock;
mod driver;
mod options;
mod socket;

pub use crate::bytes::IntoBytes;
pub use ::bytes::Bytes;
pub use builder::Builder;
pub use client::Client;
pub use options::CallOptions;
pub use ringkv_session::{
    Advice, Cause, Error, Failure, KeyspaceId, LatencyBreakdown, MultiGetResults, NodeId, Outcome, ReadLevel,
    SessionStats, ShardId, Status, StoreId, Value, ValueRef, WriteAck,
};
pub use ringkv_wire::ring::topology::ClusterMap;
