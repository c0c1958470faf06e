//! Inputs of the Raft state machine: the recovered state at startup, and the events passed to each step.

use bytes::Bytes;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Generation, MemberId, ReplicaId, ShardId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;

/// A replica's identity and the state recovered from disk. Passed to [`Raft::new`](crate::raft::Raft::new).
#[derive(Clone, Debug)]
pub struct InitialState {
    /// This replica's store and ID.
    pub me: MemberId,
    /// The shard that the group replicates.
    pub shard: ShardId,
    /// The shard's generation.
    pub generation: Generation,
    /// The last persisted term.
    pub term: u64,
    /// The last persisted vote.
    pub vote: Option<MemberId>,
    /// Index of the last compacted entry. The log starts right after it.
    pub compacted_index: u64,
    /// Term of the last compacted entry.
    pub compacted_term: u64,
    /// The latest configuration known from compacted or applied entries, with its log index.
    pub config: (u64, Configuration),
    /// Index up to which the LSM tree reflects the log; replay starts after it. At least `compacted_index`.
    pub applied: u64,
    /// Log time at `applied`, in ms.
    pub log_time_ms: u64,
    /// The applied entries after `compacted_index` that `entries` omits, as the last index and the term of each run of
    /// equal terms.
    pub omitted: Vec<(u64, u64)>,
    /// The rest of the log, without gaps.
    ///
    /// A crash between installing a snapshot and recording it in the WAL leaves the tree ahead of the log. In that case
    /// `compacted_index` must be the tree's index, and later entries may be passed only if the stored log contains the
    /// snapshot's last entry.
    pub entries: Vec<Entry>,
}

/// An event for [`Raft::step`](crate::raft::Raft::step).
#[derive(Clone, Debug)]
pub enum Input {
    /// Checks the timers. Due at [`Raft::next_deadline_ns`](crate::raft::Raft::next_deadline_ns).
    Tick,
    /// A message for this group, from a store that has completed the handshake.
    Message {
        /// The sender.
        from: MemberId,
        /// The replica that the sender addressed. The message is ignored unless that is this replica.
        to: ReplicaId,
        /// The sender's term.
        term: u64,
        /// The message type and its fields.
        body: PeerBody,
    },
    /// Proposes an entry. The token comes back in the `apply`, `dropped` or `rejected` list of the effects.
    Propose {
        /// The type of the entry.
        kind: EntryKind,
        /// The entry's body.
        body: Bytes,
        /// CRC-32C of the body.
        body_crc: u32,
        /// Identifies the proposal in the effects. Must not be 0.
        token: u64,
    },
    /// Like [`Input::Propose`], for operations that may exceed the limit on uncommitted entries. The caller must keep
    /// them few and small.
    ProposeReserved {
        /// The entry's body.
        body: Bytes,
        /// Identifies the proposal in the effects. Must not be 0.
        token: u64,
    },
    /// Requests a linearizable read. The result appears in the `reads` list of the effects, possibly in a later step.
    Read {
        /// Identifies the read in the effects.
        token: u64,
        /// Forces a ReadIndex round even if the lease is valid.
        read_index: bool,
    },
    /// Reports that the entry at `index` is committed if it has `term`, as a read index reply or the WAL has shown.
    /// The replica ignores this if it leads or if its log lacks that entry.
    Committed {
        /// Index of the entry.
        index: u64,
        /// Term of the entry.
        term: u64,
    },
    /// Reports that all writes up to and including `persist_seq` are durable.
    Persisted {
        /// A value of [`Effects::persist_seq`](crate::effects::Effects::persist_seq).
        persist_seq: u64,
    },
    /// Returns the entries requested by a [`Fetch`](crate::effects::Fetch).
    Fetched {
        /// The follower that needs the entries.
        to: MemberId,
        /// Consecutive entries from the requested index. Empty if the WAL no longer has them, which triggers a
        /// snapshot.
        entries: Vec<Entry>,
    },
    /// Reports that the log on disk was compacted up to and including `index`.
    LogCompacted {
        /// The new compacted index. Must not exceed the applied index.
        index: u64,
    },
    /// Reports that a snapshot transfer to a follower has finished or failed.
    ///
    /// The leader probes the follower again 1 s after a failure, or 10 s after the request if no report arrives. The
    /// follower may then reappear in [`Effects::snapshot`](crate::effects::Effects::snapshot).
    SnapshotDone {
        /// The follower.
        to: MemberId,
        /// Last index of the installed snapshot, or 0 if the transfer failed.
        index: u64,
    },
    /// Reports that a snapshot has durably replaced this replica's LSM tree.
    ///
    /// The caller must first check [`Raft::needs_snapshot`](crate::raft::Raft::needs_snapshot). In the same event-loop
    /// iteration, before persisting this step's effects, it must reset the stored log to start after the snapshot,
    /// discarding all earlier records.
    SnapshotInstalled {
        /// Index of the last entry that the snapshot covers.
        index: u64,
        /// Term of that entry.
        term: u64,
        /// Log time of that entry, in ms.
        log_time_ms: u64,
        /// The configuration in effect at that entry, with its own log index.
        config: (u64, Configuration),
    },
    /// Starts a leadership transfer (dissertation §3.10). Ignored unless this replica is the leader.
    TransferLeader {
        /// The target voter, or `None` for the voter with the most up-to-date log.
        to: Option<MemberId>,
    },
    /// Makes a leader a follower in the same term. The others elect a successor after their timeouts.
    StepDown,
    /// Stops the replica permanently, because the store's WAL has failed or the store is shutting down.
    Stop,
}

/// Returns the configuration in `entry`, or `None` if the entry has another kind or cannot be decoded.
pub(super) fn decode_configuration(entry: &Entry) -> Option<Configuration> {
    (entry.kind == EntryKind::Configuration).then(|| Configuration::decode(entry.body.clone()).ok()).flatten()
}

impl InitialState {
    /// Checks that the log has no gaps, decreasing terms or undecodable configurations, and that it reaches `applied`.
    pub(super) fn is_consistent(&self) -> bool {
        let mut last = (self.compacted_index, self.compacted_term);
        let is_ordered = self.omitted.iter().all(|&run| {
            let (index, term) = std::mem::replace(&mut last, run);
            index < run.0 && run.0 <= self.applied && term <= run.1
        });
        let contiguous = self.entries.iter().all(|entry| {
            let (index, term) = last;
            last = (entry.index, entry.term);
            entry.index == index + 1
                && entry.term >= term
                && (entry.kind != EntryKind::Configuration || decode_configuration(entry).is_some())
        });
        is_ordered && contiguous && self.applied <= last.0
    }
}
