//! The read-only view of a replica that the checkers use. It is a trait so that tests can supply fake replicas.

use ringkv_core::raft::{Raft, Role};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::config::Configuration;

/// A replica's Raft state between two steps, excluding the log entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSummary {
    /// The replica's role.
    pub role: Role,
    /// The current term and vote.
    pub hard_state: (u64, Option<MemberId>),
    /// The commit index.
    pub commit: u64,
    /// Index and term of the last compacted entry. The log starts after it.
    pub compacted: (u64, u64),
    /// Index and term of the last entry.
    pub last: (u64, u64),
    /// Whether the active configuration is joint.
    pub is_joint: bool,
}

/// Read-only access to a replica's Raft state.
pub trait ReplicaView {
    /// Returns the replica's state, excluding the log entries.
    fn summary(&self) -> ReplicaSummary;
    /// Returns the term at `index`, or `None` outside the range from the compacted index to the last index.
    fn term_at(&self, index: u64) -> Option<u64>;
    /// Returns the body checksum of the entry at `index` if the entry is in memory. Newly appended entries always are.
    fn crc_at(&self, index: u64) -> Option<u32>;
    /// Returns the configuration in the entry at `index`, if that entry is in memory and holds one.
    fn config_at(&self, index: u64) -> Option<Configuration>;
    /// Returns the active membership configuration.
    fn config(&self) -> &Configuration;
}

impl ReplicaView for Raft {
    fn summary(&self) -> ReplicaSummary {
        let last = self.last_index();
        ReplicaSummary {
            role: self.role(),
            hard_state: self.hard_state(),
            commit: self.commit(),
            compacted: self.compacted(),
            last: (last, self.term_at(last).unwrap_or_default()),
            is_joint: !Raft::config(self).1.outgoing.is_empty(),
        }
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        Raft::term_at(self, index)
    }

    fn crc_at(&self, index: u64) -> Option<u32> {
        self.entry(index).map(|entry| entry.body_crc)
    }

    fn config_at(&self, index: u64) -> Option<Configuration> {
        let entry = self.entry(index).filter(|entry| entry.kind == EntryKind::Configuration)?;
        Configuration::decode(entry.body.clone()).ok()
    }

    fn config(&self) -> &Configuration {
        &Raft::config(self).1
    }
}

/// Returns whether `predicate` holds for a majority of the voters. A joint configuration needs a majority in both the
/// old and the new set (Raft §6).
pub fn is_majority(config: &Configuration, predicate: impl Fn(MemberId) -> bool) -> bool {
    let has_quorum = |half: &[MemberId]| half.iter().filter(|member| predicate(**member)).count() * 2 > half.len();
    has_quorum(&config.voters) && (config.outgoing.is_empty() || has_quorum(&config.outgoing))
}
