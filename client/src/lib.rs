//! The Rust client for ringkv, a distributed key-value store with linearizable reads and writes.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let cluster = ringkv_testing::TestCluster::start(1)?;
//! # let seeds = cluster.seeds();
//! // `seeds` has the addresses of some nodes, such as ["127.0.0.1:7400"].
//! let client = ringkv::Client::builder().seeds(seeds).connect().await?;
//! client.put("key", "10").await?;
//! let found = client.get("key").await?;
//! assert_eq!(found.as_deref(), Some(&b"10"[..]));
//! # Ok(()) }
//! ```
//!
//! [`Client`] is the async client and runs on tokio. [`blocking::Client`] has the same methods for synchronous code.
//! Both are cheap to clone, and clones share their connections.
//!
//! A cluster divides its keys into *shards*. Each shard is a Raft group whose replicas live in *stores*, and a node
//! runs one or more stores. The client caches the cluster map, hashes each key, and sends it directly to the store that
//! leads the key's shard. It follows the map when nodes join or leave and replicas move.
//!
//! By default, only the *hash tag* of a key is hashed if it has one: `{user:42}.name` and `{user:42}.mail` are in the
//! same shard. The tag is the text between the first `{` and the next `}`. Keys that all have the same tag, such as
//! JSON objects that start alike, therefore load one shard. Give them a keyspace that hashes the whole key.
//!
//! # Conditions, counters, TTLs and locks
//! [`Client::atomic`] checks conditions and changes several keys with one hash tag, all or nothing.
//! [`Client::compare_and_set`], [`Client::increment`] and [`Client::update`] are built on it, as is [`Client::lock`].
//! [`CallOptions::ttl`] lets a written key expire, and [`Client::expire`] an existing one.
//!
//! ```
//! # ringkv_testing::with_client(async |client| {
//! let minute = std::time::Duration::from_secs(60);
//! client.put_with("{ada}:cart", "tea", &ringkv::CallOptions::new().ttl(minute)).await?;
//! let checkout = client.atomic().if_present("{ada}:cart").delete("{ada}:cart").increment("{ada}:orders", 1);
//! match checkout.commit().await {
//!     Ok(commit) => assert_eq!(commit.number(1), Some(1), "this is Ada's first order"),
//!     Err(error) if error.is_condition_failed() => println!("the cart has expired"),
//!     Err(error) => return Err(error.into()),
//! }
//! # Ok(()) });
//! ```
//!
//! # Throughput
//! **For high throughput, make calls concurrently, or use [`Client::get_many`] and [`Client::put_many`].** The client
//! batches concurrent calls automatically: reads into one request per store, and writes into one request per shard.
//!
//! A light load is never delayed. Once 8 keys are in flight on a connection, further keys wait for the reply to the
//! newest request. That wait is limited to 0.25 ms for reads and 2 ms for writes, plus the granularity of tokio's
//! timer.
//!
//! # Retries and errors
//! The client handles redirects, lost connections, busy stores and elections by retrying until the call's timeout. A
//! retry never applies a write twice, because each write carries a token that the stores use to detect duplicates.
//!
//! A write that fails has one of three outcomes, returned by [`Error::outcome`]: applied, not applied or unknown. The
//! outcome is unknown only if an attempt got no definite reply before the call ended, or if the client's runtime shut
//! down. [`Error::advice`] turns an error into the action to take:
//!
//! ```
//! # ringkv_testing::with_client(async |client| {
//! use ringkv::Advice;
//!
//! if let Err(error) = client.put("key", "10").await {
//!     match error.advice() {
//!         Advice::Proceed => println!("the write was applied"),
//!         Advice::Retry => println!("the write was not applied and is safe to retry"),
//!         Advice::VerifyByRead => println!("outcome unknown; the key is now {:?}", client.get("key").await?),
//!         Advice::FixRequest => return Err(error.into()),
//!     }
//! }
//! # assert!(client.get("key").await?.is_some());
//! # Ok(()) });
//! ```
//!
//! # Timeouts and cancellation
//! A call times out after 10 s by default, and a large write later; see [`Builder::call_timeout`] and
//! [`CallOptions::timeout`]. The error names the addresses that the client has tried, and the last reason for each.
//!
//! [`Client`] does its I/O in a task on the runtime on which it was connected. Any executor can await its calls. If
//! that runtime is blocked or no longer driven, a watchdog thread ends the calls with [`Cause::DriverStalled`], about
//! 30 ms after their deadline. The watchdog needs 200 ms to recognize the stall.
//!
//! A call does nothing until its future is first polled. Dropping the future stops the retries, but a write that was
//! already sent may still be applied.
//!
//! # Watches
//! [`Client::watch`] reports the writes to a key or a range without gaps, and [`Client::watch_from`] resumes from a
//! [`Cursor`]. The keyspace must record its changes; see [`Client::set_watch_retention`].
//!
//! # Eventual keyspaces
//! All of the above describes *strong* keyspaces. An *eventual* keyspace has no leaders. Any replica accepts a write,
//! even during a partition, and the keyspace's data type merges concurrent writes. Each type has a handle:
//! [`Siblings`], [`Lww`], [`Set`] and [`Counter`]. Their retries have no tokens, so their writes state their own rules.
//! A call for the other mode or another type fails with [`Error::WrongMode`].
//!
//! ```
//! # ringkv_testing::with_client(async |client| {
//! # client.create_eventual_keyspace("carts", ringkv::Resolve::Set).await?;
//! let carts = client.set("carts").await?;
//! carts.add("alice", "milk").await?;
//! assert_eq!(carts.members("alice").await?.values, ["milk"]);
//! # Ok(()) });
//! ```
//!
//! # Statistics and tracing
//! [`Client::stats`] returns calls by kind, errors by outcome, latency histograms, retries and queue depths.
//!
//! Each call opens a [`tracing`] span named `ringkv`, with the target `ringkv::call` and the level `DEBUG`. It is a
//! child of the span in which the call is first polled, and lasts through all retries. It holds no key and no value.
//!
//! | Field | Value |
//! |---|---|
//! | `operation` | The [name](CallKind::name) of the call's kind, such as `get` or `eventual_write` |
//! | `keyspace`, `keys` | The keyspace's name, and the number of keys that the call names |
//! | `outcome` | `ok`, `cancelled`, or the [`Error::outcome`]: `applied`, `not_applied` or `unknown` |
//! | `error` | `deadline`, `rejected`, `aborted`, `overloaded`, `underreplicated`, `closed`, `invalid` or `other` |
//! | `shard`, `store`, `attempts` | The fields of the error's [`Failure`], if it has one |
//!
//! A method that makes several calls, such as [`Client::update`] or a scan, has a span for each. Admin commands have
//! none.
//!
//! # Forks and cloned machines
//! After `fork`, a [`blocking::Client`] in the child connects again by itself. A [`Client`] fails there with
//! [`Error::Forked`], because a tokio runtime does not survive a fork: the child must build a new runtime and connect
//! on it. The child may drop either client, and the parent goes on undisturbed.
//!
//! The copies of a client in a cloned virtual machine share an ID. The stores notice that, and never acknowledge one
//! copy's write in place of another's. The client then takes a new ID.
//!
//! # Tests
//! The crate `ringkv-testing` starts a cluster inside an application's tests; see `docs/use/test-cluster.md`. The
//! examples in this documentation run on it.
//!
//! # Limits
//! - Keys are 1 to 65,535 bytes, and values are at most 16 MiB. The client checks both before it sends anything.
//! - The pending calls of a client and its clones hold at most 256 MiB. Further calls fail with [`Error::Overloaded`].
//!   A single larger call is accepted if no other call is pending.
//! - One multi-key call holds at most 1 GiB, counting keys, values and 128 bytes per key. The client stops reading the
//!   iterator of a larger call, sends nothing, and returns only [`Error::CallSize`] results, maybe fewer than keys.
//! - In an eventual keyspace, keys are 1 to 65,527 bytes, and a key holds at most 1 MiB and 64 siblings.
//! - A TTL is 1 ms to 100 years. [`Atomic`] states the limits of a command.
//! - The cluster does not yet support transactions across hash tags.

pub mod blocking;
mod builder;
mod bytes;
mod call_queue;
pub mod cli;
mod client;
mod clock;
mod driver;
mod eventual;
mod fork;
mod lock;
mod options;
mod socket;
mod watch;

pub use crate::bytes::IntoBytes;
pub use ::bytes::Bytes;
pub use builder::Builder;
pub use client::Client;
pub use client::atomic::{Atomic, Mismatch};
pub use client::scan::Scan;
pub use client::ttl::Ttl;
pub use eventual::{Counter, Lww, ReplicaObject, Set, Siblings, Stored, Versioned};
pub use lock::Lock;
pub use options::CallOptions;
pub use ringkv_net::admin::AdminError;
pub use ringkv_net::{Credential, CredentialError};
pub use ringkv_session::scan::{Page, Row, ScanError, ScanToken};
pub use ringkv_session::watch::{Batch, Cursor, Event};
pub use ringkv_session::{Abort, AbortReason, Action, Check, Commit, Condition, KeyRange, Step, StepResult, TtlChange};
pub use ringkv_session::{Actor, Context, Dot, Item, Object, ParseContextError, Resolve, VersionVector};
pub use ringkv_session::{
    Address, Advice, Cause, ConnectionError, Error, Failure, HandshakeStatus, KeyspaceId, LatencyBreakdown,
    MultiGetResults, NodeId, Outcome, ReadLevel, ReadSource, SessionStats, ShardId, Status, StoreId, Value, ValueRef,
    WriteAck,
};
pub use ringkv_session::{CallCounts, CallKind, CallStats, ErrorCounts, LatencyHistogram, QueueDepths};
pub use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
pub use watch::Watch;
