//! The handle that applications hold.

use crate::bytes::IntoBytes;
use crate::call_queue::{CallFuture, CallSender};
use crate::options::CallOptions;
use crate::{
    Builder, ClusterMap, Error, KeyspaceId, MultiGetResults, NodeId, Outcome, SessionStats, StoreId, Value, WriteAck,
};
use bytes::Bytes;
use futures_util::FutureExt;
use ringkv_session::{Command, Completion, Keys};
use std::sync::Arc;

/// A client of one keyspace. Cheap to clone: clones share connections, and calls made through any of them travel together.
#[derive(Clone, Debug)]
pub struct Client {
    calls: CallSender,
    keyspace: KeyspaceId,
}

impl Client {
    /// Settings of a client to be: at least [`Builder::seeds`], then [`Builder::connect`].
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub(crate) fn new(calls: CallSender, keyspace: KeyspaceId) -> Client {
        Client { calls, keyspace }
    }

    /// The same client for another keyspace.
    ///
    /// # Errors
    /// [`Error::NoKeyspace`] when the cluster has none of this name.
    pub async fn keyspace(&self, name: &str) -> Result<Client, Error> {
        let map = self.map().await?;
        let found = map.keyspace(name).ok_or_else(|| Error::NoKeyspace(name.into()))?;
        Ok(Client { calls: self.calls.clone(), keyspace: found.id })
    }

    // Calls of single keys are no `async fn`: see `Answer`.

    /// The value of a key, or `None`. Reflects every write acknowledged before the call.
    pub fn get(&self, key: impl IntoBytes) -> impl Future<Output = Result<Option<Value>, Error>> {
        self.get_with(key, &CallOptions::DEFAULT)
    }

    /// [`Client::get`] with options.
    pub fn get_with(
        &self,
        key: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<Option<Value>, Error>> {
        self.submit(Command::Get { keyspace: self.keyspace, key: key.into_bytes() }, options).map(get_result)
    }

    /// Sets a key. When it returns `Ok`, a majority of the key's replicas have it on disk.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> impl Future<Output = Result<WriteAck, Error>> {
        self.put_with(key, value, &CallOptions::DEFAULT)
    }

    /// [`Client::put`] with options.
    pub fn put_with(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<WriteAck, Error>> {
        let (keyspace, key, value) = (self.keyspace, key.into_bytes(), value.into_bytes());
        self.submit(Command::Put { keyspace, key, value }, options).map(write_result)
    }

    /// Removes a key, whether it is there or not.
    pub fn delete(&self, key: impl IntoBytes) -> impl Future<Output = Result<WriteAck, Error>> {
        self.delete_with(key, &CallOptions::DEFAULT)
    }

    /// [`Client::delete`] with options.
    pub fn delete_with(
        &self,
        key: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<WriteAck, Error>> {
        self.submit(Command::Delete { keyspace: self.keyspace, key: key.into_bytes() }, options).map(write_result)
    }

    /// The values of many keys: for each, in the order given, its own result. Each is read linearizably; together they are
    /// no snapshot.
    ///
    /// ```no_run
    /// # async fn example(client: ringkv::Client) {
    /// let keys = ["a", "b"];
    /// for (key, found) in keys.iter().zip(&client.get_many(keys).await) {
    ///     match found {
    ///         Ok(Some(value)) => println!("{key}: {} bytes of version {}", value.len(), value.version()),
    ///         Ok(None) => println!("{key} is not there"),
    ///         Err(error) => println!("{key}: {error}"),
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGetResults {
        self.get_many_with(keys, &CallOptions::new()).await
    }

    /// [`Client::get_many`] with options.
    pub async fn get_many_with<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &CallOptions,
    ) -> MultiGetResults {
        let keys: Keys = keys.into_iter().collect();
        let count = keys.len();
        get_many_result(self.submit(Command::GetMany { keyspace: self.keyspace, keys }, options).await, count)
    }

    /// Sets many keys: for each, in the order given, its own result. They are not one transaction. Of a key given twice
    /// either value may last.
    pub async fn put_many<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<WriteAck, Error>> {
        self.put_many_with(pairs, &CallOptions::new()).await
    }

    /// [`Client::put_many`] with options.
    pub async fn put_many_with<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
        options: &CallOptions,
    ) -> Vec<Result<WriteAck, Error>> {
        let pairs: Vec<(Bytes, Bytes)> = pairs.into_iter().map(|(k, v)| (k.into_bytes(), v.into_bytes())).collect();
        let count = pairs.len();
        write_many_result(self.submit(Command::PutMany { keyspace: self.keyspace, pairs }, options).await, count)
    }

    /// The cluster's map as this client knows it.
    pub async fn map(&self) -> Result<Arc<ClusterMap>, Error> {
        map(self.submit(Command::Map, &CallOptions::new()).await)
    }

    /// What this client has counted, together with its clones, and where the time of its calls went.
    pub async fn stats(&self) -> Result<SessionStats, Error> {
        stats(self.submit(Command::Stats, &CallOptions::new()).await)
    }

    /// How a node is, as its first store tells it: JSON text.
    pub async fn status(&self, node: NodeId) -> Result<String, Error> {
        self.store_status(StoreId { node, store: 0 }).await
    }

    /// How a store is: JSON text.
    pub async fn store_status(&self, store: StoreId) -> Result<String, Error> {
        status(self.submit(Command::Status { store }, &CallOptions::new()).await)
    }

    fn submit(&self, command: Command, options: &CallOptions) -> CallFuture<'_> {
        self.calls.submit(options.call(command))
    }
}

// What a completion is for each call. `None`: the driver is gone, with its runtime.

fn get_result(completion: Option<Completion>) -> Result<Option<Value>, Error> {
    match completion {
        Some(Completion::Get(result)) => result,
        _ => Err(Error::Closed { outcome: Outcome::NotApplied }),
    }
}

fn write_result(completion: Option<Completion>) -> Result<WriteAck, Error> {
    match completion {
        Some(Completion::Write(result)) => result,
        _ => Err(Error::Closed { outcome: Outcome::Unknown }),
    }
}

fn get_many_result(completion: Option<Completion>, count: usize) -> MultiGetResults {
    match completion {
        Some(Completion::GetMany(results)) => results,
        _ => MultiGetResults::failed(count, &Error::Closed { outcome: Outcome::NotApplied }),
    }
}

fn write_many_result(completion: Option<Completion>, count: usize) -> Vec<Result<WriteAck, Error>> {
    match completion {
        Some(Completion::WriteMany(results)) => results,
        _ => vec![Err(Error::Closed { outcome: Outcome::Unknown }); count],
    }
}

fn map(completion: Option<Completion>) -> Result<Arc<ClusterMap>, Error> {
    match completion {
        Some(Completion::Map(result)) => result,
        _ => Err(Error::Closed { outcome: Outcome::NotApplied }),
    }
}

fn stats(completion: Option<Completion>) -> Result<SessionStats, Error> {
    match completion {
        Some(Completion::Stats(result)) => result.map(|stats| *stats),
        _ => Err(Error::Closed { outcome: Outcome::NotApplied }),
    }
}

fn status(completion: Option<Completion>) -> Result<String, Error> {
    match completion {
        Some(Completion::Status(result)) => result,
        _ => Err(Error::Closed { outcome: Outcome::NotApplied }),
    }
}
