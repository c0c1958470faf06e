//! Opens new calls, checks the limits on memory and on load, and passes each call to the queue for its kind.

use super::handlers::SubmitHandler;
use crate::call::eventual::{EventualCall, EventualOp};
use crate::call::get::ReadKey;
use crate::call::keys::Keys;
use crate::call::queued_key::QueuedKey;
use crate::call::table::{CallTimes, Payload};
use crate::call::{CallId, Completion, KEY_OVERHEAD_BYTES, SMALL_BYTES_MAX};
use crate::error::Error;
use ringkv_wire::entry::{OpKind, Operation};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::client::ReadLevel;
use smallvec::SmallVec;

/// The memory limit of large calls, as a multiple of that of small calls.
const LARGE_LIMIT_FACTOR: usize = 4;

impl SubmitHandler<'_> {
    /// Like [`Self::submit_read`] for one key. A valid key needs no bookkeeping for keys that fail one by one.
    #[inline(always)]
    pub(super) fn submit_get(
        &mut self,
        keyspace: KeyspaceId,
        key: ReadKey,
        level: ReadLevel,
        times: CallTimes,
    ) -> CallId {
        let Some(s) = self.shards.shard_of_valid_get(self.map, keyspace, &key) else {
            return self.submit_read(keyspace, key.into(), Completion::Get(Ok(None)), level, times);
        };
        let bytes = key.len() + KEY_OVERHEAD_BYTES;
        let call = self.calls.open_get(self.shards[s].id, keyspace, key, level, bytes, times);
        match self.check_capacity(call, bytes) {
            Ok(()) => self.shards.push(s, QueuedKey::read(call, 0, level)),
            Err(error) => self.calls.fail(call, 0, error),
        }
        call
    }

    pub(super) fn submit_read(
        &mut self,
        keyspace: KeyspaceId,
        keys: Keys,
        results: Completion,
        level: ReadLevel,
        times: CallTimes,
    ) -> CallId {
        let bytes = keys.bytes() + keys.len() * KEY_OVERHEAD_BYTES;
        let call =
            self.calls.open(Payload::Read(keyspace, keys, level), results, bytes, times, self.map.initial_cause());
        let overloaded = self.check_capacity(call, bytes).err();
        self.routes().route_read(call, keyspace, level, overloaded.as_ref());
        call
    }

    /// Opens a call with one slot in `results` per item of `ops`. An item that is an error fails at once.
    #[inline]
    pub(super) fn submit_writes(
        &mut self,
        results: Completion,
        ops: impl ExactSizeIterator<Item = Result<Operation, Error>>,
        times: CallTimes,
    ) -> CallId {
        let count = ops.len() as u32;
        let mut bytes = 0;
        let mut invalid = Vec::new();
        let mut valid = SmallVec::with_capacity(ops.len());
        for (at, op) in (0..).zip(ops) {
            let op = op.unwrap_or_else(|error| {
                invalid.push((at, error));
                let (keyspace, key, value) = Default::default();
                Operation { seq: 0, expiry_ms: 0, keyspace, kind: OpKind::Delete, key, value }
            });
            bytes += op.key.len() + op.value.len() + KEY_OVERHEAD_BYTES;
            valid.push(op);
        }
        let call = self.calls.open(Payload::Write(valid), results, bytes, times, self.map.initial_cause());
        let capacity = self.check_capacity(call, bytes);
        let mut invalid = invalid.into_iter().peekable();
        for at in 0..count {
            match invalid.next_if(|(index, _)| *index == at).map(|(_, error)| error).or_else(|| capacity.clone().err())
            {
                None if self.defer_write(times.start_ns, call, at, bytes) => {}
                None => self.routes().route(QueuedKey::write(call, at)),
                Some(error) => self.calls.fail(call, at, error),
            }
        }
        call
    }

    /// Like [`Self::submit_eventual`] for the get of a last-writer-wins value. A valid one needs no allocation.
    #[inline]
    pub(super) fn submit_last_write(
        &mut self,
        keyspace: KeyspaceId,
        key: ReadKey,
        quorum: Option<u8>,
        times: CallTimes,
    ) -> CallId {
        let Some(shard) = self.eventual_routes().shard_of_valid_last_write(keyspace, &key, quorum) else {
            return self.submit_eventual(EventualCall::last_write(keyspace, &key, quorum), times);
        };
        let bytes = key.len() + KEY_OVERHEAD_BYTES;
        let call = self.calls.open_get(shard, keyspace, key, ReadLevel::Any, bytes, times);
        match self.check_capacity(call, bytes) {
            Ok(()) => self.eventual_routes().start_last_write(call, shard, keyspace, quorum, bytes),
            Err(error) => self.calls.fail(call, 0, error),
        }
        call
    }

    pub(super) fn submit_eventual(&mut self, request: Box<EventualCall>, times: CallTimes) -> CallId {
        let results = match request.op {
            EventualOp::LastWrite => Completion::Get(Ok(None)),
            _ => Completion::Eventual(Err(Error::PLACEHOLDER)),
        };
        let bytes = request.bytes();
        let call = self.calls.open(Payload::Eventual(request), results, bytes, times, self.map.initial_cause());
        match self.check_capacity(call, bytes) {
            Ok(()) if self.defer_write(times.start_ns, call, 0, bytes) => {}
            Ok(()) => self.eventual_routes().start(call),
            Err(error) => self.calls.fail(call, 0, error),
        }
        call
    }

    /// Checks the limits after `call` was added with `bytes` bytes. A call that is the only one of its size class
    /// passes the memory limit, because a retry could never succeed otherwise.
    #[inline]
    pub(super) fn check_capacity(&mut self, call: CallId, bytes: usize) -> Result<(), Error> {
        let is_large = bytes > SMALL_BYTES_MAX;
        let held = self.calls.pending_bytes()[usize::from(is_large)] + self.member.others_bytes(is_large);
        let limit = self.config.pending_bytes_max.saturating_mul(if is_large { LARGE_LIMIT_FACTOR } else { 1 });
        if held > limit && held > bytes {
            return Err(Error::Overloaded { held, limit });
        }
        if self.calls.overload.is_watching() { self.check_load(call) } else { Ok(()) }
    }

    #[cold]
    fn check_load(&mut self, call: CallId) -> Result<(), Error> {
        self.calls.join_queue(call, true, |keyspace, key| self.shards.store_of(keyspace, key))
    }
}
