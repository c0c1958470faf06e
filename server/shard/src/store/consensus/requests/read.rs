//! Linearizable reads, by leader lease or by ReadIndex (Raft dissertation §6.4).
//!
//! A leader serves a read immediately if its lease is valid, also by the client's clock. Other reads are batched per
//! shard and iteration, and wait first for Raft's confirmation and then for the applied index. The `lookup` module then
//! reads the keys.

use crate::metrics::Operation;
use crate::store::consensus::requests::lookup::{OnExpired, OnLocked, PendingRead, ReadTarget};
use crate::store::handlers::{RaftHandler, ReadHandler};
use crate::store::net::{ReadParts, ReplyTo};
use crate::store::shard_state::Slot;
use crate::store::slice;
use bytes::Bytes;
use ringkv_core::commit_time::Timeout;
use ringkv_core::effects::ReadState;
use ringkv_core::raft::Input;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::client::{ReadBasis, ReadLevel, ReadRequest, RequestHeader};
use ringkv_wire::msg::query::{QueryKind, QueryRequest};
use ringkv_wire::status::Status;

/// Longest time that a read waits for the entry that expires one of its keys. Followers with full disks keep the
/// lease alive, but cannot commit that entry. The read's other keys must not fail with it.
const EXPIRY_WAIT: Timeout = Timeout { min_ms: 300, commits: 4 };
/// The cost of a scan page in its tenant's window.
const PAGE_COST_BYTES: usize = 32 << 10;

impl ReadHandler<'_> {
    /// Handles a read request, which has one part per shard. Returns `false` if a part may wait for a timer.
    pub(crate) fn on_read_request(&mut self, now: Now, reply_to: ReplyTo, body: Bytes) -> bool {
        let message_bytes = body.len();
        let Ok(parts) = ReadRequest::decode_all(body) else {
            self.replies().reject(reply_to, Status::Malformed);
            return true;
        };
        self.net.conns.add_in_flight(reply_to.conn, parts.len() - 1);
        self.on_read_parts(now, ReadParts { reply_to, parts: parts.into_iter(), message_bytes })
    }

    /// Handles parts until the slice ends, and at least one. The result is that of [`Self::on_read_request`].
    pub(crate) fn on_read_parts(&mut self, now: Now, mut rest: ReadParts) -> bool {
        let reply_to = rest.reply_to;
        let mut may_wait = false;
        // Read the clock once for all parts.
        let store_us = reply_to.elapsed_us(self.env.host.boot_ns());
        while let Some(ReadRequest { header, level, min_index, flags, keys }) = rest.parts.next() {
            may_wait |= level.allows_stale();
            // Reads by ReadIndex are only queued here. Slicing them would add rounds of confirmation.
            if level != ReadLevel::ReadIndex {
                let runs = self.shards.slot(header.shard).map_or(0, |slot| self.shards[slot].tree.levels().run_count());
                self.net.spend(slice::REQUEST_COST + keys.len() * slice::lookup_cost(runs));
            }
            let reply_to = ReplyTo { part: Some(header.shard), ..reply_to };
            let read = PendingRead { flags, ..PendingRead::new(reply_to, &header, ReadTarget::Keys(keys)) };
            self.confirm_read(now, read, &header, (level, min_index), store_us);
            if rest.parts.len() > 0 && self.net.must_wait(reply_to.conn) {
                self.net.defer_read(rest);
                break;
            }
        }
        !may_wait
    }

    /// Handles a query that is not a transaction.
    pub(crate) fn on_query_request(&mut self, now: Now, reply_to: ReplyTo, request: QueryRequest) {
        let QueryRequest { header, level, min_index, query } = request;
        let store_us = reply_to.elapsed_us(self.env.host.boot_ns());
        let level = if query.kind.needs_leader() && level.allows_stale() { ReadLevel::Linearizable } else { level };
        let op = if matches!(query.kind, QueryKind::Scan | QueryKind::PinnedScan) {
            self.net.spend(slice::PAGE_COST);
            Operation::Scan
        } else {
            Operation::Other
        };
        let reply_to = self.net.charge(reply_to, if matches!(op, Operation::Scan) { PAGE_COST_BYTES } else { 0 });
        let read = PendingRead::new(ReplyTo { op, ..reply_to }, &header, ReadTarget::Query(query.clone()));
        match query.kind {
            QueryKind::PinnedScan => self.queries().serve_pinned_scan(read, query),
            QueryKind::Pin => {
                if let Some(read) = self.queries().on_pin_request(now, read, &header, query) {
                    self.confirm_read(now, read, &header, (ReadLevel::ReadIndex, 0), store_us);
                }
            }
            _ => self.confirm_read(now, read, &header, (level, min_index), store_us),
        }
    }

    /// Serves a read of one shard immediately if the lease allows it, without a Raft step. Otherwise queues it for
    /// [`ReadHandler::submit_reads`].
    fn confirm_read(
        &mut self,
        now: Now,
        mut read: PendingRead,
        header: &RequestHeader,
        (level, min_index): (ReadLevel, u64),
        store_us: u32,
    ) {
        if self.net.is_overdue(now, read.reply_to.conn, header) {
            return self.replies().reject(read.reply_to, Status::Expired);
        }
        if level == ReadLevel::Any {
            read.on_locked = OnLocked::Ignore;
        }
        if level.allows_stale()
            && let Some(slot) = self.stale_read_slot(now, header, level)
        {
            return self.on_stale_read(now, slot, read, level, min_index);
        }
        let slot = match self.shards.leader_slot(self.env, header.shard, header.generation) {
            Ok(slot) => slot,
            Err((slot, status)) => return self.replies().reject_for(slot, read.reply_to, status),
        };
        let replica = &mut self.shards[slot].replica;
        // The store's own clock stands still while its virtual machine is paused.
        let unpaused_ns = self.net.conns.unpaused_ns(read.reply_to.conn, replica.raft.lease_start_ns(), now.boot_ns);
        let is_lease_young = replica.has_lease(Now { boot_ns: unpaused_ns, ..now });
        // A poll only goes on from its cursor. `serve_watch` confirms one that would do more. The TTLs of its
        // events still need the present time.
        let is_poll = matches!(&read.target, ReadTarget::Query(query) if query.kind == QueryKind::Watch)
            && replica.raft.is_log_time_current(now);
        let may_use_lease = level != ReadLevel::ReadIndex && (is_lease_young || is_poll || level == ReadLevel::Any);
        // A follower may have shown the client a committed entry that this leader has not applied yet.
        if may_use_lease
            && !replica.installing
            && replica.applied >= min_index
            && replica.raft.read_by_lease(now, replica.applied)
        {
            let basis = if is_lease_young { ReadBasis::Lease } else { ReadBasis::None };
            return self.serve_read(slot, PendingRead { basis, ..read }, store_us);
        }
        let read_index = level == ReadLevel::ReadIndex || !is_lease_young;
        replica.reads.new[usize::from(read_index)].push(read);
        self.shards.mark_dirty(slot);
    }

    /// Submits this iteration's queued reads to Raft, as one request per shard and read level.
    pub(crate) fn submit_reads(&mut self, now: Now) {
        for at in 0..self.shards.dirty_slots().len() {
            let slot = self.shards.dirty_slots()[at];
            for class in 0..2 {
                let reads = &mut self.shards[slot].replica.reads.new[class];
                if reads.is_empty() {
                    continue;
                }
                let reads = std::mem::take(reads);
                let token = self.consensus.new_token();
                self.shards[slot].replica.reads.awaiting_quorum.insert(token, reads);
                self.raft().step(slot, now, Input::Read { token, read_index: class == 1 });
            }
        }
    }

    /// Handles Raft's decision on a batch of reads: a read index to wait for, or a rejection.
    pub(in crate::store::consensus) fn on_read_state(&mut self, slot: Slot, read_state: ReadState) {
        let Some(mut reads) = self.shards[slot].replica.reads.awaiting_quorum.remove(&read_state.token) else {
            self.consensus.transactions.on_round_ended(self.shards[slot].shard, &read_state);
            return self.answer_read_index_request(slot, &read_state);
        };
        match read_state.index {
            Ok(at) => {
                let basis = if at.lease { ReadBasis::Lease } else { ReadBasis::ReadIndex };
                reads.iter_mut().for_each(|read| read.basis = basis);
                self.shards[slot].replica.reads.awaiting_apply.push((at.index, reads));
            }
            Err(rejection) => {
                for read in reads {
                    self.replies().reject_from_raft(slot, read.reply_to, rejection);
                }
            }
        }
    }

    /// Serves the confirmed reads whose read index has been applied. While applying is paused, rejects them all
    /// instead.
    pub(in crate::store::consensus) fn serve_confirmed_reads(&mut self, slot: Slot) {
        let replica = &mut self.shards[slot].replica;
        if replica.reads.awaiting_apply.is_empty() || replica.installing {
            return;
        }
        if let Some(status) = replica.unavailable_status() {
            for read in replica.reads.take_confirmed() {
                self.replies().reject_for(Some(slot), read.reply_to, status);
            }
            return;
        }
        let applied = replica.applied;
        let now = self.env.now();
        let waiting = std::mem::take(&mut replica.reads.awaiting_apply);
        for (mut index, mut reads) in waiting {
            let replica = &self.shards[slot].replica;
            // Only a leader knows the log time that decides which keys have expired. An entry that was to advance it
            // may never commit.
            if !replica.is_leader() {
                let header = self.replies().status_header(Some(slot), Status::NotLeader);
                reads.into_iter().for_each(|read| self.replies().reject_with(read.reply_to, header));
                continue;
            }
            if let [read] = &mut reads[..]
                && index > applied
                && read.on_expired == OnExpired::Serve
                && now.boot_ns > read.reply_to.received_ns + EXPIRY_WAIT.ns(self.env.commit_time)
            {
                index = applied;
                read.on_expired = OnExpired::Retry;
            }
            if index > applied {
                self.shards[slot].replica.reads.awaiting_apply.push((index, reads));
                continue;
            }
            for read in reads {
                let store_us = read.reply_to.elapsed_us(now.boot_ns);
                self.serve_read(slot, read, store_us);
            }
        }
    }
}

impl RaftHandler<'_> {
    /// Asks a quorum to confirm that the replica in `slot` still leads. The round also starts a new lease.
    pub(crate) fn confirm_leadership(&mut self, now: Now, slot: Slot) {
        let token = self.consensus.new_token();
        self.step(slot, now, Input::Read { token, read_index: true });
    }
}
