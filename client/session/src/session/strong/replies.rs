//! Reply handling: completing keys, following redirects, and retrying rejected or lost requests.

use crate::call::queued_key::{Lane, QueuedKey, ShardBatch};
use crate::call::{ReadSource, SMALL_BYTES_MAX};
use crate::error::{Cause, Error};
use crate::session::discovery::Refresh;
use crate::session::handlers::{IdentityHandler, ReplyHandler, RetryHandler};
use crate::session::requests::{ReplyMeta, Request, RequestKind};
use crate::session::retry::{RetryDecision, backoff_ns, on_expiry_refused, retry_decision};
use ringkv_wire::codec::WireError;
use ringkv_wire::command::Abort;
use ringkv_wire::frame::Message;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::{
    ReadBasis, ReadResults, ReadStatus, StatusHeader, WriteResult, decode_read_reply, decode_write_reply,
};
use ringkv_wire::status::Status;
use std::collections::VecDeque;

/// Maximum number of consecutive redirects that are followed without a backoff.
const REDIRECTS_MAX: u32 = 4;
/// Number of attempts after which a read or a command fails if the store reports a key's block as unreadable.
const UNREADABLE_ATTEMPTS: u16 = 3;
/// A write gets a new expiry time without a backoff only if it had fewer earlier attempts than this.
const EXPIRIES_MAX: u16 = 2;

impl ReplyHandler<'_> {
    /// Handles a reply to a write request, which answers some or all of its parts.
    pub(in crate::session) fn on_write_message(
        &mut self,
        now: Now,
        meta: impl Fn(StatusHeader) -> ReplyMeta,
        message: Message,
    ) -> Result<(), WireError> {
        for (header, results) in decode_write_reply(message.body)? {
            let part = self.take_replied_part(now, message.id, &header, results.len())?;
            self.on_write_reply(now, part, &meta(header), &results);
        }
        Ok(())
    }

    /// Handles a reply to a read request, which answers some or all of its parts.
    pub(in crate::session) fn on_read_message(
        &mut self,
        now: Now,
        from: Option<StoreId>,
        meta: impl Fn(StatusHeader) -> ReplyMeta,
        message: Message,
    ) -> Result<(), WireError> {
        let bytes = message.body.len();
        let parts = decode_read_reply(message.body)?;
        let keys: usize = parts.iter().map(|(_, results)| results.len() - results.retry_count()).sum();
        let bytes_per_key = bytes.checked_div(keys);
        for (header, results) in parts {
            let part = self.take_replied_part(now, message.id, &header, results.len())?;
            if let Some(bytes) = bytes_per_key {
                self.shards[part.shard].large_value_bytes = if bytes > SMALL_BYTES_MAX { bytes } else { 0 };
            }
            self.on_read_reply(now, part, &meta(header), &results);
        }
        if let Some(store) = from {
            self.pool().record_read_reply(now, store, bytes, keys);
        }
        Ok(())
    }

    /// Applies the rejection of a whole read or write to each of its parts.
    pub(in crate::session) fn on_refused(
        &mut self,
        now: Now,
        id: u64,
        meta: &ReplyMeta,
        results: &ReadResults,
    ) -> Result<(), WireError> {
        // Every part has a key, so this also rejects the status `Ok`.
        check_count(&meta.header, 0, 1)?;
        check_count(&meta.header, results.len(), 0)?;
        match self.requests.finish(self.conns, id).map(|request| request.kind) {
            Some(RequestKind::Read(parts)) => {
                self.shards.on_finished(&parts);
                parts.into_iter().for_each(|it| self.on_read_reply(now, it, meta, results))
            }
            Some(RequestKind::Write(parts)) => {
                self.shards.on_finished(&parts);
                parts.into_iter().for_each(|it| self.on_write_reply(now, it, meta, &[]))
            }
            _ => {}
        }
        Ok(())
    }

    /// Completes, fails or requeues each write in one shard's part of a request.
    fn on_write_reply(&mut self, now: Now, part: ShardBatch, meta: &ReplyMeta, results: &[WriteResult]) {
        let ShardBatch { shard: s, lane, items, queued_ns, .. } = part;
        self.calls.prefetch(&items);
        meta.record_latency(self.stats, now, items.len(), queued_ns);
        self.shards.apply_reply_header(self.map, self.stats, now, s, lane, meta);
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
        if !retries.is_empty() {
            self.retries().schedule_retry(now, s, retries, worst, meta);
        }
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
                self.calls.record_attempt(item.call, item.index, cause, false);
                self.shards.locked.push(now, s, item);
                return None;
            }
            Status::OverLimit if self.map.request_epoch(header.epoch) => RetryDecision::Backoff,
            Status::Unreadable if item.attempts.saturating_add(1) >= UNREADABLE_ATTEMPTS => RetryDecision::GiveUp,
            status => retry_decision(status),
        };
        item.maybe_applied |= result.status == Status::Unknown;
        self.calls.record_attempt(item.call, item.index, cause, item.maybe_applied);
        if decision == RetryDecision::NewIdentity && !self.shards[s].sequences.is_retired(item.seq) {
            self.identity().take_new_identity(now);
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

    /// Removes from request `id` the part for the shard that `header` names. The last part finishes the request.
    fn take_replied_part(
        &mut self,
        now: Now,
        id: u64,
        header: &StatusHeader,
        results: usize,
    ) -> Result<ShardBatch, WireError> {
        let unknown_shard = || WireError::InvalidValue { what: "reply shard", got: u64::from(header.shard.0) };
        let other_requests = self.requests.count().saturating_sub(1);
        let Some(Request { conn, sent_ns, kind: RequestKind::Read(parts) | RequestKind::Write(parts), .. }) =
            self.requests.table.get_mut(id)
        else {
            return Err(unknown_shard());
        };
        // Parts usually get their replies in order, so this search ends at the first element.
        let at = parts.iter().position(|part| self.shards[part.shard].id == header.shard).ok_or_else(unknown_shard)?;
        check_count(header, results, parts[at].items.len())?;
        let part = parts.remove(at).ok_or_else(unknown_shard)?;
        let last = parts.is_empty();
        let key_queue = self.shards[part.shard].key_queue(part.lane);
        key_queue.on_finished(&part);
        if let Some(conn) = self.conns.table.get_mut(conn) {
            let coalescer = if part.lane == Lane::Write { &mut conn.writes } else { &mut conn.reads };
            coalescer.on_finished(id, part.items.len());
            if last {
                coalescer.measure(now.boot_ns, *sent_ns, header, other_requests);
            }
            let idle_ns = coalescer.idle_round_trip_ns();
            if header.status == Status::Ok
                && key_queue.key_window.on_served(now.boot_ns, *sent_ns, idle_ns, part.items.len())
            {
                self.calls.on_slow_reply(now.boot_ns);
            }
        }
        if last {
            self.requests.finish(self.conns, id);
        }
        Ok(part)
    }

    /// Completes, fails or requeues each key in one shard's part of a read.
    fn on_read_reply(&mut self, now: Now, part: ShardBatch, meta: &ReplyMeta, results: &ReadResults) {
        let ShardBatch { shard: s, lane, items, queued_ns, .. } = part;
        self.calls.prefetch(&items);
        meta.record_latency(self.stats, now, items.len(), queued_ns);
        self.shards.apply_reply_header(self.map, self.stats, now, s, lane, meta);
        let store = meta.from.unwrap_or_default();
        let index = meta.header.index;
        let source = ReadSource { store, shard: self.shards[s].id, index, staleness: meta.header.basis.staleness() };
        let mut retries = Vec::new();
        let mut uncached = Vec::new();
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
                    self.calls.record_attempt(item.call, item.index, Cause::NotSent, false);
                    retries.push(item);
                    continue;
                }
                Some((ReadStatus::Uncached, _)) if lane == Lane::Linearizable => {
                    self.calls.record_attempt(item.call, item.index, Cause::NotSent, false);
                    uncached.push(QueuedKey { lane: Lane::Uncached, ..item });
                    continue;
                }
                Some((ReadStatus::Locked, _)) => {
                    self.calls.record_attempt(item.call, item.index, Cause::Replied(Status::Locked), false);
                    self.shards.locked.push(now, s, item);
                    continue;
                }
                Some((ReadStatus::Retry | ReadStatus::Uncached, _)) => Status::Busy,
                Some((ReadStatus::Unreadable, _)) => Status::Unreadable,
                None => meta.header.status,
            };
            self.calls.record_attempt(item.call, item.index, Cause::Replied(status), false);
            let exhausted = status == Status::Unreadable && item.attempts.saturating_add(1) >= UNREADABLE_ATTEMPTS;
            if exhausted || retry_decision(status) == RetryDecision::GiveUp {
                self.calls.fail_with(item.call, item.index, Error::Rejected);
                continue;
            }
            worst = worst.max(Some(retry_decision(status)));
            retries.push(item);
        }
        self.retries().schedule_retry(now, s, uncached, None, meta);
        self.retries().schedule_retry(now, s, retries, worst, meta);
    }
}

impl IdentityHandler<'_> {
    /// Replaces the client ID, which a copy of this session also uses. `RouteHandler::requeue` settles the writes that
    /// have a token of the old ID.
    #[cold]
    pub(in crate::session) fn take_new_identity(&mut self, now: Now) {
        // The copy may draw the same random numbers, but hardly at the same nanosecond.
        self.rng.add_entropy(now.boot_ns);
        let bits = u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64());
        self.config.client.0 = (u128::from_le_bytes(self.config.client.0) ^ bits).to_le_bytes();
        self.stats.new_identities += 1;
        self.shards.states.iter_mut().for_each(|shard| shard.sequences.retire_all());
        self.routes().requeue_all();
    }
}

impl RetryHandler<'_> {
    /// Requeues `items` and applies `worst`, the greatest of their retry decisions, to the shard's target and backoff.
    fn schedule_retry(
        &mut self,
        now: Now,
        s: usize,
        items: Vec<QueuedKey>,
        worst: Option<RetryDecision>,
        meta: &ReplyMeta,
    ) {
        let Some(lane) = items.first().map(|item| item.lane) else { return };
        if meta.header.status == Status::Busy {
            self.calls.overload.on_busy(now.boot_ns, 0);
        }
        self.routes().requeue(s, items);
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
                shard.redirect(meta.from.unwrap_or(shard.target), hint);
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

    /// Retries the unanswered parts of a read or a write that timed out or lost its connection.
    pub(in crate::session) fn fail_parts(
        &mut self,
        now: Now,
        parts: VecDeque<ShardBatch>,
        (sent_ns, store): (u64, StoreId),
        cause: Cause,
    ) {
        self.shards.on_finished(&parts);
        parts.into_iter().for_each(|part| self.fail_part(now, part, (sent_ns, store), cause));
    }

    /// Requeues one shard's keys of a lost request, and moves the shard to its next replica after a backoff.
    fn fail_part(&mut self, now: Now, part: ShardBatch, (sent_ns, store): (u64, StoreId), cause: Cause) {
        let ShardBatch { shard: s, lane, mut items, .. } = part;
        for item in &mut items {
            item.maybe_applied = item.is_write();
            self.calls.record_attempt(item.call, item.index, cause, item.maybe_applied);
        }
        self.routes().requeue(s, items);
        let shard = &mut self.shards[s];
        if lane.is_stale() {
            shard.stale_reads(lane).avoid(now, store);
        } else if sent_ns >= shard.changed_ns {
            shard.changed_ns = now.boot_ns;
            shard.on_request_lost(store, sent_ns);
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
