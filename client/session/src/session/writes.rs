//! Turns write calls into operations, and checks their limits before anything is sent.

pub(super) mod large;

use super::check_key;
use crate::error::Error;
use bytes::Bytes;
use ringkv_wire::command::{Action, Command, Step, TtlChange};
use ringkv_wire::entry::{OpKind, Operation};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::transaction::Transaction;

/// Returns a put or a delete without a token.
#[inline]
pub(super) fn plain(keyspace: KeyspaceId, kind: OpKind, key: Bytes, value: Bytes) -> Result<Operation, Error> {
    check_key(&key)?;
    if value.len() > limits::VALUE_BYTES_MAX {
        return Err(Error::ValueSize { bytes: value.len() });
    }
    Ok(Operation { seq: 0, expiry_ms: 0, keyspace, kind, key, value })
}

/// Returns a plain put, or a command if the put has a TTL.
#[inline]
pub(super) fn put(keyspace: KeyspaceId, key: Bytes, value: Bytes, ttl_ms: Option<u64>) -> Result<Operation, Error> {
    if ttl_ms.is_none() {
        return plain(keyspace, OpKind::Put, key, value);
    }
    let steps = vec![Step { key, action: Action::Put(value), ttl: TtlChange::Clear }];
    atomic(keyspace, Command { conditions: Vec::new(), steps }, ttl_ms)
}

/// Returns the operation that carries `command`. See [`crate::Call::ttl_ms`] for the effect of `ttl_ms`.
pub(super) fn atomic(keyspace: KeyspaceId, mut command: Command, ttl_ms: Option<u64>) -> Result<Operation, Error> {
    set_default_ttl(&mut command, ttl_ms);
    self::command(keyspace, &command)
}

pub(super) fn set_default_ttl(command: &mut Command, ttl_ms: Option<u64>) {
    for step in &mut command.steps {
        step.ttl = match (&step.action, step.ttl, ttl_ms) {
            (Action::Put(_), TtlChange::Clear, Some(ms)) => TtlChange::Set(ms),
            (Action::Increment(_) | Action::Append(_), TtlChange::Keep, Some(ms)) => TtlChange::SetIfNone(ms),
            (_, own, _) => own,
        };
    }
}

pub(super) fn command(keyspace: KeyspaceId, command: &Command) -> Result<Operation, Error> {
    command.validate()?;
    let (key, value) = command.encode();
    Ok(Operation { seq: 0, expiry_ms: 0, keyspace, kind: OpKind::Command, key, value })
}

/// Returns the transaction that must replace an operation, because its keys have different routing keys in `map`. They
/// may be in one shard today, but a split could separate them.
pub(super) fn as_transaction(map: &ClusterMap, op: &Operation) -> Option<Transaction> {
    if op.weight().keys == 1 {
        return None;
    }
    // The caller reports a keyspace that is unknown or eventual.
    let info = map.keyspaces.iter().find(|info| info.id == op.keyspace && info.eventual.is_none())?;
    let command = Command::decode(&op.key, op.value.clone()).ok()?;
    command.foreign_key(info.routing)?;
    Some(Transaction { commands: vec![(op.keyspace, command)], ranges: Vec::new() })
}
