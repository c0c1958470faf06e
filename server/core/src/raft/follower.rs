//! The follower side of replication: appends (Raft §5.3), heartbeats, snapshot installation and log compaction (Raft
//! §7).

use super::log::Log;
use super::{INDEX_MAX, Raft, Role};
use crate::effects::{Effects, Outgoing};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::hello::Link;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;

/// The fields of a [`PeerBody::Append`].
pub(super) struct AppendRequest {
    pub round: u64,
    pub prev_index: u64,
    pub prev_term: u64,
    pub commit: u64,
    pub entries: Vec<Entry>,
}

impl Raft {
    /// Accepts `from` as the leader of `term`, which must not be below the current term, and resets the election timer.
    ///
    /// Returns `false` if the term already has a different leader.
    fn accept_leader(&mut self, from: MemberId, term: u64, out: &mut Effects) -> bool {
        if term == self.term && (self.role == Role::Leader || self.leader.is_some_and(|leader| leader != from)) {
            return false;
        }
        if term > self.term || self.role != Role::Follower {
            self.become_follower(term, Some(from), out);
        }
        self.leader = Some(from);
        self.timer.leader_contact_ns = Some(self.now.boot_ns);
        self.timer.timeouts = 0;
        self.reset_timer();
        true
    }

    pub(super) fn on_heartbeat(&mut self, from: MemberId, term: u64, round: u64, commit: u64, out: &mut Effects) {
        let follows = term >= self.term;
        if follows && !self.accept_leader(from, term, out) {
            return;
        }
        if follows {
            self.advance_commit(commit.min(self.log.last_index()), out);
        }
        self.send(from, PeerBody::HeartbeatReply { round, follows, wall_ms: self.now.wall_ms }, out);
    }

    /// A log that holds a committed entry also holds all earlier committed entries (Log Matching, Raft §5.3).
    pub(super) fn on_committed(&mut self, index: u64, term: u64, out: &mut Effects) {
        if self.role != Role::Leader && self.log.term_at(index) == Some(term) {
            self.advance_commit(index, out);
        }
    }

    pub(super) fn on_append(&mut self, from: MemberId, term: u64, append: AppendRequest, out: &mut Effects) {
        if term < self.term {
            let hint = (self.log.last_index(), self.log.last_term());
            // Reply with round 0. The request's round belongs to an old term, and the leader of the current term may
            // have sent a round with the same number.
            return self.send(from, self.reject(0, hint), out);
        }
        if !self.is_well_formed(term, &append) || !self.accept_leader(from, term, out) {
            return;
        }
        let AppendRequest { round, prev_index, prev_term, commit, entries } = append;
        // Consistency check (Raft §5.3). Entries below the commit index are known to match, and may be compacted.
        if prev_index >= self.commit && self.log.term_at(prev_index) != Some(prev_term) {
            let hint = self.log.find_conflict_by_term(prev_index, prev_term);
            return self.send(from, self.reject(round, hint), out);
        }
        let last_new = prev_index + entries.len() as u64;
        // A leader that misses an acknowledgment sends an empty append. The first reply may be stuck on its link.
        let link = if entries.is_empty() { Link::Control } else { Link::Append };
        if !self.append_entries(entries, out) {
            return;
        }
        self.advance_commit(commit.min(last_new), out);
        // Committed entries are in the log of every later leader (Raft §5.4), so even a stale append can be
        // acknowledged up to the commit index.
        let index = last_new.max(self.commit);
        let body = PeerBody::AppendReply { round, accepted: true, index, term: 0, wall_ms: self.now.wall_ms };
        out.after_persist.push((from, Outgoing { term: self.term, body, link }));
    }

    /// Returns whether the leader of `term`, whose log has `entry` (index and term), lacks an entry that this replica
    /// has committed. Raft rules that out (Leader Completeness, §5.4), unless a voter has lost durable state.
    pub fn is_contradicted_by(&self, term: u64, (index, entry_term): (u64, u64)) -> bool {
        let differs = || self.log.term_at(index).map_or(entry_term > self.log.compacted().1, |own| own != entry_term);
        term >= self.term && index <= self.commit && differs()
    }

    /// Returns whether `entry` of the leader of `term` is too old to follow this replica's last committed entry. After
    /// a voter has lost durable state, two histories can have the same indexes and terms, and differ only in time.
    pub fn is_too_old(&self, term: u64, entry: &Entry) -> bool {
        term >= self.term && entry.index == self.commit + 1 && entry.log_time_ms < self.log.log_time_before(entry.index)
    }

    fn reject(&self, round: u64, (index, term): (u64, u64)) -> PeerBody {
        PeerBody::AppendReply { round, accepted: false, index, term, wall_ms: self.now.wall_ms }
    }

    /// Validates an append: consecutive entries of this shard, with non-decreasing log times, non-decreasing terms of
    /// at most `term`, and decodable configurations.
    fn is_well_formed(&self, term: u64, append: &AppendRequest) -> bool {
        let mut prev = (append.prev_index, append.prev_term, 0);
        append.prev_index <= INDEX_MAX
            && append.prev_term <= term
            && append.entries.iter().all(|entry| {
                let (index, last_term, log_time_ms) = prev;
                prev = (entry.index, entry.term, entry.log_time_ms);
                entry.shard == self.shard
                    && entry.index == index + 1
                    && (last_term..=term).contains(&entry.term)
                    && entry.log_time_ms >= log_time_ms
                    && (entry.kind != EntryKind::Configuration || Configuration::decode(entry.body.clone()).is_ok())
            })
    }

    /// Appends the new entries, after truncating any conflicting suffix of the log.
    ///
    /// Returns `false` and changes nothing if that would remove a committed entry, or decrease the term or log time.
    fn append_entries(&mut self, entries: Vec<Entry>, out: &mut Effects) -> bool {
        let conflicts = |entry: &&Entry| self.log.term_at(entry.index).is_some_and(|term| term != entry.term);
        // Entries below the compacted index have no known term. They are committed, so they never conflict.
        let Some(first_new) = entries.iter().position(|e| e.index > self.log.last_index() || conflicts(&e)) else {
            return true;
        };
        let from = entries[first_new].index;
        let term = self.log.term_at(from - 1).unwrap_or(0);
        let log_time_ms = self.log.log_time_before(from);
        if from <= self.commit || entries[first_new].term < term || entries[first_new].log_time_ms < log_time_ms {
            return false;
        }
        self.truncate(from);
        for entry in entries.into_iter().skip(first_new) {
            self.push_entry(entry, out);
        }
        true
    }

    /// Removes the entries from index `from` on, and rolls back any configurations among them (dissertation §4.1).
    fn truncate(&mut self, from: u64) {
        if from > self.log.last_index() {
            return;
        }
        assert!(from > self.commit, "committed entries must never be truncated");
        self.counters.log_conflicts_truncated += 1;
        self.uncommitted_bytes -= self.log.truncate(from);
        self.unstable.on_truncated(from - 1);
        while self.configs.len() > 1 && self.configs.back().is_some_and(|config| config.0 >= from) {
            self.configs.pop_back();
        }
    }

    pub(super) fn on_snapshot_installed(
        &mut self,
        at: (u64, u64),
        log_time_ms: u64,
        config: (u64, Configuration),
        out: &mut Effects,
    ) {
        let (index, term) = at;
        if index <= self.commit {
            return;
        }
        if self.role != Role::Follower {
            // A leader that lacks committed entries belongs to an old term and would soon be deposed. A candidate may
            // not be a voter in the snapshot's configuration.
            self.become_follower(self.term, None, out);
        }
        // The log on disk restarts after the snapshot. If the log contains the snapshot's last entry, the entries after
        // it may have been acknowledged, so keep them (Raft §7) and persist them again. Otherwise they conflict with
        // the committed log.
        let matches_log = self.log.term_at(index) == Some(term);
        let kept = if matches_log { self.log.slice(index + 1, usize::MAX) } else { Vec::new() };
        self.log = Log::new(at, log_time_ms);
        self.unstable.on_truncated(index);
        self.unstable.on_snapshot_installed(index);
        self.configs = std::collections::VecDeque::from([config]);
        self.commit = index;
        self.uncommitted_bytes = 0;
        if term > self.term {
            // This also discards the votes counted in the older term.
            self.become_follower(term, None, out);
        }
        for entry in kept {
            self.push_entry(entry, out);
        }
    }

    pub(super) fn on_log_compacted(&mut self, index: u64) {
        let index = index.min(self.commit).min(self.unstable.durable_index());
        if index > self.log.compacted().0 {
            self.log.compact_to(index);
        }
    }
}
