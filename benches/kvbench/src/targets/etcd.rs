//! The etcd target, through its gRPC API.
//!
//! A batch is sent as transactions of up to 128 operations. Reads are linearizable, which is etcd's default.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, GetOptions, KeyValue, KvClient, Txn, TxnOp, TxnOpResponse,
};

use crate::{CasResult, Connector, Expected, Failure, Key, PhaseKind, ReadResult, Rows, Target, VersionedValue};

/// etcd's default limit on the operations in one transaction (`--max-txn-ops`).
const TXN_OPS_MAX: usize = 128;

/// An etcd client that multiplexes concurrent calls over one connection.
#[derive(Clone)]
pub struct Etcd {
    client: KvClient,
}

fn read_failed(error: &Error) -> Failure {
    crate::record_error(error);
    Failure::NotApplied
}

/// Classifies a failed write. Its outcome is always treated as unknown.
fn write_failed(error: &Error) -> Failure {
    crate::record_error(error);
    Failure::Unknown
}

fn to_value(pair: &KeyValue) -> VersionedValue<Bytes> {
    VersionedValue {
        bytes: Bytes::copy_from_slice(pair.value()),
        version: u64::try_from(pair.mod_revision()).unwrap_or_default(),
    }
}

fn revision(header: Option<&etcd_client::ResponseHeader>) -> u64 {
    header.and_then(|header| u64::try_from(header.revision()).ok()).unwrap_or_default()
}

impl Target for Etcd {
    async fn get(&self, key: Key) -> Result<Option<VersionedValue<Bytes>>, Failure> {
        let got = self.client.clone().get(key, None).await.map_err(|error| read_failed(&error))?;
        Ok(got.kvs().first().map(to_value))
    }

    async fn put(&self, key: Key, value: Bytes) -> Result<u64, Failure> {
        let put = self.client.clone().put(key, value, None).await.map_err(|error| write_failed(&error))?;
        Ok(revision(put.header()))
    }

    async fn delete(&self, key: Key) -> Result<u64, Failure> {
        let deleted = self.client.clone().delete(key, None).await.map_err(|error| write_failed(&error))?;
        Ok(revision(deleted.header()))
    }

    async fn get_many(
        &self,
        keys: impl ExactSizeIterator<Item = Key>,
        mut on_result: impl FnMut(Instant, ReadResult<'_>),
    ) -> Instant {
        let mut replies = Vec::with_capacity(keys.len());
        for chunk in keys.collect::<Vec<_>>().chunks(TXN_OPS_MAX) {
            let gets: Vec<TxnOp> = chunk.iter().map(|key| TxnOp::get(*key, None)).collect();
            match self.client.clone().txn(Txn::new().and_then(gets)).await {
                Ok(done) => replies.extend(done.op_responses().into_iter().map(|reply| match reply {
                    TxnOpResponse::Get(got) => Ok(got.kvs().first().map(to_value)),
                    _ => Err(Failure::NotApplied),
                })),
                Err(error) => replies.extend(chunk.iter().map(|_| Err(read_failed(&error)))),
            }
        }
        let completed = Instant::now();
        for reply in &replies {
            on_result(
                completed,
                reply.as_ref().map(|found| found.as_ref().map(VersionedValue::borrowed)).map_err(|failure| *failure),
            );
        }
        completed
    }

    async fn put_many(&self, pairs: Vec<(Key, Bytes)>) -> impl Iterator<Item = Result<u64, Failure>> {
        let mut replies = VecDeque::with_capacity(pairs.len());
        for chunk in pairs.chunks(TXN_OPS_MAX) {
            // etcd rejects a transaction that writes the same key twice.
            let distinct: BTreeMap<&Key, &Bytes> = chunk.iter().map(|(key, value)| (key, value)).collect();
            let puts = distinct.into_iter().map(|(key, value)| TxnOp::put(*key, value.clone(), None));
            let done = self.client.clone().txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await;
            let reply = done.map(|done| revision(done.header())).map_err(|error| write_failed(&error));
            replies.extend(chunk.iter().map(|_| reply));
        }
        replies.into_iter()
    }

    async fn compare_and_set(&self, key: Key, expected: &Expected, value: Bytes) -> CasResult {
        let condition = match expected {
            // An absent key has the revision 0.
            Expected::Absent => Compare::mod_revision(key, CompareOp::Equal, 0),
            Expected::Version(version) => Compare::mod_revision(key, CompareOp::Equal, version.cast_signed()),
            Expected::Value(old) => Compare::value(key, CompareOp::Equal, old.clone()),
        };
        let read = TxnOp::get(key, Some(GetOptions::new().with_keys_only()));
        let txn = Txn::new().when([condition]).and_then([TxnOp::put(key, value, None)]).or_else([read]);
        let done = self.client.clone().txn(txn).await.map_err(|error| write_failed(&error))?;
        Ok(match done.op_responses().first() {
            Some(TxnOpResponse::Get(got)) => Err(got.kvs().first().map(|pair| to_value(pair).version)),
            _ => Ok(revision(done.header())),
        })
    }

    async fn scan(&self, start: Key, end: Key, limit: u64) -> Result<Rows, Failure> {
        let options = GetOptions::new().with_range(end).with_limit(limit.cast_signed());
        let got = self.client.clone().get(start, Some(options)).await.map_err(|error| read_failed(&error))?;
        Ok(got.kvs().iter().map(|pair| (Bytes::copy_from_slice(pair.key()), to_value(pair))).collect())
    }

    /// etcd has no increment, so a transfer is a read of both accounts and a write that depends on their revisions.
    async fn transfer(&self, from: Key, to: Key, amount: i64) -> Result<u64, Failure> {
        let mut conflicts = 0;
        loop {
            let gets = Txn::new().and_then([TxnOp::get(from, None), TxnOp::get(to, None)]);
            let read = self.client.clone().txn(gets).await.map_err(|error| read_failed(&error))?;
            let mut unchanged = Vec::new();
            let mut puts = Vec::new();
            for (reply, (key, change)) in read.op_responses().into_iter().zip([(from, -amount), (to, amount)]) {
                let TxnOpResponse::Get(got) = reply else { return Err(Failure::NotApplied) };
                let pair = got.kvs().first();
                let balance = pair.and_then(|pair| str::from_utf8(pair.value()).ok()?.parse::<i64>().ok()).unwrap_or(0);
                unchanged.push(Compare::mod_revision(key, CompareOp::Equal, pair.map_or(0, KeyValue::mod_revision)));
                puts.push(TxnOp::put(key, balance.saturating_add(change).to_string(), None));
            }
            let write = Txn::new().when(unchanged).and_then(puts);
            if self.client.clone().txn(write).await.map_err(|error| write_failed(&error))?.succeeded() {
                return Ok(conflicts);
            }
            conflicts += 1;
        }
    }
}

/// Connects to etcd.
#[derive(Clone)]
pub struct EtcdConnector {
    endpoints: Vec<String>,
    timeout: Duration,
}

impl EtcdConnector {
    /// Creates a connector for a comma-separated list of `HOST:PORT` endpoints.
    pub fn new(endpoints: &str, timeout: Duration) -> EtcdConnector {
        let endpoints = endpoints.split(',').map(|endpoint| endpoint.trim_end_matches('/').to_owned());
        EtcdConnector { endpoints: endpoints.collect(), timeout }
    }

    /// Returns etcd's version and member count.
    ///
    /// # Errors
    /// Returns an error if etcd cannot be reached.
    pub async fn server_info(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let mut client = self.client().await?;
        let status = client.status().await.context("fetching etcd's status")?;
        let members = client.member_list().await.context("fetching etcd's member list")?.members().len();
        let info = [("etcd", status.version().to_owned()), ("etcd members", members.to_string())];
        Ok(info.map(|(name, text)| (name.to_owned(), text)).into())
    }

    async fn client(&self) -> anyhow::Result<Client> {
        let options = ConnectOptions::new().with_connect_timeout(self.timeout).with_timeout(self.timeout);
        Client::connect(&self.endpoints, Some(options)).await.context("connecting to etcd")
    }
}

impl Connector for EtcdConnector {
    type Target = Etcd;

    fn refusal(kind: PhaseKind) -> Option<&'static str> {
        match kind {
            PhaseKind::Increment => Some("etcd has no increment"),
            PhaseKind::Lock => Some("kvbench does not use etcd's locks"),
            PhaseKind::ListAppend => Some("etcd has no append"),
            _ => None,
        }
    }

    async fn connect(&self) -> anyhow::Result<Etcd> {
        Ok(Etcd { client: self.client().await?.kv_client() })
    }
}
