//! Serves a get at R = 1 on arrival, by copying its objects from memory directly into the connection's buffer.
//!
//! This path never rejects a request and never waits. In any such case it leaves no output, and the get becomes a job.

use super::input::STEP_BYTES;
use crate::host::StoreDisk;
use crate::metrics::Operation;
use crate::store::handlers::EventualHandler;
use crate::store::meter::Access;
use crate::store::net::ReplyTo;
use bytes::Bytes;
use ringkv_core::eventual::SoleRead;
use ringkv_storage::tree::{Lookup, LookupKey, Tree};
use ringkv_wire::eventual::in_place::{ObjectKeys, split_get};
use ringkv_wire::eventual::log::OBJECTS;
use ringkv_wire::eventual::request::{OpResult, Reply};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::Now;
use ringkv_wire::status::Status;
use std::cell::Cell;

/// The size of the largest request that is served in place. It bounds the buffer that the store keeps for the keys.
const REQUEST_BYTES_MAX: usize = 64 << 10;

impl EventualHandler<'_> {
    /// Answers the request in `body`, or returns `None` if it needs a job.
    pub(super) fn get_in_place(&mut self, now: Now, reply_to: ReplyTo, body: &Bytes) -> Option<()> {
        let (request, encoded_keys) = split_get(body).filter(|_| body.len() <= REQUEST_BYTES_MAX)?;
        let is_stopped = self.eventual.is_stopped || self.env.failed.is_some() || self.env.is_awaiting_reset();
        let is_backlogged = self.net.conns.is_backlogged(&self.env.host, reply_to.conn);
        if is_stopped || is_backlogged || self.net.is_overdue(now, reply_to.conn, &request.header) {
            return None;
        }
        let shard = request.header.shard;
        let mut header = self.reply_header(shard, reply_to);
        let state = self.shards.eventual.get_mut(&shard).filter(|it| it.generation == request.header.generation)?;
        let replica = state.replica.replica().filter(|_| !state.replica.is_retiring)?;
        let mut read = replica.begin_sole_read(&self.env.map, &request)?;
        let keys = self.eventual.keys.decode(request.keyspace, encoded_keys)?;
        if !keys.tree_keys().all(|key| replica.owns(key)) {
            return None;
        }

        let count = keys.tree_keys().len();
        header.store_us = reply_to.elapsed_us(self.env.host.boot_ns());
        let reply = Reply { header, copies: 1, quorum: 1, now_ms: now.wall_ms, results: Vec::new(), timestamp: None };
        let out = self.net.conns.reply_buffer(reply_to.conn)?;
        let start = frame::begin(out);
        reply.encode_head(count, out);
        let Some(read_bytes) = put_results(&state.tree, keys, &mut read, out) else {
            out.truncate(start);
            self.net.conns.add_in_flight(reply_to.conn, 1);
            return None;
        };
        frame::finish(Kind::EventualReply, reply_to.id, start, out);

        read.finish(&mut self.eventual.effects.counters);
        self.eventual.keys_read += count as u64;
        self.net.conns.count_reply_bytes(reply_to.tenant, read_bytes);
        let accessed = keys.client_keys().map(|key| (request.keyspace, key));
        self.meter.count_accesses((shard, &mut state.meter), Access::Read, count, accessed);
        self.meter.count_keys(Operation::EventualRead, count);
        self.meter.count_reply(ReplyTo { op: Operation::EventualRead, ..reply_to });
        Some(())
    }
}

/// Appends one result per key to `out`, and returns the size of the objects. Returns `None` if an object is on disk, is
/// not durable yet, or could make the reply too large.
fn put_results(tree: &Tree<StoreDisk>, keys: &ObjectKeys, read: &mut SoleRead, out: &mut Vec<u8>) -> Option<usize> {
    let needs_job = Cell::new(false);
    let mut bytes = 0;
    let keys = keys.tree_keys().take_while(|_| !needs_job.get()).map(|key| LookupKey::new(OBJECTS, key));
    tree.reader().multi_get_cached(keys, |found| match found {
        _ if needs_job.get() => {}
        _ if bytes >= STEP_BYTES => OpResult::Failed(Status::Busy).encode(out),
        Lookup::Found { version, value, .. } if read.may_reveal(version) && value.len() <= STEP_BYTES => {
            bytes += value.len();
            read.count(Some(value));
            OpResult::encode_found(value, out);
        }
        Lookup::Absent => {
            read.count(None);
            OpResult::Absent.encode(out);
        }
        Lookup::Found { .. } | Lookup::NeedsIo => needs_job.set(true),
    });
    (!needs_job.get()).then_some(bytes)
}
