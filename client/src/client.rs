//! The async client handle.

mod admin;
pub(crate) mod atomic;
pub(crate) mod attempts;
pub(crate) mod batch;
pub(crate) mod results;
pub(crate) mod scan;
pub(crate) mod ttl;
pub(crate) mod update;

use crate::bytes::IntoBytes;
use crate::call_queue::{CallFuture, CallSender};
use crate::options::{CallOptions, LazyCall};
use crate::{
    Builder, ClusterMap, Error, KeyspaceId, MultiGetResults, NodeId, ReadSource, SessionStats, StoreId, Value, WriteAck,
};
use batch::Batch;
use bytes::Bytes;
use futures_util::FutureExt;
use ringkv_session::{Command, Keys};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An async client for one keyspace of a ringkv cluster. Create one with [`Client::builder`].
///
/// Clones are cheap. They share their connections, and their concurrent calls are batched together. The connections
/// close when the last clone is dropped.
///
/// See the [crate documentation](crate) for retries, timeouts and limits.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) calls: CallSender,
    pub(crate) keyspace: KeyspaceId,
}

impl Client {
    /// Returns a [`Builder`] with the default settings. Set [`Builder::seeds`], then call [`Builder::connect`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = ringkv_testing::TestCluster::start(1)?;
    /// # let seeds = cluster.seeds();
    /// // `seeds` has the addresses of some nodes, such as ["127.0.0.1:7400"].
    /// let client = ringkv::Client::builder().seeds(seeds).connect().await?;
    /// assert_eq!(client.get("key").await?, None);
    /// # Ok(()) }
    /// ```
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub(crate) fn new(calls: CallSender, keyspace: KeyspaceId) -> Client {
        Client { calls, keyspace }
    }

    /// Returns a client for the keyspace `name` that shares this client's connections.
    ///
    /// The call contacts the cluster only if the cached map lacks the name. The new client stays bound to the keyspace
    /// that it found. Once that keyspace is dropped, its calls fail with [`Error::KeyspaceDropped`], even if another
    /// keyspace takes the name. Call this method again to use the new keyspace.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("users").await?;
    /// let users = client.keyspace("users").await?;
    /// users.put("42", "Ada").await?;
    /// assert_eq!(client.get("42").await?, None, "each keyspace has its own keys");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::NoKeyspace`] if the cluster has no keyspace with this name, and the errors of [`Client::refresh_map`].
    pub async fn keyspace(&self, name: &str) -> Result<Client, Error> {
        self.keyspace_within(name, self.time_limit()).await
    }

    pub(crate) async fn keyspace_within(&self, name: &str, limit: TimeLimit) -> Result<Client, Error> {
        let mut map = self.map_within(Command::Map, limit).await?;
        if map.keyspace(name).is_none() {
            map = self.map_within(Command::RefreshMap { min_epoch: 0 }, limit).await?;
        }
        let found = map.keyspace(name).ok_or_else(|| Error::NoKeyspace(name.into()))?;
        Ok(Client { keyspace: found.id, ..self.clone() })
    }

    // The single-key methods are not `async fn`, to keep their futures small. See `CallFuture`.

    /// Reads the value of `key`. Returns `None` if the key is absent.
    ///
    /// By default the read is linearizable: it reflects every write that was acknowledged before the call began.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let ack = client.put("user:42", "Ada").await?;
    /// let found = client.get("user:42").await?.ok_or("not found")?;
    /// assert_eq!((&found[..], found.version), (&b"Ada"[..], ack.version));
    /// assert_eq!(client.get("user:43").await?, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`Error::KeySize`] unless the key is 1 to 65,535 bytes long.
    /// - [`Error::Deadline`] if no leader served the read before the timeout.
    /// - [`Error::Rejected`] if the store cannot serve the read, for example because the data is unreadable.
    /// - [`Error::KeyspaceDropped`] if the keyspace was dropped, and [`Error::WrongMode`] if it is eventual.
    /// - [`Error::Overloaded`] if the client's pending calls exceed its memory limit.
    /// - [`Error::Closed`] if the client's runtime has shut down, and [`Error::Forked`] in a forked child.
    pub fn get(&self, key: impl IntoBytes) -> impl Future<Output = Result<Option<Value>, Error>> {
        self.get_with(key, &CallOptions::DEFAULT)
    }

    /// Like [`Client::get`], with a per-call timeout or read level. See [`CallOptions`] for an example.
    pub fn get_with(
        &self,
        key: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<Option<Value>, Error>> {
        let command = Command::Get { keyspace: self.keyspace, key: key.into_bytes() };
        self.calls.submit(LazyCall(command, options)).map(results::get)
    }

    /// Like [`Client::get_with`], but also returns the store that served the read and the age that the result may have.
    /// [`MultiGetResults::source`] does the same for several keys.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// use ringkv::{CallOptions, ReadLevel};
    ///
    /// let bound = std::time::Duration::from_millis(200);
    /// let recent = CallOptions::new().read_level(ReadLevel::Bounded(bound));
    /// let (value, source) = client.get_with_source("price", &recent).await?;
    /// println!("{value:?} from store {}", source.store);
    /// assert!(source.staleness.is_some_and(|staleness| staleness <= bound));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::get`]. [`Error::Deadline`] means that no replica could serve the read at its level.
    pub async fn get_with_source(
        &self,
        key: impl IntoBytes,
        options: &CallOptions,
    ) -> Result<(Option<Value>, ReadSource), Error> {
        let command = Command::GetMany { keyspace: self.keyspace, keys: key.into_bytes().into() };
        results::get_with_source(self.submit(command, options).await)
    }

    /// Sets `key` to `value` and returns the version of the write.
    ///
    /// On success, the write is durable on a majority of the key's replicas. It is applied at most once, even if the
    /// client retries it internally (Raft dissertation §6.3).
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let first = client.put("user:42", "Ada").await?;
    /// let second = client.put("user:42", "Ada Lovelace").await?;
    /// assert!(second.version > first.version);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// A write that returns an error may still have been applied. Check [`Error::outcome`] or [`Error::advice`].
    ///
    /// - [`Error::KeySize`] unless the key is 1 to 65,535 bytes long.
    /// - [`Error::ValueSize`] if the value is longer than 16 MiB.
    /// - [`Error::Deadline`] if no leader acknowledged the write before the timeout.
    /// - [`Error::Rejected`] if the store rejected the write and an internal retry cannot help.
    /// - [`Error::KeyspaceDropped`] if the keyspace was dropped, and [`Error::WrongMode`] if it is eventual.
    /// - [`Error::Overloaded`] if the client's pending calls exceed its memory limit.
    /// - [`Error::Closed`] if the client's runtime has shut down, and [`Error::Forked`] in a forked child.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> impl Future<Output = Result<WriteAck, Error>> {
        self.put_with(key, value, &CallOptions::DEFAULT)
    }

    /// Like [`Client::put`], with a per-call timeout or a [TTL](CallOptions::ttl).
    pub fn put_with(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<WriteAck, Error>> {
        let (keyspace, key, value) = (self.keyspace, key.into_bytes(), value.into_bytes());
        self.calls.submit(LazyCall(Command::Put { keyspace, key, value }, options)).map(results::write)
    }

    /// Deletes `key`. Succeeds even if the key is absent.
    ///
    /// A delete has the same durability and at-most-once guarantees as [`Client::put`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.put("user:42", "Ada").await?;
    /// client.delete("user:42").await?;
    /// assert_eq!(client.get("user:42").await?, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::put`], except [`Error::ValueSize`].
    pub fn delete(&self, key: impl IntoBytes) -> impl Future<Output = Result<WriteAck, Error>> {
        self.delete_with(key, &CallOptions::DEFAULT)
    }

    /// Like [`Client::delete`], with a per-call timeout.
    pub fn delete_with(
        &self,
        key: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<WriteAck, Error>> {
        let command = Command::Delete { keyspace: self.keyspace, key: key.into_bytes() };
        self.calls.submit(LazyCall(command, options)).map(results::write)
    }

    /// Reads several keys and returns one result per key, in input order.
    ///
    /// By default each key is read linearizably, but the results are not a snapshot across keys. The client splits the
    /// keys into requests as needed. Each key can fail on its own, with the errors of [`Client::get`]. A call above the
    /// [size limit](crate#limits) fails as a whole.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put("a", "123").await?;
    /// let mut lengths = Vec::new();
    /// for result in &client.get_many(["a", "b"]).await {
    ///     match result {
    ///         Ok(found) => lengths.push(found.map(|value| value.len())),
    ///         Err(error) => eprintln!("one key has failed: {error}"),
    ///     }
    /// }
    /// assert_eq!(lengths, [Some(3), None]);
    /// # Ok(()) });
    /// ```
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGetResults {
        self.get_many_with(keys, &CallOptions::new()).await
    }

    /// Like [`Client::get_many`], with a per-call timeout or read level.
    pub async fn get_many_with<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &CallOptions,
    ) -> MultiGetResults {
        self.get_batch(batch::keys(keys), options).await
    }

    pub(crate) async fn get_batch(&self, keys: Batch<Keys>, options: &CallOptions) -> MultiGetResults {
        let keys = match keys {
            Ok(keys) => keys,
            Err(count) => return MultiGetResults::failed(count, &Error::CallSize),
        };
        let count = keys.len();
        results::get_many(self.submit(Command::GetMany { keyspace: self.keyspace, keys }, options).await, count)
    }

    /// Sets several keys and returns one result per pair, in input order.
    ///
    /// The call is not atomic: each pair can fail on its own, with the errors of [`Client::put`]. If a key appears
    /// twice, either value may win. A call above the [size limit](crate#limits) fails as a whole.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let pairs = [("a", "1"), ("b", "2")];
    /// for ((key, _), result) in pairs.iter().zip(client.put_many(pairs).await) {
    ///     if let Err(error) = result {
    ///         eprintln!("{key}: {error}");
    ///     }
    /// }
    /// assert_eq!(client.get("b").await?.as_deref(), Some(&b"2"[..]));
    /// # Ok(()) });
    /// ```
    pub async fn put_many<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<WriteAck, Error>> {
        self.put_many_with(pairs, &CallOptions::new()).await
    }

    /// Like [`Client::put_many`], with a per-call timeout or a [TTL](CallOptions::ttl) for all keys.
    pub async fn put_many_with<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
        options: &CallOptions,
    ) -> Vec<Result<WriteAck, Error>> {
        self.put_batch(batch::pairs(pairs), options).await
    }

    pub(crate) async fn put_batch(
        &self,
        pairs: Batch<Vec<(Bytes, Bytes)>>,
        options: &CallOptions,
    ) -> Vec<Result<WriteAck, Error>> {
        let pairs = match pairs {
            Ok(pairs) => pairs,
            Err(count) => return vec![Err(Error::CallSize); count],
        };
        let count = pairs.len();
        results::write_many(self.submit(Command::PutMany { keyspace: self.keyspace, pairs }, options).await, count)
    }

    /// Returns the client's cached cluster map: the nodes, keyspaces and shards. Does not contact the cluster.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let map = client.map().await?;
    /// println!("epoch {}: {} nodes, {} shards", map.epoch, map.nodes.len(), map.shards.len());
    /// assert!(map.keyspace("default").is_some());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`] if the client's runtime has shut down.
    pub async fn map(&self) -> Result<Arc<ClusterMap>, Error> {
        self.map_within(Command::Map, self.time_limit()).await
    }

    /// Asks a store for its cluster map, and returns the newer of that map and the cached one.
    ///
    /// The client refreshes its map by itself whenever its calls need that. Use this method to watch the cluster
    /// change.
    ///
    /// # Errors
    /// [`Error::Deadline`] if no store replies before the call timeout, and the error of [`Client::map`].
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>, Error> {
        self.map_within(Command::RefreshMap { min_epoch: 0 }, self.time_limit()).await
    }

    /// Runs a command that returns the map.
    pub(crate) async fn map_within(&self, command: Command, limit: TimeLimit) -> Result<Arc<ClusterMap>, Error> {
        results::map(self.submit(command, &CallOptions::new().timeout(limit.left())).await)
    }

    fn time_limit(&self) -> TimeLimit {
        TimeLimit::start(Duration::from_millis(self.calls.config().call_timeout_ms))
    }

    /// Returns the statistics of this client and all of its clones, over all keyspaces. Does not contact the cluster.
    ///
    /// [`SessionStats::calls`] has calls by kind, errors by outcome and latency histograms. It omits the calls that
    /// fail with [`Error::CallSize`], and admin commands.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let stats = client.stats().await?;
    /// println!("{} retries, {} redirects", stats.retries, stats.redirects);
    /// assert_eq!(stats.unknown, 0, "no write has had an unknown outcome");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`] if the client's runtime has shut down.
    pub async fn stats(&self) -> Result<SessionStats, Error> {
        results::stats(self.submit(Command::Stats, &CallOptions::new()).await)
    }

    /// Fetches the status report of the first store of `node`, as JSON text.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let json = client.status(ringkv::NodeId(1)).await?;
    /// assert!(json.contains(r#""store":"n1/0""#));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::store_status`].
    pub async fn status(&self, node: NodeId) -> Result<String, Error> {
        self.store_status(StoreId { node, store: 0 }).await
    }

    /// Fetches the status report of `store`, as JSON text. The crate `ringkv-admin` returns it with types.
    ///
    /// # Errors
    /// - [`Error::Rejected`] if the store is not in the cluster map or rejects the request.
    /// - [`Error::Deadline`] if the store does not reply before the call timeout.
    /// - [`Error::Closed`] if the client's runtime has shut down, and [`Error::Forked`] in a forked child.
    pub async fn store_status(&self, store: StoreId) -> Result<String, Error> {
        results::status(self.submit(Command::Status { store }, &CallOptions::new()).await)
    }

    pub(crate) fn submit(&self, command: Command, options: &CallOptions) -> CallFuture<'_> {
        self.calls.submit(options.call(command))
    }
}

/// The timeout of a method that makes several calls.
#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    start: Instant,
    timeout: Duration,
}

impl TimeLimit {
    pub fn start(timeout: Duration) -> TimeLimit {
        TimeLimit { start: Instant::now(), timeout }
    }

    fn left(self) -> Duration {
        self.timeout.saturating_sub(self.start.elapsed())
    }
}
