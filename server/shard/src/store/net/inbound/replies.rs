//! Encodes replies and rejections into the buffers of their connections, and counts them.

use super::Conn;
use crate::metrics::Operation;
use crate::store::handlers::ReplyHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::effects::Rejection;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::Role;
use ringkv_wire::msg::admin::AdminReply;
use ringkv_wire::msg::client::{STATUS_HEADER_BYTES, StatusHeader, WriteResult, encode_write_reply};
use ringkv_wire::status::Status;
use ringkv_wire::transaction::encode_outcome;

impl ReplyHandler<'_> {
    /// Replies to one part of a write, with one result per operation. The reply never waits for the other parts.
    pub(crate) fn send_write_reply(&mut self, slot: Option<Slot>, reply_to: ReplyTo, results: &[WriteResult]) {
        self.counters.writes += results.len() as u64;
        self.net.release(reply_to);
        self.meter.count_reply(reply_to);
        let mut header = self.status_header(slot, Status::Ok);
        header.store_us = reply_to.elapsed_us(self.env.host.boot_ns());
        header.shard = reply_to.part.unwrap_or(header.shard);
        if let Some(out) = self.net.conns.part_reply_buffer(reply_to.conn, Kind::WriteReply, reply_to.id) {
            encode_write_reply(&header, results, out);
        }
    }

    /// Rejects a request with a status that concerns no particular shard.
    pub(crate) fn reject(&mut self, reply_to: ReplyTo, status: Status) {
        self.reject_for(None, reply_to, status);
    }

    /// Rejects a request for the shard in `slot`, with the shard's leader hint and applied index.
    pub(crate) fn reject_for(&mut self, slot: Option<Slot>, reply_to: ReplyTo, status: Status) {
        self.reject_with(reply_to, self.status_header(slot, status));
    }

    /// Rejects a request that Raft rejected, passing on Raft's leader hint.
    pub(crate) fn reject_from_raft(&mut self, slot: Slot, reply_to: ReplyTo, rejection: Rejection) {
        let mut header = self.status_header(Some(slot), Status::Busy);
        if let Rejection::NotLeader { hint } = rejection {
            header.status = Status::NotLeader;
            header.leader = hint.map(|leader| leader.store);
        }
        self.reject_with(reply_to, header);
    }

    /// Rejects a request, or one of its parts, with `header`, and counts the rejection.
    pub(crate) fn reject_with(&mut self, reply_to: ReplyTo, header: StatusHeader) {
        self.counters.rejected += 1;
        self.net.release(reply_to);
        self.meter.count_rejection(reply_to.op, header.status);
        match header.status {
            Status::NotLeader => self.counters.redirects += 1,
            Status::Busy => self.counters.busy += 1,
            Status::DiskFull => self.counters.disk_full_rejected += 1,
            Status::Unknown => self.counters.unknown_outcomes += 1,
            _ => {}
        }
        // A rejection reports no store time, even if the header was prepared for a reply.
        let header = StatusHeader { store_us: 0, ..header };
        if let Some(shard) = reply_to.part {
            let is_write = matches!(reply_to.op, Operation::Write | Operation::Command);
            let kind = if is_write { Kind::WriteReply } else { Kind::ReadReply };
            if let Some(out) = self.net.conns.part_reply_buffer(reply_to.conn, kind, reply_to.id) {
                StatusHeader { shard, ..header }.encode(0, out);
            }
        } else if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            frame::encode_with(Kind::Refused, reply_to.id, out, |out| header.encode(0, out));
        }
    }

    /// Builds a reply header. With a `slot`, the header includes the shard's leader hint and applied index.
    pub(crate) fn status_header(&self, slot: Option<Slot>, status: Status) -> StatusHeader {
        let mut header = StatusHeader { epoch: self.env.map.epoch, ..StatusHeader::new(status) };
        if let Some(state) = slot.and_then(|slot| self.shards.get(slot)) {
            header.shard = state.shard;
            header.generation = state.generation;
            header.leader = state.replica.leader_hint();
            // Only the leader knows the current log time.
            if state.replica.is_leader() {
                header.log_time_ms = state.replica.log_time_now(self.env.timing.iteration_start());
            }
            header.index = state.replica.applied();
        }
        header
    }

    /// Replies to a query, or rejects it as busy if there is no memory for the reply.
    pub(crate) fn send_query_reply(&mut self, reply_to: ReplyTo, header: StatusHeader, payload: &[u8]) {
        let bytes = STATUS_HEADER_BYTES + payload.len();
        if bytes > self.net.conns.max_reply_bytes(&self.env.host, reply_to.conn) {
            return self.reject_with(reply_to, StatusHeader { status: Status::Busy, ..header });
        }
        self.send_payload(reply_to, header, payload);
    }

    /// Replies to a transaction. Like the reply to a write, it is sent even if the store is short of memory.
    pub(crate) fn send_outcome(&mut self, slot: Option<Slot>, reply_to: ReplyTo, outcome: &WriteResult) {
        let mut payload = Vec::new();
        encode_outcome(outcome, &mut payload);
        self.meter.count_keys(Operation::Command, 1);
        self.send_payload(reply_to, self.status_header(slot, Status::Ok), &payload);
    }

    fn send_payload(&mut self, reply_to: ReplyTo, mut header: StatusHeader, payload: &[u8]) {
        self.net.release(reply_to);
        self.meter.count_reply(reply_to);
        header.store_us = reply_to.elapsed_us(self.env.host.boot_ns());
        if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            frame::encode_with(Kind::QueryReply, reply_to.id, out, |out| {
                header.encode(0, out);
                out.extend_from_slice(payload);
            });
            self.net.conns.count_reply_bytes(reply_to.tenant, STATUS_HEADER_BYTES + payload.len());
        }
    }

    pub(crate) fn send_admin_reply(&mut self, reply_to: ReplyTo, reply: &AdminReply) {
        let mut body = Vec::new();
        reply.encode(&mut body);
        if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            frame::encode(Kind::AdminReply, reply_to.id, &body, out);
        }
    }

    /// Replies with the cluster map, or with only a header if the client's epoch is current. Only a node, or a token
    /// that may add one, gets the map's secrets.
    pub(crate) fn on_map_request(&mut self, reply_to: ReplyTo, body: Bytes) {
        let epoch = body.get(..8).and_then(|b| b.try_into().ok()).map_or(0, u64::from_le_bytes);
        let map_bytes = if epoch < self.env.map.epoch { self.net.map_bytes().len() } else { 0 };
        // All clients ask for a new map at once, so a large one is subject to the limits on replies.
        let is_client = self.net.conns.open.get(&reply_to.conn).is_some_and(|open| open.role == Role::Client);
        if is_client && map_bytes > self.net.conns.reply_room_bytes(reply_to.conn) {
            return self.reject(reply_to, Status::Busy);
        }
        self.net.conns.count_reply_bytes(reply_to.tenant, map_bytes);
        let mut reply = Vec::with_capacity(STATUS_HEADER_BYTES + map_bytes);
        // A client's probe thus tells it to prefer other owners of the eventual shards.
        let leader = self.env.has_fault.then_some(self.env.config.id);
        StatusHeader { leader, ..self.status_header(None, Status::Ok) }.encode(0, &mut reply);
        let Some(Conn { role, principal, version, .. }) = self.net.conns.open.get(&reply_to.conn) else { return };
        if epoch < self.env.map.epoch {
            if self.env.map.security.is_some() && principal.token().is_none() {
                reply.extend_from_slice(self.net.map_bytes());
            } else {
                // Nodes fetch maps in the admin role, and must never adopt one with a lowered version.
                let version = if *role == Role::Client { *version } else { self.env.map.version };
                self.env.map.encode_for_client(self.net.map_bytes(), version, principal.token(), &mut reply);
            }
        }
        if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            frame::encode(Kind::MapReply, reply_to.id, &reply, out);
        }
    }
}
