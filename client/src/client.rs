//! The handle that applications hold.

use crate::bytes::IntoBytes;
use crate::desk::{Answer, Calls};
use crate::options::CallOptions;
use crate::{Answers, Builder, ClusterMap, Error, KeyspaceId, NodeId, Outcome, SessionStats, StoreId, Value, Written};
use bytes::Bytes;
use futures_util::FutureExt;
use ringkv_session::{Ask, Completion, Keys};
use std::sync::Arc;

/// A client of one keyspace. Cheap to clone: clones share connections, and calls made through any of them travel together.
#[derive(Clone, Debug)]
pub struct Client {
    calls: Calls,
    keyspace: KeyspaceId,
}

impl Client {
    /// Settings of a client to be: at least [`Builder::seeds`], then [`Builder::connect`].
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub(crate) fn new(calls: Calls, keyspace: KeyspaceId) -> Client {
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
        self.get_with(key, &CallOptions::USUAL)
    }

    /// [`Client::get`] with options.
    pub fn get_with(
        &self,
        key: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<Option<Value>, Error>> {
        self.ask(Ask::Get { keyspace: self.keyspace, key: key.into_bytes() }, options).map(got)
    }

    /// Sets a key. When it returns `Ok`, a majority of the key's replicas have it on disk.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> impl Future<Output = Result<Written, Error>> {
        self.put_with(key, value, &CallOptions::USUAL)
    }

    /// [`Client::put`] with options.
    pub fn put_with(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<Written, Error>> {
        let (keyspace, key, value) = (self.keyspace, key.into_bytes(), value.into_bytes());
        self.ask(Ask::Put { keyspace, key, value }, options).map(written)
    }

    /// Removes a key, whether it is there or not.
    pub fn delete(&self, key: impl IntoBytes) -> impl Future<Output = Result<Written, Error>> {
        self.delete_with(key, &CallOptions::USUAL)
    }

    /// [`Client::delete`] with options.
    pub fn delete_with(
        &self,
        key: impl IntoBytes,
        options: &CallOptions,
    ) -> impl Future<Output = Result<Written, Error>> {
        self.ask(Ask::Delete { keyspace: self.keyspace, key: key.into_bytes() }, options).map(written)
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
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Answers {
        self.get_many_with(keys, &CallOptions::new()).await
    }

    /// [`Client::get_many`] with options.
    pub async fn get_many_with<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &CallOptions,
    ) -> Answers {
        let keys: Keys = keys.into_iter().collect();
        let count = keys.len();
        got_many(self.ask(Ask::GetMany { keyspace: self.keyspace, keys }, options).await, count)
    }

    /// Sets many keys: for each, in the order given, its own result. They are not one transaction. Of a key given twice
    /// either value may last.
    pub async fn put_many<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<Written, Error>> {
        self.put_many_with(pairs, &CallOptions::new()).await
    }

    /// [`Client::put_many`] with options.
    pub async fn put_many_with<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
        options: &CallOptions,
    ) -> Vec<Result<Written, Error>> {
        let pairs: Vec<(Bytes, Bytes)> = pairs.into_iter().map(|(k, v)| (k.into_bytes(), v.into_bytes())).collect();
        let count = pairs.len();
        written_many(self.ask(Ask::PutMany { keyspace: self.keyspace, pairs }, options).await, count)
    }

    /// The cluster's map as this client knows it.
    pub async fn map(&self) -> Result<Arc<ClusterMap>, Error> {
        map(self.ask(Ask::Map, &CallOptions::new()).await)
    }

    /// What this client has counted, together with its clones, and where the time of its calls went.
    pub async fn stats(&self) -> Result<SessionStats, Error> {
        stats(self.ask(Ask::Stats, &CallOptions::new()).await)
    }

    /// How a node is, as its first store tells it: JSON text.
    pub async fn status(&self, node: NodeId) -> Result<String, Error> {
        self.store_status(StoreId { node, store: 0 }).await
    }

    /// How a store is: JSON text.
    pub async fn store_status(&self, store: StoreId) -> Result<String, Error> {
        status(self.ask(Ask::Status { store }, &CallOptions::new()).await)
    }

    fn ask(&self, ask: Ask, options: &CallOptions) -> Answer<'_> {
        self.calls.make(options.call(ask))
    }
}

// What a completion is for each call. `None`: the driver is gone, with its runtime.

fn got(completion: Option<Completion>) -> Result<Option<Value>, Error> {
    match completion {
        Some(Completion::Got(result)) => result,
        _ => Err(Error::Closed { outcome: Outcome::NotApplied }),
    }
}

fn written(completion: Option<Completion>) -> Result<Written, Error> {
    match completion {
        Some(Completion::Written(result)) => result,
        _ => Err(Error::Closed { outcome: Outcome::Unknown }),
    }
}

fn got_many(completion: Option<Completion>, count: usize) -> Answers {
    match completion {
        Some(Completion::GotMany(answers)) => answers,
        _ => Answers::failed(count, &Error::Closed { outcome: Outcome::NotApplied }),
    }
}

fn written_many(completion: Option<Completion>, count: usize) -> Vec<Result<Written, Error>> {
    match completion {
        Some(Completion::WrittenMany(results)) => results,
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
