//! The leader side of replication: proposals, appends, the commit rule (Raft §5.3, §5.4.2) and check-quorum.
//!
//! Appends are batched and pipelined (dissertation §10.2.2). The leader sends them in parallel with its own disk write,
//! and counts its own copy only once that write is durable (dissertation §10.2.1). A lagging follower is served from
//! memory if possible, then from the WAL, and otherwise with a snapshot.

use super::progress::{APPEND_BYTES_MAX, LARGE_ENTRY_BYTES, Progress};
use super::{MS, ProgressState, Raft, Role, quorum};
use crate::effects::{Effects, Fetch, Outgoing, Persist, Rejection};
use bytes::Bytes;
use ringkv_wire::entry::{ENTRY_HEADER_BYTES, Entry, EntryKind};
use ringkv_wire::hello::Link;
use ringkv_wire::ids::MemberId;
use ringkv_wire::limits::ENTRY_BODY_BYTES_MAX;
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;
use std::collections::{BTreeMap, VecDeque};

/// Limit on the encoded size of uncommitted entries. Proposals beyond it are rejected.
///
/// Without a quorum these entries stay indefinitely, so the limit is an amount that the WAL can rewrite into a segment
/// of the usual size.
const UNCOMMITTED_BYTES_MAX: usize = 8 << 20;
/// Limit on the leader's own writes that are not durable. Its followers can commit entries while its disk hangs.
const PENDING_WRITES_MAX: usize = 384;
/// Delay before a failed snapshot transfer is retried.
const SNAPSHOT_RETRY_NS: u64 = 1_000 * MS;
/// Time after which the leader probes a follower again if its snapshot transfer has reported no result.
const SNAPSHOT_TIMEOUT_NS: u64 = 10_000 * MS;
/// Time after which an unanswered [`Fetch`] is issued again.
const FETCH_RETRY_NS: u64 = 2_000 * MS;
/// A tick this much past its deadline means that the leader's own event loop stalled.
const LATE_TICK_NS: u64 = 100 * MS;
/// The leader starts no WAL read or snapshot transfer for a follower that has been silent for this long.
const PEER_INACTIVE_NS: u64 = 1_000 * MS;

/// A ReadIndex request that is waiting for confirmation.
#[derive(Debug)]
pub(super) struct PendingRead {
    pub token: u64,
    /// The heartbeat round that confirms the read: the first one sent after the read arrived.
    pub round: u64,
    /// The read index. It must be committed before the read is released.
    pub index: u64,
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderTransfer {
    pub to: MemberId,
    pub deadline_ns: u64,
    pub timeout_now_sent: bool,
}

/// Volatile leader state. It is reset when the leader steps down.
#[derive(Debug, Default)]
pub(super) struct LeaderState {
    /// Index of the first entry of this leader's term.
    pub term_start: u64,
    pub since_ns: u64,
    pub peers: BTreeMap<MemberId, Progress>,
    /// (index, token) of the uncommitted proposals, in index order.
    pub proposals: VecDeque<(u64, u64)>,
    /// Number of the latest heartbeat round sent.
    pub round: u64,
    /// (round, send time in boot ns) of the rounds that a quorum has not acknowledged yet.
    pub sent_rounds: VecDeque<(u64, u64)>,
    /// The latest round that a quorum has acknowledged.
    pub confirmed_round: u64,
    /// The latest round sent on behalf of pending reads.
    pub read_round: u64,
    /// Pending reads, ordered by both round and index.
    pub reads: VecDeque<PendingRead>,
    pub lease_until_ns: u64,
    /// Set once `TimeoutNow` is sent. The leader takes no further lease in this term.
    pub lease_revoked: bool,
    pub heartbeat_due_ns: u64,
    /// The last index of the log at the latest round.
    pub round_index: u64,
    /// The number of rounds in a row that have found nothing to do, and no delay.
    pub quiet_rounds: u32,
    /// Boot time before which check-quorum does not make the leader step down.
    pub check_quorum_from_ns: u64,
    pub transfer: Option<LeaderTransfer>,
}

impl LeaderState {
    pub fn new(term_start: u64, now_ns: u64) -> LeaderState {
        LeaderState { term_start, since_ns: now_ns, ..LeaderState::default() }
    }
}

impl Raft {
    /// Returns whether the limit on uncommitted entries has room for a proposal of `body_bytes`.
    pub fn has_room_for(&self, body_bytes: usize) -> bool {
        let bytes = ENTRY_HEADER_BYTES + body_bytes;
        // Count a large entry as at most half of the limit. Otherwise a stream of small proposals would starve it.
        self.uncommitted_bytes + bytes.min(UNCOMMITTED_BYTES_MAX / 2) <= UNCOMMITTED_BYTES_MAX
    }

    /// Returns the reason for which the replica takes no proposal of `body`.
    fn refusal(&self, kind: EntryKind, body: &Bytes, has_room: bool) -> Option<Rejection> {
        let hint = self.leader_state.transfer.map_or(self.leader, |transfer| Some(transfer.to));
        if self.role != Role::Leader || self.leader_state.transfer.is_some() {
            return Some(Rejection::NotLeader { hint });
        }
        let is_busy = !has_room
            || self.unstable.len() >= PENDING_WRITES_MAX
            || body.len() > ENTRY_BODY_BYTES_MAX
            || (kind == EntryKind::Configuration && !self.is_config_change_allowed(body));
        is_busy.then_some(Rejection::Busy)
    }

    pub(super) fn on_propose(&mut self, kind: EntryKind, body: Bytes, body_crc: u32, token: u64, out: &mut Effects) {
        if let Some(rejection) = self.refusal(kind, &body, self.has_room_for(body.len())) {
            return out.rejected.push((token, rejection));
        }
        self.append_as_leader(kind, body, body_crc, token, out);
        self.broadcast_append(out);
    }

    pub(super) fn on_propose_reserved(&mut self, body: Bytes, token: u64, out: &mut Effects) {
        // One large entry can reach the same total.
        let has_room = self.uncommitted_bytes + body.len() <= UNCOMMITTED_BYTES_MAX / 2 + ENTRY_BODY_BYTES_MAX;
        if let Some(rejection) = self.refusal(EntryKind::Operations, &body, has_room) {
            return out.rejected.push((token, rejection));
        }
        let body_crc = ringkv_wire::checksum(&body);
        self.append_as_leader(EntryKind::Operations, body, body_crc, token, out);
        self.broadcast_append(out);
    }

    pub(super) fn append_as_leader(
        &mut self,
        kind: EntryKind,
        body: Bytes,
        body_crc: u32,
        token: u64,
        out: &mut Effects,
    ) {
        let index = self.log.last_index() + 1;
        let stamp = self.log_time.stamp(self.me, &self.configs[self.configs.len() - 1].1, self.now);
        let log_time_ms = stamp.max(self.log.log_time_ms());
        let shard = self.shard;
        let generation = self.generation;
        let term = self.term;
        if token != 0 {
            self.leader_state.proposals.push_back((index, token));
        }
        self.push_entry(Entry { shard, generation, term, index, log_time_ms, kind, body, body_crc }, out);
    }

    /// Appends to the local log and requests the write. A configuration takes effect immediately (Raft §6).
    pub(super) fn push_entry(&mut self, entry: Entry, out: &mut Effects) {
        if entry.kind == EntryKind::Configuration
            && let Ok(config) = Configuration::decode(entry.body.clone())
        {
            self.configs.push_back((entry.index, config));
            self.sync_peers();
        }
        self.uncommitted_bytes += entry.encoded_bytes();
        out.persist.push(Persist::Entry(entry.clone()));
        self.log.push(entry);
    }

    /// Adds and removes [`Progress`] trackers to match the members of the active configuration.
    pub(super) fn sync_peers(&mut self) {
        if self.role != Role::Leader {
            return;
        }
        let members = quorum::members(&self.active_config().1);
        self.leader_state.peers.retain(|member, _| members.contains(member));
        self.log_time.retain_peers(&members);
        let next = self.log.last_index() + 1;
        let now = self.now.boot_ns;
        for member in members.into_iter().filter(|&member| member != self.me) {
            self.leader_state.peers.entry(member).or_insert_with(|| Progress::new(next, now));
        }
    }

    /// Runs `run` with mutable access to one follower's progress and shared access to the rest of the replica. The
    /// follower is absent from `peers` during the call.
    pub(super) fn with_peer(&mut self, member: MemberId, run: impl FnOnce(&Raft, &mut Progress)) {
        if let Some(mut peer) = self.leader_state.peers.remove(&member) {
            run(self, &mut peer);
            self.leader_state.peers.insert(member, peer);
        }
    }

    pub(super) fn broadcast_append(&mut self, out: &mut Effects) {
        let mut peers = std::mem::take(&mut self.leader_state.peers);
        for (&to, peer) in &mut peers {
            self.replicate_to(to, peer, false, out);
        }
        self.leader_state.peers = peers;
    }

    /// Sends a follower the entries that it lacks, as far as flow control allows.
    ///
    /// With `send_if_empty`, a follower in the `Probe` state gets an append even if there are no entries to send.
    pub(super) fn replicate_to(&self, to: MemberId, peer: &mut Progress, send_if_empty: bool, out: &mut Effects) {
        if peer.state == ProgressState::Snapshot || peer.paused {
            return;
        }
        if peer.next <= self.log.compacted().0 {
            return self.request_snapshot(to, peer, out);
        }
        if peer.state == ProgressState::Probe {
            return self.send_probe(to, peer, send_if_empty, out);
        }
        if peer.next >= self.log.first_in_memory() {
            // This also ends the `Fetch` state if the last entry came from the WAL.
            peer.state = ProgressState::Replicate;
        }
        self.extend_open_append(to, peer, out);
        let last = self.log.last_index();
        while peer.next <= last && peer.has_capacity() && !peer.should_batch(last + 1 - peer.next) {
            if !peer.select_link(self.link_for(peer.next)) {
                return;
            }
            if peer.next < self.log.first_in_memory() {
                return self.request_fetch(to, peer, out);
            }
            let entries = self.log.slice(peer.next, APPEND_BYTES_MAX);
            self.send_append(to, peer, entries, out);
        }
    }

    /// Returns the link for an append that starts at `index`. An entry that must be read from the WAL counts as large.
    fn link_for(&self, index: u64) -> Link {
        let is_small = self.log.get(index).is_some_and(|entry| entry.encoded_bytes() <= LARGE_ENTRY_BYTES);
        if is_small { Link::Append } else { Link::Bulk }
    }

    fn send_probe(&self, to: MemberId, peer: &mut Progress, send_if_empty: bool, out: &mut Effects) {
        // A probe is repeated until it is answered. Only the first one carries entries, and only small ones, because
        // the copies would pile up on a slow link.
        let is_empty = peer.has_in_flight() || self.link_for(peer.next) == Link::Bulk;
        let entries = if is_empty { Vec::new() } else { self.log.slice(peer.next, APPEND_BYTES_MAX) };
        if entries.is_empty() && !send_if_empty && peer.next > self.log.last_index() {
            return;
        }
        let next = peer.next;
        self.send_append(to, peer, entries, out);
        // A probe does not advance `next`; only its acknowledgment does.
        peer.next = next;
        peer.paused = true;
        peer.last_progress_ns = self.now.boot_ns;
    }

    /// Adds new entries to the follower's latest append if that message is still in `out`, so that the proposals of one
    /// event-loop iteration share a message.
    fn extend_open_append(&self, to: MemberId, peer: &mut Progress, out: &mut Effects) {
        // The caller may have drained `out` since then, so verify that the slot still holds that append.
        let (at, bytes) = peer.open_append;
        let capacity = APPEND_BYTES_MAX.saturating_sub(bytes);
        let Some((receiver, Outgoing { term, body, .. })) = out.send.get_mut(at) else { return };
        let PeerBody::Append { prev_index, entries, .. } = body else { return };
        let contiguous = *prev_index + entries.len() as u64 + 1 == peer.next && !entries.is_empty();
        if *receiver != to || *term != self.term || !contiguous {
            return;
        }
        for entry in self.log.slice(peer.next, capacity) {
            if entry.encoded_bytes() > APPEND_BYTES_MAX.saturating_sub(peer.open_append.1) {
                break;
            }
            peer.open_append.1 += entry.encoded_bytes();
            peer.extend_last_sent(entry.index, entry.encoded_bytes());
            entries.push(entry);
        }
    }

    /// Sends `entries`, which must be consecutive from `peer.next`. An empty append only checks that the logs match
    /// before `peer.next`.
    pub(super) fn send_append(&self, to: MemberId, peer: &mut Progress, entries: Vec<Entry>, out: &mut Effects) {
        let prev_index = peer.next - 1;
        let Some(prev_term) = self.log.term_at(prev_index) else { return };
        if let Some(last) = entries.last() {
            let bytes = entries.iter().map(Entry::encoded_bytes).sum();
            peer.open_append = (out.send.len(), bytes);
            if peer.next == peer.matched + 1 {
                peer.last_progress_ns = self.now.boot_ns;
            }
            peer.on_sent(last.index, bytes);
        }
        let round = self.leader_state.round;
        let commit = self.commit;
        let body = PeerBody::Append { round, prev_index, prev_term, commit, entries };
        out.send.push((to, Outgoing { term: self.term, body, link: peer.link }));
    }

    fn is_inactive(&self, peer: &Progress) -> bool {
        self.now.boot_ns > peer.last_contact_ns.saturating_add(PEER_INACTIVE_NS)
    }

    fn request_fetch(&self, to: MemberId, peer: &mut Progress, out: &mut Effects) {
        let now = self.now.boot_ns;
        let fetch_pending = peer.fetch_started_ns.is_some_and(|since| now < since.saturating_add(FETCH_RETRY_NS));
        if fetch_pending || self.is_inactive(peer) {
            return;
        }
        peer.state = ProgressState::Fetch;
        peer.fetch_started_ns = Some(now);
        out.fetch.push(Fetch { to, from: peer.next, max_bytes: APPEND_BYTES_MAX });
    }

    fn request_snapshot(&self, to: MemberId, peer: &mut Progress, out: &mut Effects) {
        if self.is_inactive(peer) {
            return;
        }
        peer.reset_state(ProgressState::Snapshot);
        peer.snapshot_retry_ns = self.now.boot_ns.saturating_add(SNAPSHOT_TIMEOUT_NS);
        out.snapshot.push(to);
    }

    pub(super) fn on_fetched(&mut self, to: MemberId, mut entries: Vec<Entry>, out: &mut Effects) {
        self.with_peer(to, |raft, peer| {
            if peer.state != ProgressState::Fetch || peer.fetch_started_ns.take().is_none() {
                return;
            }
            if entries.is_empty() {
                return raft.request_snapshot(to, peer, out);
            }
            // The log or `peer.next` may have changed during the read. Keep only the prefix that still matches.
            let from = peer.next;
            let fits = |(at, entry): (u64, &Entry)| {
                entry.index == from + at && raft.log.term_at(entry.index) == Some(entry.term)
            };
            let valid = (0..).zip(&entries).take_while(|&pair| fits(pair)).count();
            entries.truncate(valid);
            if !entries.is_empty() {
                raft.send_append(to, peer, entries, out);
            }
            raft.replicate_to(to, peer, false, out);
        });
    }

    pub(super) fn on_snapshot_done(&mut self, to: MemberId, index: u64, out: &mut Effects) {
        let last = self.log.last_index();
        self.with_peer(to, |raft, peer| {
            if peer.state != ProgressState::Snapshot {
                return;
            }
            if index == 0 || index > last {
                peer.snapshot_retry_ns = raft.now.boot_ns.saturating_add(SNAPSHOT_RETRY_NS);
                return;
            }
            peer.reset_state(ProgressState::Probe);
            peer.next = peer.next.max(index + 1);
            raft.replicate_to(to, peer, true, out);
        });
    }

    /// Handles an append reply. `result` is the matched index, or the follower's (index, term) hint on a rejection.
    pub(super) fn on_append_reply(
        &mut self,
        from: MemberId,
        term: u64,
        round: u64,
        result: Result<u64, (u64, u64)>,
        out: &mut Effects,
    ) {
        if term > self.term {
            return self.become_follower(term, None, out);
        }
        if self.role != Role::Leader || term < self.term || !self.leader_state.peers.contains_key(&from) {
            return;
        }
        self.on_round_ack(from, round, out);
        self.with_peer(from, |raft, peer| match result {
            Ok(index) => raft.on_append_accepted(from, peer, index, out),
            Err((index, term)) => raft.on_append_rejected(from, peer, index, term, out),
        });
        self.maybe_commit(out);
        self.maybe_send_timeout_now(out);
    }

    fn on_append_accepted(&self, from: MemberId, peer: &mut Progress, index: u64, out: &mut Effects) {
        if index > self.log.last_index() {
            return;
        }
        peer.on_ack(index, self.now.boot_ns);
        let caught_up = peer.state == ProgressState::Snapshot && peer.matched >= self.log.compacted().0;
        if peer.state == ProgressState::Probe || caught_up {
            peer.reset_state(ProgressState::Replicate);
            peer.next = peer.matched + 1;
        }
        self.replicate_to(from, peer, false, out);
    }

    fn on_append_rejected(&self, from: MemberId, peer: &mut Progress, index: u64, term: u64, out: &mut Effects) {
        // A follower never loses acknowledged entries, so a hint below `matched` is stale.
        if index < peer.matched || peer.state == ProgressState::Snapshot {
            return;
        }
        let compacted = self.log.compacted();
        let next = if index <= compacted.0 && (index, term) != compacted {
            // The logs diverge in the compacted prefix. Set `next` inside it, which triggers a snapshot.
            index.min(compacted.0)
        } else {
            self.log.find_conflict_by_term(index, term).0 + 1
        };
        let next = next.max(peer.matched + 1).min(self.log.last_index() + 1);
        if peer.state == ProgressState::Probe && next >= peer.next {
            // The hint makes no progress: it is a duplicate of a rejection that was already handled.
            return;
        }
        peer.reset_state(ProgressState::Probe);
        peer.next = next;
        self.replicate_to(from, peer, true, out);
    }

    /// Commits the entries that are durable on a quorum. Only an entry of the current term is committed by counting
    /// replicas (Raft §5.4.2).
    pub(super) fn maybe_commit(&mut self, out: &mut Effects) {
        let me = self.me;
        let durable = self.unstable.durable_index();
        let match_index = |member: MemberId| {
            if member == me { durable } else { self.leader_state.peers.get(&member).map_or(0, |peer| peer.matched) }
        };
        let index = quorum::quorum_value(&self.active_config().1, match_index);
        if index > self.commit && self.log.term_at(index) == Some(self.term) {
            self.advance_commit(index, out);
            self.release_confirmed_reads(out);
        }
    }

    pub(super) fn tick_leader(&mut self, late_ns: u64, out: &mut Effects) {
        let now = self.now.boot_ns;
        if late_ns > LATE_TICK_NS {
            // The event loop stalled. Postpone check-quorum, so that replies waiting in the socket buffers are
            // processed first.
            self.leader_state.check_quorum_from_ns =
                self.leader_state.check_quorum_from_ns.max(now.saturating_add(self.timer.base_timeout_ns()));
        }
        // Check-quorum (dissertation §6.2): step down if no quorum has replied for 2 base timeouts.
        if now >= self.leader_state.check_quorum_from_ns
            && now > self.quorum_contact_ns().saturating_add(2 * self.timer.base_timeout_ns())
        {
            self.counters.quorums_lost += 1;
            return self.become_follower(self.term, None, out);
        }
        self.tick_transfer(out);
        if self.role == Role::Leader && now >= self.leader_state.heartbeat_due_ns {
            self.broadcast_heartbeat(out);
        }
    }

    /// Returns the latest boot time, in ns, since which a quorum has replied.
    pub(super) fn quorum_contact_ns(&self) -> u64 {
        let last_contact = |member: MemberId| {
            if member == self.me {
                self.now.boot_ns
            } else {
                self.leader_state.peers.get(&member).map_or(0, |peer| peer.last_contact_ns)
            }
        };
        quorum::quorum_value(&self.active_config().1, last_contact)
    }
}
