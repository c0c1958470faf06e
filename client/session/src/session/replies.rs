//! Reply handling: completing keys, following redirects, and retrying rejected or lost requests.

use super::Session;
use super::discovery::Refresh;
use super::requests::{Request, RequestKind};
use crate::call::queued_key::{Lane, QueuedKey, ShardBatch};
use crate::call::{CallId, Completion, ReadSource, SMALL_BYTES_MAX};
use crate::conns::ConnKey;
use crate::error::{Cause, Error};
use crate::session::retry::{RetryDecision, backoff_ns, on_expiry_refused, retry_decision};
use bytes::Bytes;
use ringkv_wire::codec::WireError;
use ringkv_wire::command::Abort;
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::limits::EXPIRY_DEFAULT_MS;
use ringkv_wire::msg::client::{
    ReadBasis, ReadResults, ReadStatus, StatusHeader, WriteResult, decode_read_reply, decode_write_reply,
};
use ringkv_wire::msg::node;
use ringkv_wire::msg::query::QueryReply;
use ringkv_wire::status::Status;

/// Maximum number of consecutive redirects that are followed without a backoff.
const REDIRECTS_MAX: u32 = 4;
/// Number of attempts after which a read or a command fails if the store reports a key's block as unreadable.
const UNREADABLE_ATTEMPTS: u16 = 3;
/// A write gets a new expiry time without a backoff only if it had fewer earlier attempts than this.
const EXPIRIES_MAX: u16 = 2;

/// A reply's header, its sender, and the send time of its request.
pub(super) struct ReplyMeta {
    pub header: StatusHeader,
    pub conn: ConnKey,
    pub from: Option<StoreId>,
    pub sent_ns: u64,
}

impl Session {
    /// Handles one message from a store. On an error, the caller closes the connection.
    pub(super) fn on_reply(&mut self, now: Now, key: ConnKey, message: Message) -> Result<(), WireError> {
        if message.kind == Kind::Progress {
            self.conns.table.entry(key).and_modify(|conn| conn.progress_ns = Some(now.boot_ns));
            return Ok(());
        }
        // A late reply to a request that already timed out is not an error. That to a withdrawn probe is normal.
        let Some(request) = self.requests.get(message.id) else {
            self.stats.late_replies += u64::from(message.kind != Kind::MapReply);
            return Ok(());
        };
        let unexpected = WireError::InvalidValue { what: "reply kind", got: message.kind as u64 };
        if request.conn != key {
            return Err(unexpected);
        }
        let sent_ns = request.sent_ns;
        let from = self.conns.table.get(&key).and_then(|c| c.store);
        match (&request.kind, message.kind) {
            (RequestKind::Write(_), Kind::WriteReply) => {
                for (header, results) in decode_write_reply(message.body)? {
                    let part = self.take_replied_part(message.id, &header, results.len())?;
                    self.on_write_reply(now, part, &ReplyMeta { header, conn: key, from, sent_ns }, &results);
                }
            }
            (RequestKind::Read(_), Kind::ReadReply) => {
                let bytes = message.body.len();
                let parts = decode_read_reply(message.body)?;
                let keys: usize = parts.iter().map(|(_, results)| results.len() - results.retry_count()).sum();
                let bytes_per_key = bytes.checked_div(keys);
                for (header, results) in parts {
                    let part = self.take_replied_part(message.id, &header, results.len())?;
                    if let Some(bytes) = bytes_per_key {
                        self.shards[part.shard].large_value_bytes = if bytes > SMALL_BYTES_MAX { bytes } else { 0 };
                    }
                    self.on_read_reply(now, part, &ReplyMeta { header, conn: key, from, sent_ns }, &results);
                }
                if let Some(store) = from {
                    self.record_read_reply(now, store, bytes, keys);
                }
            }
            (RequestKind::Read(_) | RequestKind::Write(_), Kind::Refused) => {
                let (header, results) = decode_read_reply(message.body)?.swap_remove(0);
                self.on_refused(now, message.id, &ReplyMeta { header, conn: key, from, sent_ns }, &results)?;
            }
            (RequestKind::Query(..), Kind::QueryReply | Kind::Refused) => {
                let QueryReply { header, payload } = QueryReply::decode(message.body)?;
                self.on_query_reply(now, message.id, &ReplyMeta { header, conn: key, from, sent_ns }, payload);
            }
            (RequestKind::Eventual(_), Kind::EventualReply | Kind::Refused) => self.on_eventual_reply(now, message)?,
            (RequestKind::Probe, Kind::MapReply | Kind::Refused) => {
                self.finish_request(message.id).into_iter().for_each(|probe| self.on_probe_end(now, &probe, None))
            }
            (RequestKind::Map, Kind::MapReply | Kind::Refused) => {
                self.finish_request(message.id);
                let result = self.on_map_reply(now, key, message.body);
                if result.is_err() {
                    self.on_map_failure(now);
                }
                // Close a seed that has no map, so that the next seed is tried.
                if self.map.current.is_none() {
                    self.close_conn(now, key, Cause::Disconnected);
                }
                return result;
            }
            (RequestKind::Status(_, call, _), Kind::StatusReply | Kind::Refused) => {
                return self.on_status_reply(message.id, *call, message.body);
            }
            _ => return Err(unexpected),
        }
        Ok(())
    }

    fn on_status_reply(&mut self, id: u64, call: CallId, body: Bytes) -> Result<(), WireError> {
        let (header, text) = node::decode_status_reply(body)?;
        self.finish_request(id);
        if header.status == Status::Ok {
            self.calls.complete(call, Completion::Status(Ok(text)));
        } else {
            self.record_attempt(call, 0, Cause::Replied(header.status), false);
            self.calls.fail_with(call, 0, Error::Rejected);
        }
        Ok(())
    }

    /// Applies the rejection of a whole read or write to each of its parts.
    fn on_refused(&mut self, now: Now, id: u64, meta: &ReplyMeta, results: &ReadResults) -> Result<(), WireError> {
        // Every part has a key, so this also rejects the status `Ok`.
        check_count(&meta.header, 0, 1)?;
        check_count(&meta.header, results.len(), 0)?;
        match self.finish_request(id).map(|request| request.kind) {
            Some(RequestKind::Read(parts)) => {
                parts.into_iter().for_each(|it| self.on_read_reply(now, it, meta, results))
            }
            Some(RequestKind::Write(parts)) => parts.into_iter().for_each(|it| self.on_write_reply(now, it, meta, &[])),
            _ => {}
        }
        Ok(())
    }

    /// Completes, fails or requeues each write in one shard's part of a request.
    fn on_write_reply(&mut self, now: Now, part: ShardBatch, meta: &ReplyMeta, results: &[WriteResult]) {
        let ShardBatch { shard: s, lane, items, queued_ns, .. } = part;
        self.calls.prefetch(&items);
        self.record_latency(now, meta, items.len(), queued_ns);
        self.apply_reply_header(now, s, lane, meta);
        let mut retries = Vec::new();
        let mut worst = None;
        let request_result = WriteResult::new(meta.header.status, 0);
        for (at, item) in items.into_iter().enumerate() {
            let result = results.get(at).unwrap_or(&request_result);
            if let Some((item, decision)) = self.handle_write_result(now, s, item, result, &meta.header) {
                worst = worst.max(Some(decision));
                retries.push(item);
            }
        }
        self.schedule_retry(now, s, retries, worst, meta);
    }

    /// Completes or fails a write. If it must be retried instead, returns it with the retry decision.
    fn handle_write_result(
        &mut self,
        now: Now,
        s: usize,
        mut item: QueuedKey,
        result: &WriteResult,
        header: &StatusHeader,
    ) -> Option<(QueuedKey, RetryDecision)> {
        let cause = Cause::Replied(result.status);
        let decision = match result.status {
            Status::Ok => {
                self.shards[s].sequences.finish(item.seq);
                self.calls.complete_write(item.call, item.index, result);
                return None;
            }
            // The abort is recorded, so it also settles earlier attempts whose outcome was unknown.
            Status::Aborted if let Ok(abort) = Abort::decode(result.output.clone(), result.version) => {
                self.shards[s].sequences.finish(item.seq);
                self.calls.fail(item.call, item.index, Error::Aborted(abort));
                return None;
            }
            Status::ResultEvicted => {
                self.shards[s].sequences.finish(item.seq);
                self.calls.fail_applied(item.call, item.index);
                return None;
            }
            Status::ExpiryWindow => {
                let expiry_ms = self.calls.operation(item.call, item.index).map_or(0, |op| op.expiry_ms);
                on_expiry_refused(expiry_ms, header.log_time_ms, &mut item.maybe_applied)
            }
            Status::Locked => {
                self.record_attempt(item.call, item.index, cause, false);
                self.locked.push(now, s, item);
                return None;
            }
            Status::OverLimit if self.map.request_epoch(header.epoch) => RetryDecision::Backoff,
            Status::Unreadable if item.attempts.saturating_add(1) >= UNREADABLE_ATTEMPTS => RetryDecision::GiveUp,
            status => retry_decision(status),
        };
        item.maybe_applied |= result.status == Status::Unknown;
        self.record_attempt(item.call, item.index, cause, item.maybe_applied);
        if decision == RetryDecision::NewIdentity && !self.shards[s].sequences.is_retired(item.seq) {
            self.take_new_identity(now);
        }
        if decision == RetryDecision::GiveUp {
            self.shards[s].sequences.finish(item.seq);
            self.calls.fail_with(item.call, item.index, Error::Rejected);
            return None;
        }
        if let (RetryDecision::NewExpiry, Some(write)) = (decision, self.calls.pending_write(item.call, item.index)) {
            let clock = &self.shards[s].clock;
            write.op.expiry_ms = clock.expiry_ms(now).min(clock.latest_expiry_ms(&write.times));
        }
        let decision = if decision == RetryDecision::NewExpiry && item.attempts >= EXPIRIES_MAX {
            RetryDecision::Backoff
        } else {
            decision
        };
        Some((item, decision))
    }

    /// Replaces the client ID, which a copy of this session also uses. [`Session::requeue`] settles the writes that
    /// have a token of the old ID.
    #[cold]
    pub(super) fn take_new_identity(&mut self, now: Now) {
        // The copy may draw the same random numbers, but hardly at the same nanosecond.
        self.rng.add_entropy(now.boot_ns);
        let bits = u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64());
        self.config.client.0 = (u128::from_le_bytes(self.config.client.0) ^ bits).to_le_bytes();
        self.stats.new_identities += 1;
        self.shards.iter_mut().for_each(|shard| shard.sequences.retire_all());
        self.requeue_all();
    }

    /// Removes from request `id` the part for the shard that `header` names. The last part finishes the request.
    fn take_replied_part(&mut self, id: u64, header: &StatusHeader, results: usize) -> Result<ShardBatch, WireError> {
        let unknown_shard = || WireError::InvalidValue { what: "reply shard", got: u64::from(header.shard.0) };
        let Some(Request { conn, kind: RequestKind::Read(parts) | RequestKind::Write(parts), .. }) =
            self.requests.get_mut(id)
        else {
            return Err(unknown_shard());
        };
        // Parts usually get their replies in order, so this search ends at the first element.
        let at = parts.iter().position(|part| self.shards[part.shard].id == header.shard).ok_or_else(unknown_shard)?;
        check_count(header, results, parts[at].items.len())?;
        let part = parts.remove(at).ok_or_else(unknown_shard)?;
        let last = parts.is_empty();
        self.shards[part.shard].key_queue(part.lane).on_finished(&part);
        if let Some(conn) = self.conns.table.get_mut(conn) {
            let coalescer = if part.lane == Lane::Write { &mut conn.writes } else { &mut conn.reads };
            coalescer.on_finished(id, part.items.len());
        }
        if last {
            self.finish_request(id);
        }
        Ok(part)
    }

    /// Completes, fails or requeues each key in one shard's part of a read.
    fn on_read_reply(&mut self, now: Now, part: ShardBatch, meta: &ReplyMeta, results: &ReadResults) {
        let ShardBatch { shard: s, lane, items, queued_ns, .. } = part;
        self.calls.prefetch(&items);
        self.record_latency(now, meta, items.len(), queued_ns);
        self.apply_reply_header(now, s, lane, meta);
        let store = meta.from.unwrap_or_default();
        let index = meta.header.index;
        let source = ReadSource { store, shard: self.shards[s].id, index, staleness: meta.header.basis.staleness() };
        let mut retries = Vec::new();
        let mut worst = None;
        // A follower also answers `Retry` for a key that may have expired, and only the leader can decide that.
        let needs_leader = lane == Lane::Bounded && matches!(meta.header.basis, ReadBasis::Proof { .. });
        let has_results = results.retry_count() < results.len() && !needs_leader;
        let mut offsets = results.offsets();
        for item in items {
            let status = match offsets.next() {
                Some((status @ (ReadStatus::Found | ReadStatus::Absent), offset)) => {
                    let offset = (status == ReadStatus::Found).then_some(offset);
                    self.calls.complete_read(item.call, item.index, results.reply(), offset, &source);
                    continue;
                }
                // The reply was full. The read made progress, so request the remaining keys without a backoff.
                Some((ReadStatus::Retry, _)) if has_results => {
                    self.record_attempt(item.call, item.index, Cause::NotSent, false);
                    retries.push(item);
                    continue;
                }
                Some((ReadStatus::Locked, _)) => {
                    self.record_attempt(item.call, item.index, Cause::Replied(Status::Locked), false);
                    self.locked.push(now, s, item);
                    continue;
                }
                Some((ReadStatus::Retry, _)) => Status::Busy,
                Some((ReadStatus::Unreadable, _)) => Status::Unreadable,
                None => meta.header.status,
            };
            self.record_attempt(item.call, item.index, Cause::Replied(status), false);
            let exhausted = status == Status::Unreadable && item.attempts.saturating_add(1) >= UNREADABLE_ATTEMPTS;
            if exhausted || retry_decision(status) == RetryDecision::GiveUp {
                self.calls.fail_with(item.call, item.index, Error::Rejected);
                continue;
            }
            worst = worst.max(Some(retry_decision(status)));
            retries.push(item);
        }
        self.schedule_retry(now, s, retries, worst, meta);
    }

    /// Adds the keys of a successful reply to the latency breakdown.
    pub(super) fn record_latency(&mut self, now: Now, meta: &ReplyMeta, keys: usize, queued_ns: u64) {
        if meta.header.status == Status::Ok {
            let keys = keys as u64;
            let stages = &mut self.stats.stages;
            let round_trip_ns = now.boot_ns.saturating_sub(meta.sent_ns);
            stages.keys += keys;
            stages.queued_ns += queued_ns;
            stages.round_trip_ns += keys * round_trip_ns;
            stages.store_ns += keys * round_trip_ns.min(u64::from(meta.header.store_us) * 1_000);
        }
    }

    /// Records how a key's last attempt ended.
    pub(super) fn record_attempt(&mut self, call: CallId, at: u32, cause: Cause, maybe_applied: bool) {
        if let Some(progress) = self.calls.progress(call, at) {
            progress.in_flight = false;
            progress.cause = cause;
            progress.maybe_applied |= maybe_applied;
        }
    }

    /// Updates the session from a reply header: the map epoch, and the shard's index, log time and current leader.
    pub(super) fn apply_reply_header(&mut self, now: Now, s: usize, lane: Lane, meta: &ReplyMeta) {
        self.stats.redirects += u64::from(meta.header.status == Status::NotLeader);
        self.map.observe_epoch(meta.header.epoch, meta.conn);
        let shard = &mut self.shards[s];
        if meta.header.status == Status::Ok {
            shard.seen_index.raise(meta.header.index);
        }
        if lane.is_stale() {
            if meta.header.status == Status::Ok {
                shard.stale_reads(lane).on_success();
            }
            return;
        }
        // Only the leader's log time is current. A follower reports the time of its last entry, which may be old.
        if !matches!(meta.header.status, Status::NotLeader | Status::Moved | Status::UnknownKeyspace) {
            let log_time_ms = meta.header.log_time_ms;
            shard.clock.observe(log_time_ms, now);
            self.doubts_wall_clock |= log_time_ms != 0 && log_time_ms.abs_diff(now.wall_ms) > EXPIRY_DEFAULT_MS / 2;
        }
        if meta.header.status == Status::Ok {
            shard.failures = 0;
            shard.redirects = 0;
            shard.target = meta.from.unwrap_or(shard.target);
        }
    }

    /// Requeues `items` and applies `worst`, the greatest of their retry decisions, to the shard's target and backoff.
    fn schedule_retry(
        &mut self,
        now: Now,
        s: usize,
        items: Vec<QueuedKey>,
        worst: Option<RetryDecision>,
        meta: &ReplyMeta,
    ) {
        if items.is_empty() {
            return;
        }
        let lane = items[0].lane;
        self.requeue(s, items);
        if lane.is_stale() {
            return worst.into_iter().for_each(|decision| self.on_stale_read_refused(now, s, lane, decision, meta));
        }
        // Ignore a request that predates the shard's last change of target or backoff: that change already covers it.
        let Some(decision) = worst.filter(|_| meta.sent_ns >= self.shards[s].changed_ns) else { return };
        let named = meta.header.leader.filter(|&l| Some(l) != meta.from);
        // The leader may be on a node that has joined since the session's map.
        let hint = named.filter(|&l| self.map.current.as_ref().is_some_and(|map| map.address(l).is_some()));
        let hint_down = hint.is_some_and(|l| self.conns.is_failing(l));
        self.calls.diagnosis.on_leader_named(self.shards[s].id, hint.filter(|_| hint_down));
        // A replica that has left its group knows no leader, but its store has the map that lists the successors.
        let may_have_left =
            decision == RetryDecision::Redirect && hint.is_none() && meta.header.epoch > self.map.epoch();
        if decision == RetryDecision::RefreshMap || hint != named || may_have_left {
            self.map.refresh(Refresh::Urgent);
        }
        let shard = &mut self.shards[s];
        shard.changed_ns = now.boot_ns;
        match decision {
            RetryDecision::Redirect | RetryDecision::RefreshMap => {
                let tried = meta.from.unwrap_or(shard.target);
                shard.target = hint.unwrap_or_else(|| shard.next_replica(tried));
                // Follow a usable hint at once. The limit prevents a busy loop between replicas with stale hints.
                if hint.is_some() && !hint_down && shard.redirects < REDIRECTS_MAX {
                    shard.redirects += 1;
                    return;
                }
            }
            RetryDecision::NewExpiry => return,
            // Delay only this kind of request: a store whose disk or memtables are full still serves reads.
            RetryDecision::Backoff | RetryDecision::NewIdentity | RetryDecision::GiveUp => {
                let ready_ns = self.next_retry_ns(now, s);
                self.shards[s].key_queue(lane).ready_ns = ready_ns;
                return;
            }
        }
        self.shards[s].ready_ns = self.next_retry_ns(now, s);
    }

    /// Counts a failure of shard `s` and returns its next retry time, which respects the backoff and the retry budget.
    fn next_retry_ns(&mut self, now: Now, s: usize) -> u64 {
        let shard = &mut self.shards[s];
        shard.failures += 1;
        let wait_ns = backoff_ns(shard.failures, self.rng.next_u64());
        (now.boot_ns + wait_ns).max(self.retry_budget.take(now.boot_ns))
    }

    /// Handles a request that timed out or lost its connection. Its keys are retried, and writes keep their tokens.
    pub(super) fn fail_request(&mut self, now: Now, id: u64, cause: Cause) {
        let Some(request) = self.finish_request(id) else { return };
        match request.kind {
            RequestKind::Map => return self.on_map_failure(now),
            RequestKind::Probe => return self.on_probe_end(now, &request, Some(cause)),
            RequestKind::Eventual(batch) => {
                self.fail_eventual_batch(now, &batch, (request.sent_ns, request.store), cause)
            }
            RequestKind::Status(store, call, part) => {
                self.record_attempt(call, 0, cause, false);
                self.status_calls.push((store, call, part));
                return;
            }
            RequestKind::Query(s, pending) => {
                self.fail_query(now, s, *pending, (request.sent_ns, request.store), cause)
            }
            RequestKind::Read(parts) | RequestKind::Write(parts) => {
                parts.into_iter().for_each(|part| self.fail_part(now, part, (request.sent_ns, request.store), cause))
            }
        }
        self.stats.lost += 1;
    }

    /// Requeues one shard's keys of a lost request, and moves the shard to its next replica after a backoff.
    fn fail_part(&mut self, now: Now, part: ShardBatch, (sent_ns, store): (u64, StoreId), cause: Cause) {
        let ShardBatch { shard: s, lane, mut items, .. } = part;
        for item in &mut items {
            item.maybe_applied = item.is_write();
            self.record_attempt(item.call, item.index, cause, item.maybe_applied);
        }
        self.requeue(s, items);
        let shard = &mut self.shards[s];
        if lane.is_stale() {
            shard.stale_reads(lane).avoid(now, store);
        } else if sent_ns >= shard.changed_ns {
            shard.changed_ns = now.boot_ns;
            shard.target = shard.next_replica(shard.target);
            self.shards[s].ready_ns = self.next_retry_ns(now, s);
        }
    }
}

/// Checks that a successful reply has one result per key, and that a rejection has none.
fn check_count(header: &StatusHeader, results: usize, items: usize) -> Result<(), WireError> {
    let expected = if header.status == Status::Ok { items } else { 0 };
    if results == expected {
        return Ok(());
    }
    Err(WireError::InvalidValue { what: "result count", got: results as u64 })
}
