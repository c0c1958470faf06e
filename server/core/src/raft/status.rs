//! A point-in-time view of a replica's state, for status output and tests.

use super::Raft;
use ringkv_wire::ids::MemberId;

pub use ringkv_wire::store_status::Role;

/// The way in which the leader replicates to a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProgressState {
    /// Sends one append at a time, until the point where the logs match is found.
    #[default]
    Probe,
    /// Pipelines appends from memory.
    Replicate,
    /// Pipelines appends read from the WAL, because the follower needs entries that are no longer in memory.
    Fetch,
    /// Waits for a snapshot transfer, because the follower needs entries that are no longer in the log.
    Snapshot,
}

/// The leader's view of one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The follower.
    pub member: MemberId,
    /// The replication state.
    pub state: ProgressState,
    /// The follower's log is durable and matches the leader's up to this index.
    pub matched: u64,
    /// The next index to send.
    pub next: u64,
    /// Boot time, in ns, of the follower's last reply in this term. Before the first reply, the time at which the
    /// leader began tracking the follower.
    pub last_contact_ns: u64,
}

/// The state of a replica, as returned by [`Raft::status`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The current role.
    pub role: Role,
    /// Whether the replica is stopped; see [`Raft::is_stopped`].
    pub stopped: bool,
    /// Current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<MemberId>,
    /// Commit index.
    pub commit: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// Index of the last entry that is durable on this replica.
    pub durable_index: u64,
    /// Log time of the last entry, in ms.
    pub log_time_ms: u64,
    /// Whether the replica leads, and serves no reads until the first entry of its term commits.
    pub awaits_first_commit: bool,
    /// Encoded size of the entries after the commit index.
    pub uncommitted_bytes: usize,
    /// The followers and learners. Empty unless this replica is the leader.
    pub peers: Vec<PeerStatus>,
}

impl Raft {
    /// Returns the replica's current state.
    pub fn status(&self) -> RaftStatus {
        let peers = self.leader_state.peers.iter().map(|(&member, peer)| PeerStatus {
            member,
            state: peer.state,
            matched: peer.matched,
            next: peer.next,
            last_contact_ns: peer.last_contact_ns,
        });
        RaftStatus {
            role: self.role,
            stopped: self.stopped,
            term: self.term,
            leader: self.leader,
            commit: self.commit,
            last_index: self.log.last_index(),
            durable_index: self.unstable.durable_index(),
            log_time_ms: self.log.log_time_ms(),
            awaits_first_commit: self.commit < self.leader_state.term_start,
            uncommitted_bytes: self.uncommitted_bytes,
            peers: peers.collect(),
        }
    }
}
