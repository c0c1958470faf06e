//! What is measured: anything that gets and puts.

use std::future::Future;
use std::time::Instant;

use ::ringkv::SessionStats;
use bytes::Bytes;

use crate::workload::keys::Key;

#[cfg(feature = "etcd")]
mod etcd;
mod null;
mod redis;
mod ringkv;

#[cfg(feature = "etcd")]
pub use self::etcd::{Etcd, EtcdSource};
pub use self::redis::{Redis, RedisConnector};
pub use null::{NullConnector, NullTarget};

/// What a read found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionedValue<B> {
    /// The value.
    pub bytes: B,
    /// Log index of the write that made it, 0 when not known.
    pub version: u64,
}

impl VersionedValue<Bytes> {
    /// The same, borrowed.
    pub fn borrowed(&self) -> VersionedValue<&[u8]> {
        VersionedValue { bytes: &self.bytes, version: self.version }
    }
}

/// What came of reading a key.
pub type ReadResult<'a> = Result<Option<VersionedValue<&'a [u8]>>, Failure>;

/// What became of a call that did not succeed. For reads always `NotApplied`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// Surely not done.
    NotApplied,
    /// Done, but the answer is lost.
    Applied,
    /// Perhaps done, perhaps later.
    Unknown,
}

/// A store as the bench sees it: one client, of which each clone shares the connections. It stays on the thread that made it.
pub trait Target: Clone + 'static {
    /// The value of a key, `None` when absent.
    fn get(&self, key: Key) -> impl Future<Output = Result<Option<VersionedValue<Bytes>>, Failure>>;
    /// Sets a key; gives the version.
    fn put(&self, key: Key, value: Bytes) -> impl Future<Output = Result<u64, Failure>>;
    /// Removes a key, whether it is there or not; gives the version.
    fn delete(&self, key: Key) -> impl Future<Output = Result<u64, Failure>>;
    /// Reads many keys, and shows what came of each, in their order, with the time at which all were there; gives that time.
    fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> impl Future<Output = Instant>;
    /// What it counted so far, and where the time of its keys went, when it knows.
    fn stats(&self) -> impl Future<Output = Option<SessionStats>> {
        std::future::ready(None)
    }
    /// Sets many keys; gives their versions, in their order.
    fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Future<Output = impl Iterator<Item = Result<u64, Failure>>>;
}

/// A store that can be connected to, from any thread.
pub trait Connector: Clone + Send + 'static {
    /// Its clients.
    type Target: Target;
    /// Connects one more client.
    fn connect(&self) -> impl Future<Output = anyhow::Result<Self::Target>>;
}
