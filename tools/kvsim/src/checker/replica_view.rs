//! What the checks ask a replica.

use ringkv_core::raft::{Raft, Role};
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::config::{Configuration, Replica};

/// A replica between two steps, but for its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSummary {
    /// Its role.
    pub role: Role,
    /// Term and vote.
    pub hard_state: (u64, Option<StoreId>),
    /// Commit index.
    pub commit: u64,
    /// Index and term behind which its log begins.
    pub compacted: (u64, u64),
    /// Index and term of its last entry.
    pub last: (u64, u64),
}

/// A replica, as a check sees it.
pub trait ReplicaView {
    /// All but the log.
    fn summary(&self) -> ReplicaSummary;
    /// The term of an entry, from the floor to the last one.
    fn term_at(&self, index: u64) -> Option<u64>;
    /// Checksum of an entry's body, when memory holds the entry: always of what was just appended.
    fn crc_at(&self, index: u64) -> Option<u32>;
    /// The active configuration.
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
        }
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        Raft::term_at(self, index)
    }

    fn crc_at(&self, index: u64) -> Option<u32> {
        self.entry(index).map(|entry| entry.body_crc)
    }

    fn config(&self) -> &Configuration {
        &Raft::config(self).1
    }
}

/// Whether those for whom `yes` holds are a majority; of both halves while a joint configuration holds (Raft §6).
pub fn is_majority(config: &Configuration, predicate: impl Fn(StoreId) -> bool) -> bool {
    let has_quorum = |half: &[Replica]| half.iter().filter(|replica| predicate(replica.store)).count() * 2 > half.len();
    has_quorum(&config.voters) && (config.outgoing.is_empty() || has_quorum(&config.outgoing))
}
