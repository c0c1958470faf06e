//! The target for an eventual keyspace of ringkv, through the public client.
//!
//! | Type | Get | Put | Delete |
//! |---|---|---|---|
//! | lww | get | put | delete |
//! | siblings | the first value | get, and put with the context | get, and delete with the context |
//! | set | the first element | adds the value | reads, and removes each element |
//! | counter | the sum | adds 1 | not offered |

use std::time::Instant;

use anyhow::{bail, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::eventual::{Counter, Lww, Resolve, Set, Siblings, Stored};
use ringkv::stats::SessionStats;
use ringkv::{Builder, Client, Error};
use ringkv_wire::limits::OBJECT_BYTES_MAX;

use crate::{
    CasResult, Connector, Expected, Failure, Key, PhaseKind, ReadResult, Target, VersionedValue, Workload, Ycsb,
};

/// Creates clients of an eventual keyspace.
#[derive(Clone, Debug)]
pub struct EventualConnector {
    /// The settings of each client.
    pub builder: Builder,
    /// The name of the keyspace.
    pub keyspace: String,
    /// The keyspace's type.
    pub resolve: Resolve,
    /// R, from 1 to N.
    pub read_quorum: u8,
    /// W, from 1 to N.
    pub write_quorum: u8,
    /// Whether only replicas count toward W.
    pub is_strict: bool,
}

impl EventualConnector {
    /// Checks that the keyspace can run `workload`.
    ///
    /// # Errors
    /// Names the first phase or parameter that does not fit the keyspace's type.
    pub fn check(&self, workload: &Workload) -> anyhow::Result<()> {
        let keyspace = &self.keyspace;
        let is_counter = self.resolve == Resolve::Counter;
        for phase in &workload.phases {
            let reason = match phase.kind {
                PhaseKind::Cas | PhaseKind::Lock => "an eventual keyspace has no conditional writes",
                PhaseKind::Scan | PhaseKind::Ycsb(Ycsb::E) => "an eventual keyspace has no scans",
                kind if kind.uses_transactions() => "an eventual keyspace has no transactions",
                PhaseKind::Increment if !is_counter => "it was not created with `--resolve counter`",
                _ => continue,
            };
            bail!("cannot run the phase {} on keyspace {keyspace}: {reason}; leave the phase out", phase.kind.name());
        }
        ensure!(
            !(is_counter && workload.has_deletes()),
            "the counters of keyspace {keyspace} cannot be deleted; leave out the phase delete and --deletes-percent"
        );
        ensure!(
            !is_counter || workload.value_bytes == Workload::default().value_bytes,
            "the counters of keyspace {keyspace} have no value size; omit --value-bytes"
        );
        ensure!(
            workload.value_bytes <= OBJECT_BYTES_MAX,
            "value-bytes is {}, but the maximum in the eventual keyspace {keyspace} is {OBJECT_BYTES_MAX}",
            workload.value_bytes
        );
        Ok(())
    }
}

impl Connector for EventualConnector {
    type Target = Eventual;

    async fn connect(&self) -> anyhow::Result<Eventual> {
        let client = self.builder.clone().connect().await?;
        // The handle types share no trait.
        macro_rules! open {
            ($method:ident) => {{
                let handle = client.$method(&self.keyspace).await?.r(self.read_quorum).w(self.write_quorum);
                if self.is_strict { handle.strict() } else { handle }
            }};
        }
        let handle = match self.resolve {
            Resolve::Siblings => Handle::Siblings(open!(siblings)),
            Resolve::Lww => Handle::Lww(open!(lww)),
            Resolve::Set => Handle::Set(open!(set)),
            Resolve::Counter => Handle::Counter(open!(counter)),
        };
        Ok(Eventual { client, handle })
    }
}

/// A client of an eventual keyspace. All versions that it reports are 0.
#[derive(Clone, Debug)]
pub struct Eventual {
    client: Client,
    handle: Handle,
}

#[derive(Clone, Debug)]
enum Handle {
    Siblings(Siblings),
    Lww(Lww),
    Set(Set),
    Counter(Counter),
}

fn version(reply: Result<Stored, Error>) -> Result<u64, Failure> {
    reply.map(|_| 0).map_err(|error| Failure::from(&error))
}

/// Replaces all values of `key`. Without the read, each put would add a sibling until the key is full.
async fn replace(siblings: &Siblings, key: Key, value: Option<Bytes>) -> Result<Stored, Error> {
    let seen = siblings.get(key).await?;
    match value {
        Some(value) => siblings.put(key, value, &seen.context).await,
        None => siblings.delete(key, &seen.context).await,
    }
}

async fn clear(set: &Set, key: Key) -> Result<u64, Failure> {
    let seen = set.members(key).await.map_err(|error| Failure::from(&error))?;
    let removals = join_all(seen.values.into_iter().map(|element| set.remove(key, element, &seen.context))).await;
    removals.into_iter().try_fold(0, |_, reply| version(reply))
}

impl Target for Eventual {
    async fn stats(&self) -> Option<SessionStats> {
        self.client.stats().await.ok()
    }

    fn holds_counters(&self) -> bool {
        matches!(self.handle, Handle::Counter(_))
    }

    async fn get(&self, key: Key) -> Result<Option<VersionedValue<Bytes>>, Failure> {
        let value = match &self.handle {
            Handle::Siblings(siblings) => siblings.get(key).await.map(|seen| seen.values.into_iter().next()),
            Handle::Lww(lww) => lww.get(key).await,
            Handle::Set(set) => set.members(key).await.map(|seen| seen.values.into_iter().next()),
            Handle::Counter(counter) => counter.get(key).await.map(|sum| (sum != 0).then(|| sum.to_string().into())),
        };
        Ok(value.map_err(|error| Failure::from(&error))?.map(|bytes| VersionedValue { bytes, version: 0 }))
    }

    async fn put(&self, key: Key, value: Bytes) -> Result<u64, Failure> {
        version(match &self.handle {
            Handle::Siblings(siblings) => Box::pin(replace(siblings, key, Some(value))).await,
            Handle::Lww(lww) => lww.put(key, value).await,
            Handle::Set(set) => set.add(key, value).await,
            Handle::Counter(counter) => counter.add(key, 1).await,
        })
    }

    async fn delete(&self, key: Key) -> Result<u64, Failure> {
        match &self.handle {
            Handle::Siblings(siblings) => version(Box::pin(replace(siblings, key, None)).await),
            Handle::Lww(lww) => version(lww.delete(key).await),
            Handle::Set(set) => Box::pin(clear(set, key)).await,
            Handle::Counter(_) => crate::unsupported("deletes").await,
        }
    }

    // The client puts concurrent calls for one shard into one request.
    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        mut on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> Instant {
        let replies = join_all(keys.map(|key| self.get(key))).await;
        let completed = Instant::now();
        for reply in &replies {
            let found = reply.as_ref().map(|found| found.as_ref().map(VersionedValue::borrowed));
            on_result(completed, found.map_err(|failure| *failure));
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        join_all(pairs.into_iter().map(|(key, value)| self.put(key, value))).await.into_iter()
    }

    /// Only YCSB F gets here. Its write has no condition, as in YCSB's own client.
    async fn compare_and_set(&self, key: Key, _expected: &Expected, value: Bytes) -> CasResult {
        self.put(key, value).await.map(Ok)
    }

    /// An increment does not return its sum, which only a history would need.
    async fn increment(&self, key: Key) -> Result<(i64, u64), Failure> {
        self.put(key, Bytes::new()).await.map(|version| (0, version))
    }
}
