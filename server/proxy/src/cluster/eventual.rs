//! Databases whose keyspace is eventual. The proxy serves the last-writer-wins type, whose keys have one value.
//!
//! Such a keyspace has no conditions, transactions or key order. Only reads, plain sets and deletes run.

use super::Job;
use super::failure::Failure;
use crate::commands::Op;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use ringkv::Error;
use ringkv::eventual::{Lww, Resolve};
use ringkv::internal::Detail;
use ringkv_wire::limits::{EVENTUAL_KEY_BYTES_MAX, OBJECT_BYTES_MAX};
use ringkv_wire::value::Value;
use std::time::Duration;

/// Maximum number of concurrent gets of one batch. The size of their values is unknown, up to 1 MiB each.
const GETS_MAX: usize = 32;
/// The longest wait for a call on which a command does not depend. It must not delay a write during a partition.
pub const OPTIONAL_CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the error for a command that the eventual keyspace `name` does not offer.
pub fn refusal(name: &str, resolve: Resolve) -> Failure {
    Failure::Unsupported(match resolve {
        Resolve::Lww => format!(
            "here: keyspace {name} is eventual, and offers only reads of keys, SET without options, MSET and DEL; use \
             a strong keyspace for conditions, expiry, counters, scripts, transactions and scans"
        ),
        _ => format!(
            "here: keyspace {name} is eventual with the type {resolve}, which the proxy does not serve; use kvctl, the \
             Rust client, or a keyspace that was created with `--resolve lww`"
        ),
    })
}

/// Checks that the eventual keyspace `name` can run all of `job`.
///
/// # Errors
/// If the keyspace does not offer the command, or a key or a value is too long.
pub fn check(job: &Job, name: &str, resolve: Resolve) -> Result<(), Failure> {
    let op = match (job, resolve) {
        (Job::Op(op), Resolve::Lww) if op.is_lookup() || matches!(op, Op::Set(_) | Op::Remove(_)) => op,
        _ => return Err(refusal(name, resolve)),
    };
    if let Some(bytes) = op.keys().map(Bytes::len).find(|bytes| *bytes > EVENTUAL_KEY_BYTES_MAX) {
        return Err(Error::from(Detail::EventualKeySize { bytes }).into());
    }
    let too_long = op.values().map(Bytes::len).find(|bytes| *bytes > OBJECT_BYTES_MAX);
    too_long.map_or(Ok(()), |bytes| Err(Error::from(Detail::EventualValueSize { bytes }).into()))
}

/// Reads `keys`, and returns one result for each. Once the values exceed `max_bytes`, the remaining keys get
/// [`Detail::ResultLimit`].
pub async fn get_many(lww: &Lww, keys: &[&Bytes], max_bytes: usize) -> Vec<Result<Option<Value>, Error>> {
    let mut replies = stream::iter(keys).map(|key| lww.get_with_ttl(Bytes::clone(key))).buffered(GETS_MAX);
    let mut results = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    let mut rest = Error::from(Detail::ResultLimit);
    while bytes <= max_bytes
        && let Some(reply) = replies.next().await
    {
        bytes += reply.as_ref().map_or(0, |value| value.as_ref().map_or(0, |(value, _)| value.len()));
        results.push(reply.map(|value| value.map(|(value, ttl)| Value { value, version: 0, ttl })));
        // If the cluster does not answer, each further group of keys would take another timeout.
        let group = results.last_chunk::<GETS_MAX>();
        if let Some([Err(error), ..]) = group.filter(|group| group.iter().all(Result::is_err)) {
            rest = error.clone();
            break;
        }
    }
    results.resize(keys.len(), Err(rest));
    results
}

/// Sets each of `pairs`, whose keys are distinct.
pub async fn put_many(lww: &Lww, pairs: Vec<(Bytes, Bytes)>) -> Vec<Result<(), Error>> {
    join_all(pairs.into_iter().map(async |(key, value)| lww.put(key, value).await.map(drop))).await
}

/// Deletes `keys`, and returns for each key whether a read has found it, or `None` if that read has failed.
///
/// The proxy deletes an absent key too, because the replicas that it has read may lack the newest write.
pub async fn remove_many(lww: &Lww, keys: &[Bytes]) -> Vec<Result<Option<bool>, Error>> {
    let mut existed = Vec::with_capacity(keys.len());
    let exists = async |key: &Bytes| lww.get(key).timeout(OPTIONAL_CALL_TIMEOUT).await.map(|value| value.is_some());
    let mut reads = std::pin::pin!(stream::iter(keys).map(exists).buffered(GETS_MAX));
    while let Some(Ok(exists)) = reads.next().await {
        existed.push(Some(exists));
    }
    existed.resize(keys.len(), None);
    join_all(keys.iter().zip(existed).map(async |(key, existed)| lww.delete(key.clone()).await.map(|_| existed))).await
}
