//! A blocking client for programs that do not use async code.
//!
//! The client has no I/O thread. A calling thread does the network I/O while it waits, which avoids two thread wake-ups
//! per call.
//!
//! ```no_run
//! # fn example() -> Result<(), ringkv::Error> {
//! let builder = ringkv::Client::builder().seeds(["127.0.0.1:7400"]);
//! let client = ringkv::blocking::Client::connect(builder)?;
//! client.put("key", "10")?;
//! assert_eq!(client.get("key")?.as_deref(), Some(&b"10"[..]));
//! # Ok(()) }
//! ```

use crate::{
    AdminError, Builder, CallOptions, ClusterMap, Error, IntoBytes, MultiGetResults, NodeId, Outcome, SessionStats,
    StoreId, Value, WriteAck, client,
};
use std::sync::Arc;
use tokio::runtime::Runtime;

/// A blocking client for one keyspace. Its methods have the same semantics and errors as those of [`crate::Client`].
///
/// Clones are cheap and share their connections. Concurrent calls from several threads are batched, and one of the
/// waiting threads does the I/O for all of them. No I/O happens between calls, so the client notices a closed
/// connection only during the next call.
///
/// # Panics
/// Methods panic if called from an async task. Use [`crate::Client`] there.
#[derive(Clone, Debug)]
pub struct Client {
    inner: client::Client,
    runtime: Arc<OwnedRuntime>,
}

/// The single-threaded tokio runtime that hosts the driver task and its sockets.
#[derive(Debug)]
struct OwnedRuntime(Option<Runtime>);

impl OwnedRuntime {
    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        match &self.0 {
            Some(runtime) => runtime.block_on(future),
            None => unreachable!("the runtime is taken only on drop"),
        }
    }
}

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        // A normal shutdown blocks, which would panic if the last clone were dropped in an async task.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Client {
    /// Connects to the cluster with the settings of `builder`.
    ///
    /// # Errors
    /// The errors of [`Builder::connect`], or [`Error::Closed`] if the internal tokio runtime cannot be created.
    pub fn connect(builder: Builder) -> Result<Client, Error> {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build() {
            Ok(runtime) => runtime,
            Err(error) => {
                tracing::error!(%error, "cannot create the tokio runtime for the blocking client");
                return Err(Error::Closed { outcome: Outcome::NotApplied });
            }
        };
        let owned = OwnedRuntime(Some(runtime));
        let inner = owned.block_on(builder.connect())?;
        Ok(Client { inner, runtime: Arc::new(owned) })
    }

    /// Returns a client for another keyspace. See [`crate::Client::keyspace`].
    pub fn keyspace(&self, name: &str) -> Result<Client, Error> {
        let inner = self.runtime.block_on(self.inner.keyspace(name))?;
        Ok(Client { inner, runtime: self.runtime.clone() })
    }

    /// Creates an empty keyspace. See [`crate::Client::create_keyspace`].
    pub fn create_keyspace(&self, name: &str) -> Result<(), AdminError> {
        self.runtime.block_on(self.inner.create_keyspace(name))
    }

    /// Drops a keyspace and its data. See [`crate::Client::drop_keyspace`].
    pub fn drop_keyspace(&self, name: &str) -> Result<(), AdminError> {
        self.runtime.block_on(self.inner.drop_keyspace(name))
    }

    /// Reads a key. See [`crate::Client::get`].
    pub fn get(&self, key: impl IntoBytes) -> Result<Option<Value>, Error> {
        self.runtime.block_on(self.inner.get(key))
    }

    /// Reads a key with per-call options. See [`crate::Client::get_with`].
    pub fn get_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<Option<Value>, Error> {
        self.runtime.block_on(self.inner.get_with(key, options))
    }

    /// Sets a key. See [`crate::Client::put`].
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<WriteAck, Error> {
        self.runtime.block_on(self.inner.put(key, value))
    }

    /// Sets a key with per-call options. See [`crate::Client::put_with`].
    pub fn put_with(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        options: &CallOptions,
    ) -> Result<WriteAck, Error> {
        self.runtime.block_on(self.inner.put_with(key, value, options))
    }

    /// Deletes a key. See [`crate::Client::delete`].
    pub fn delete(&self, key: impl IntoBytes) -> Result<WriteAck, Error> {
        self.runtime.block_on(self.inner.delete(key))
    }

    /// Deletes a key with per-call options. See [`crate::Client::delete_with`].
    pub fn delete_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<WriteAck, Error> {
        self.runtime.block_on(self.inner.delete_with(key, options))
    }

    /// Reads several keys. See [`crate::Client::get_many`].
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGetResults {
        self.runtime.block_on(self.inner.get_many(keys))
    }

    /// Reads several keys with per-call options. See [`crate::Client::get_many_with`].
    pub fn get_many_with<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &CallOptions,
    ) -> MultiGetResults {
        self.runtime.block_on(self.inner.get_many_with(keys, options))
    }

    /// Sets several keys, not atomically. See [`crate::Client::put_many`].
    pub fn put_many<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<WriteAck, Error>> {
        self.runtime.block_on(self.inner.put_many(pairs))
    }

    /// Sets several keys with per-call options. See [`crate::Client::put_many_with`].
    pub fn put_many_with<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
        options: &CallOptions,
    ) -> Vec<Result<WriteAck, Error>> {
        self.runtime.block_on(self.inner.put_many_with(pairs, options))
    }

    /// Returns the cached cluster map. See [`crate::Client::map`].
    pub fn map(&self) -> Result<Arc<ClusterMap>, Error> {
        self.runtime.block_on(self.inner.map())
    }

    /// Asks a store for a newer cluster map. See [`crate::Client::refresh_map`].
    pub fn refresh_map(&self) -> Result<Arc<ClusterMap>, Error> {
        self.runtime.block_on(self.inner.refresh_map())
    }

    /// Returns the client's counters. See [`crate::Client::stats`].
    pub fn stats(&self) -> Result<SessionStats, Error> {
        self.runtime.block_on(self.inner.stats())
    }

    /// Fetches the status report of a node's first store. See [`crate::Client::status`].
    pub fn status(&self, node: NodeId) -> Result<String, Error> {
        self.runtime.block_on(self.inner.status(node))
    }

    /// Fetches a store's status report. See [`crate::Client::store_status`].
    pub fn store_status(&self, store: StoreId) -> Result<String, Error> {
        self.runtime.block_on(self.inner.store_status(store))
    }
}
