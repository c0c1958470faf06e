//! The Rust client for ringkv, a distributed key-value store with linearizable reads and writes.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let cluster = ringkv_testing::TestCluster::start(1)?;
//! # let url = format!("ringkv://{}", cluster.seeds().join(","));
//! use ringkv::Change;
//! use std::time::Duration;
//!
//! let kv = ringkv::connect(url).await?; // Such as "ringkv://db1,db2/shop".
//!
//! // Options are methods on the call.
//! kv.put("session:ada", "token").ttl(Duration::from_secs(1800)).if_absent().await?;
//! let session = kv.get("session:ada").await?.ok_or("logged out")?;
//! assert_eq!(session.text()?, "token");
//! kv.delete("session:ada").if_version(session.version).await?;
//!
//! // An integer is stored as decimal text.
//! kv.put("stock", 42).await?;
//! assert_eq!(kv.get("stock").await?.ok_or("sold out")?.parse::<i64>()?, 42);
//! kv.delete("stock").await?; // Succeeds for an absent key too, unless you add `.if_present()`.
//!
//! // A tuple is a key that sorts by its parts, and a typed handle stores any serde type.
//! let scores = kv.typed::<u32>();
//! scores.put_many([(("score", 10), &5), (("score", 9), &7)]).await?;
//! scores.update(("score", 9), |old| ringkv::ok(Change::Put(old.unwrap_or(0) + 1))).await?;
//! assert_eq!(scores.get(("score", 9)).await?, Some(8));
//! let last = scores.scan(("score",)).reverse().limit(1).collect().await?;
//! assert_eq!(last[0].1, 5); // A typed scan returns pairs of a key and a value.
//!
//! // A scan takes a prefix or a range. Without a type, it returns rows.
//! let mut rows = kv.scan(("score", 0)..("score", 10));
//! while let Some(row) = rows.next().await {
//!     let (_, player): (String, u64) = ringkv::key::decode(&row?.key)?;
//!     assert_eq!(player, 9);
//! }
//!
//! // A lock is a key too, so it needs a name that no data has. It is renewed while the closure runs.
//! let ttl = Duration::from_secs(60);
//! let deleted = kv.with_lock("lock:cleanup", ttl, async |_lock| kv.delete_range(("score",)).await).await?;
//! assert_eq!(deleted, 2);
//! kv.close().await?;
//! # Ok(()) }
//! ```
//!
//! [`Client`] runs on tokio. It is cheap to clone, and clones share their connections. [`Builder`] has its settings,
//! and reads them from a [URL](Builder::from_url) or from the [environment](Builder::from_env). Synchronous programs
//! get a [`blocking`] client from `ringkv::blocking::connect(url)?`, and end its calls with `.wait()` in place of
//! `.await`. Its scans and watches are iterators.
//!
//! A cluster divides its keys into *shards*. Each shard is a Raft group whose replicas live in *stores*, and a node
//! runs one or more stores. The client caches the cluster map, hashes each key, and sends it directly to the store that
//! leads the key's shard. It follows the map when nodes join or leave and replicas move.
//!
//! By default, only the *hash tag* of a key is hashed if it has one: `{user:42}.name` and `{user:42}.mail` are in the
//! same shard. The tag is the text between the first `{` and the next `}`. Keys that all have the same tag, such as
//! JSON objects that start alike, therefore load one shard. Give them a keyspace that hashes the whole key.
//! In a tuple, the tag must be the first part, as in `("{user:42}", "order", 7)`.
//!
//! # Conditions and atomic commands
//! [`Client::atomic`] checks conditions and changes any keys of one pool, all or nothing. A condition that
//! does not hold is an error of the kind [`ErrorKind::ConditionFailed`], as on a single put or delete.
//!
//! ```
//! # ringkv_testing::with_client(async |kv| {
//! kv.put("{ada}:cart", "tea").await?;
//! match kv.atomic().if_present("{ada}:cart").delete("{ada}:cart").increment("{ada}:orders", 1).await {
//!     Ok(commit) => assert_eq!(commit.number(1), Some(1), "this is Ada's first order"),
//!     Err(error) if error.is_condition_failed() => println!("the cart has expired"),
//!     Err(error) => return Err(error.into()),
//! }
//! # Ok(()) });
//! ```
//!
//! # Transactions
//! [`Client::transact`] runs a closure that reads, scans and writes any keys of one pool. It is strictly serializable,
//! and runs again after a conflict.
//!
//! # Throughput
//! **For high throughput, make calls concurrently, or use [`Client::get_many`] and [`Client::put_many`].** The client
//! batches concurrent calls automatically: reads into one request per store, and writes into one request per shard.
//!
//! A light load is never delayed. Once 8 keys are in flight on a connection, further keys wait for the reply to the
//! newest request. That wait is limited to 0.25 ms for reads and 2 ms for writes, plus the granularity of tokio's
//! timer.
//!
//! Share one client among all threads. It does its I/O in one task. On a runtime with 4 or more workers, it moves the
//! reads to further tasks, with their own connections, while that task would need more than half a core.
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
//!         _ => return Err(error.into()),
//!     }
//! }
//! # assert!(client.get("key").await?.is_some());
//! # Ok(()) });
//! ```
//!
//! # Timeouts and cancellation
//! A call times out after 10 s by default, and a large write or batch later; see [`Builder::call_timeout`] and
//! [`timeout`](request::Request::timeout). The error names the addresses that the client has tried, and the last reason
//! for each.
//!
//! [`Client`] does its I/O in a task on the runtime on which it was connected. Any executor can await its calls. If
//! that runtime is blocked or no longer driven, a watchdog thread ends the calls with [`ErrorKind::Timeout`], about
//! 30 ms after their deadline. The watchdog needs 200 ms to recognize the stall.
//!
//! A call does nothing until its future is first polled. Dropping the future stops the retries, but a write that was
//! already sent may still be applied. A future that is no longer polled, or is leaked, finishes the operations that it
//! has started, and soon loses its turns and queue positions. Only an acquired lock stays, until its TTL ends.
//!
//! # Snapshots
//! [`Client::snapshot`] returns gets and scans of one instant across all shards, for reports, audits and exports.
//!
//! # Watches
//! [`Client::watch`] reports the writes and expiries of a prefix or a range without gaps, and can resume from a
//! [`Cursor`](watch::Cursor). The keyspace must record its changes; see [`Client::set_watch_retention`].
//!
//! ```
//! # ringkv_testing::with_client(async |kv| {
//! kv.set_watch_retention("default", std::time::Duration::from_secs(3600)).await?;
//! let mut watch = kv.watch(ringkv::KeyRange::key("job")).await?; // `watch("job")` would also report "jobs".
//! kv.put("job", "queued").await?;
//! while let Some(event) = watch.next().await {
//!     println!("the job is now {:?}", event?.value);
//! #   break;
//! }
//! # Ok(()) });
//! ```
//!
//! # Eventual keyspaces
//! All of the above describes *strong* keyspaces. An *eventual* keyspace has no leaders. Any replica accepts a write,
//! even during a partition, and the keyspace's data type merges concurrent writes. Each type has a handle
//! in the module [`eventual`]. Their retries have no tokens, so their writes state their own rules.
//! The handles also have batch calls and unordered scans, and last-writer-wins values can have a TTL.
//! A call for the other mode or another type fails with [`ErrorKind::InvalidInput`].
//!
//! ```
//! # ringkv_testing::with_client(async |client| {
//! # client.create_keyspace("carts").eventual(ringkv::eventual::Resolve::Set).await?;
//! let carts = client.set("carts").await?;
//! carts.add("alice", "milk").await?;
//! assert_eq!(carts.members("alice").await?.values, ["milk"]);
//! # Ok(()) });
//! ```
//!
//! # Statistics and tracing
//! [`Client::stats`] returns calls by kind, errors by outcome, latency histograms, retries and queue depths.
//!
//! The client logs one warning when it loses a node or a lock, or when a watch falls behind, and one line at `INFO`
//! when that is over. These lines name the key of the lock.
//!
//! Each call opens a [`tracing`] span named `ringkv`, with the target `ringkv::call` and the level `DEBUG`. It is a
//! child of the span in which the call is first polled, and lasts through all retries. It holds no key and no value.
//!
//! | Field | Value |
//! |---|---|
//! | `operation` | The [name](stats::CallKind::name) of the call's kind, such as `get` or `eventual_write` |
//! | `keyspace`, `keys` | The keyspace's name, and the number of keys that the call names |
//! | `outcome` | `ok`, `cancelled`, or the [`Error::outcome`]: `applied`, `not_applied` or `unknown` |
//! | `error` | `deadline`, `rejected`, `aborted`, `overloaded`, `underreplicated`, `closed`, `invalid` or `other` |
//! | `shard`, `store`, `attempts` | The last target of a failed call, and the number of its attempts |
//!
//! A method that makes several calls, such as [`Client::update`] or a scan, has a span for each. Admin commands have
//! none.
//!
//! # Forks and cloned machines
//! After `fork`, a [`blocking::Client`] in the child connects again by itself. A [`Client`] fails there with
//! [`ErrorKind::Closed`], because a tokio runtime does not survive a fork: the child must build a new runtime and
//! connect on it. The child may drop either client, and the parent goes on undisturbed.
//!
//! The copies of a client in a cloned virtual machine share an ID. The stores notice that, and the client then takes
//! a new ID. Only identical writes from the same millisecond count as one write and its retry.
//!
//! # Tests
//! The crate `ringkv-testing` starts a cluster inside an application's tests; see `docs/use/test-cluster.md`. The
//! examples in this documentation run on it.
//!
//! # Cargo features
//! All but `uuid` are on by default. The client is tested on Linux, and only compiled for macOS and Windows.
//!
//! | Feature | Adds |
//! |---|---|
//! | `tls` | Connections to a secured cluster, with rustls. It needs a C compiler. |
//! | `serde` | Typed values as JSON |
//! | `uuid` | `uuid::Uuid` in [keys](key) |
//! | `blocking` | The blocking client |
//!
//! # Limits
//! - Keys are 1 to 65,535 bytes, and values are at most 16 MiB. The client checks both before it sends anything.
//! - The pending calls of a client and its clones hold at most 256 MiB in calls of up to 16 KiB, and 1 GiB in larger
//!   ones. Further calls of that size fail with [`ErrorKind::Overloaded`]. Large batches wait for each other instead.
//! - Writes above 16 KiB are sent 32 MiB at a time. Smaller calls, such as lock renewals, overtake those that wait.
//! - One multi-key call holds at most 1 GiB, counting keys, values and 128 bytes per key. The client stops reading the
//!   iterator of a larger call, sends nothing, and fails with [`ErrorKind::InvalidInput`].
//! - A retained result below 64 KiB holds only its own bytes, or at most 4 KiB. A larger one shares its reply's buffer.
//! - In an eventual keyspace, keys are 1 to 65,527 bytes, and a key holds at most 1 MiB and 64 siblings.
//! - A TTL is 1 ms to 100 years. [`Client::atomic`] states the limits of a command.
//! - [`transaction::Transaction`] states the limits of a transaction.

#[cfg(feature = "blocking")]
pub mod blocking;
mod bytes;
mod client;
mod driver;
mod error;
pub mod eventual;
mod fork;
#[doc(hidden)]
pub mod internal;
pub mod key;
mod lock;
pub mod request;
pub mod scan;
pub mod snapshot;
pub mod transaction;
pub mod watch;

/// The results of [`Client::stats`].
pub mod stats {
    pub use ringkv_session::{CallCounts, CallKind, CallStats, ErrorCounts, LatencyBreakdown, LatencyHistogram};
    pub use ringkv_session::{QueueDepths, SessionStats};
}

pub use crate::bytes::IntoBytes;
pub use ::bytes::Bytes;
pub use client::Client;
pub use client::batch::BatchError;
pub use client::builder::{Builder, connect};
pub use client::ttl::Ttl;
pub use client::typed::{self, Typed};
pub use client::update::Change;
pub use client::value::Value;
pub use error::{Advice, Error, ErrorKind, FailedCondition, Result, ok};
pub use lock::Lock;
pub use ringkv_net::Credential;
pub use ringkv_session::{KeyRange, Outcome, Part, ReadLevel, WriteAck};
