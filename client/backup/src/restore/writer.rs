//! Writes single values to a keyspace of any type.

use std::time::Duration;

use bytes::Bytes;
use ringkv::eventual::{Context, Counter, Lww, Resolve, Set, Siblings};
use ringkv::internal::{ClientExt, Detail, ErrorExt, while_held};
use ringkv::request::Request;
use ringkv::{Client, Error, Lock, Outcome};
use ringkv_wire::status::Status;

/// A batch of concurrent writes ends with this many keys, or this many bytes.
pub const BATCH_KEYS: usize = 4096;
pub const BATCH_BYTES: usize = 4 << 20;
/// The most writes in flight. A coordinator of eventual writes waits only 2 s for its peers, so it gets fewer.
const STRONG_WRITES_MAX: usize = 2048;
const EVENTUAL_WRITES_MAX: usize = 256;

/// Limits a write to the rest of the TTL of an optional lock. Returns an error if that has ended.
fn within<'a, T, O>(lock: Option<&Lock>, write: Request<'a, T, O>) -> Result<Request<'a, T, O>, Error> {
    match lock {
        None => Ok(write),
        Some(lock) if lock.remaining().is_zero() => Err(Detail::LockLost.into()),
        Some(lock) => Ok(while_held(write, lock)),
    }
}

/// Writes values to a keyspace of any type, for a restore or an import.
pub(crate) enum Writer {
    Strong(Client),
    Siblings(Siblings),
    Lww(Lww),
    Set(Set),
    Counter(Counter),
}

pub(crate) enum Written {
    Stored,
    Omitted,
}

impl Writer {
    /// Returns the writer of the keyspace `name`, to which `client` is bound. [`Writer::put_once`] reads a majority of
    /// the owners, or all if `reads_all`.
    pub async fn new(client: Client, name: &str, reads_all: bool) -> anyhow::Result<Writer> {
        let map = client.map().await?;
        let info = map.keyspace(name).ok_or_else(|| Error::from(Detail::NoKeyspace(name.to_owned())))?;
        let Some(setting) = info.eventual else { return Ok(Writer::Strong(client)) };
        // A keyspace with W = 1 would otherwise count as restored while a single node has the data.
        let pool = map.pool(info.pool).and_then(|pool| Some((pool.eventual?, pool.replicas)));
        let (majority, all) = pool.map_or((1, 1), |(pool, replicas)| (pool.majority(), pool.owners.min(replicas)));
        let readers = if reads_all { all } else { majority };
        let copies = majority.max(setting.write_quorum.unwrap_or(1));
        Ok(match setting.resolve {
            Resolve::Siblings => Writer::Siblings(client.siblings(name).await?.strict().r(readers).w(copies)),
            Resolve::Lww => Writer::Lww(client.lww(name).await?.strict().w(copies)),
            Resolve::Set => Writer::Set(client.set(name).await?.strict().w(copies)),
            Resolve::Counter => Writer::Counter(client.counter(name).await?.strict().r(readers).w(copies)),
        })
    }

    pub fn writes_max(&self) -> usize {
        if let Writer::Strong(_) = self { STRONG_WRITES_MAX } else { EVENTUAL_WRITES_MAX }
    }

    /// Like [`Writer::put`], but a repetition changes nothing: a sibling is added once, and a counter gets the
    /// difference to its present sum.
    pub async fn put_once(
        &self,
        key: Bytes,
        mut value: Bytes,
        ttl: Option<Duration>,
        lock: Option<&Lock>,
    ) -> Result<Written, Error> {
        match self {
            Writer::Siblings(all) if all.get(&key).await?.values.contains(&value) => return Ok(Written::Stored),
            Writer::Counter(counter) if let Ok(sum) = value[..].try_into() => {
                let difference = i128::from_le_bytes(sum).saturating_sub(counter.get(&key).await?.into());
                value = Bytes::copy_from_slice(&difference.to_le_bytes());
            }
            _ => {}
        }
        self.put(key, value, ttl, lock).await
    }

    /// Writes one value. That of a counter is the amount to add, as an `i128`.
    ///
    /// With a `lock`, the write ends with the lock's TTL, and the stores refuse it afterwards. A strong write then also
    /// leaves an existing key unchanged.
    pub async fn put(
        &self,
        key: Bytes,
        value: Bytes,
        ttl: Option<Duration>,
        lock: Option<&Lock>,
    ) -> Result<Written, Error> {
        let stored = match self {
            Writer::Strong(client) => {
                let put = client.put(key, value).ttl(ttl);
                let put = if lock.is_some() { put.if_absent() } else { put };
                let error = within(lock, put)?.await.err().filter(|error| !error.is_condition_failed());
                return error.filter(|error| error.outcome() != Outcome::Applied).map_or(Ok(Written::Stored), Err);
            }
            Writer::Siblings(siblings) => {
                within(lock, siblings.put(key.clone(), value.clone(), &Context::none()))?.await
            }
            Writer::Lww(lww) => within(lock, lww.put(key.clone(), value.clone()).ttl(ttl))?.await,
            Writer::Set(set) => within(lock, set.add(key.clone(), value.clone()))?.await,
            Writer::Counter(counter) => {
                let sum = value[..].try_into().ok().and_then(|sum| i128::from_le_bytes(sum).try_into().ok());
                let Some(sum) = sum else { return Ok(Written::Omitted) };
                within(lock, counter.add(key.clone(), sum))?.await
            }
        };
        match (stored, self) {
            (Err(error), _) if error.outcome() == Outcome::Applied => self.spread(key, error).await,
            (Err(error), _) if error.status() != Some(Status::ObjectFull) => Err(error),
            // The client may have repeated the write, and only the second copy did not fit.
            (Err(error), Writer::Siblings(all)) => {
                let is_stored = all.get(key).await.map_err(|_| error)?.values.contains(&value);
                Ok(if is_stored { Written::Stored } else { Written::Omitted })
            }
            (Err(_), _) => Ok(Written::Omitted),
            (Ok(_), _) => Ok(Written::Stored),
        }
    }

    /// Spreads a write that is stored on too few replicas, by read repair. Repeating it could apply it twice.
    ///
    /// A failure returns the write's own `error`, because that of the read would say "not applied".
    pub async fn spread(&self, key: Bytes, error: Error) -> Result<Written, Error> {
        let Some(&Detail::Underreplicated { wanted: copies, .. }) = error.detail() else { return Err(error) };
        let read = match self {
            Writer::Strong(_) => Ok(()),
            Writer::Siblings(siblings) => siblings.r(copies).get(key).await.map(drop),
            Writer::Lww(lww) => lww.r(copies).get(key).await.map(drop),
            Writer::Set(set) => set.r(copies).members(key).await.map(drop),
            Writer::Counter(counter) => counter.r(copies).get(key).await.map(drop),
        };
        read.map(|()| Written::Stored).map_err(|_| error)
    }
}
