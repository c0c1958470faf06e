//! Checks the membership configurations of a Raft group (Raft §6).
//!
//! A replica's active configuration must be the last one in its history, also after a restart or a snapshot. The
//! committed voter set may change only through a joint configuration.

use super::group::RaftGroup;
use super::replica_view::ReplicaView;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::config::Configuration;
use std::collections::{BTreeMap, BTreeSet};

/// The configurations of one group, as decoded from its log entries.
#[derive(Clone, Default)]
pub struct ConfigHistory {
    /// The configuration with which the first replicas started.
    initial: Option<Configuration>,
    /// Keyed by the entry's index and term.
    appended: BTreeMap<(u64, u64), Configuration>,
    /// The key of the last committed entry in `appended`.
    last_committed: Option<(u64, u64)>,
    /// The configuration that a leader has appended in the latest step. The caller takes the value after each step.
    pub proposed: Option<Configuration>,
}

impl ConfigHistory {
    /// Records that the entry with index and term `at` holds `config`.
    pub fn on_append(&mut self, at: (u64, u64), config: Configuration) {
        self.appended.entry(at).or_insert_with(|| self.proposed.insert(config).clone());
    }

    /// Returns the last committed configuration.
    pub fn committed(&self) -> Option<&Configuration> {
        self.last_committed.and_then(|at| self.appended.get(&at)).or(self.initial.as_ref())
    }

    /// Records that the entry with index and term `at` is committed, and checks the change that it makes.
    pub fn on_commit(&mut self, at: (u64, u64)) -> Option<String> {
        let next = self.appended.get(&at)?;
        let violation = self.committed().filter(|previous| !is_safe_change(previous, next)).map(|previous| {
            format!("Joint consensus: entry {} changes the voters from {previous:?} to {next:?}", at.0)
        });
        self.last_committed = Some(at);
        violation
    }
}

fn is_safe_change(previous: &Configuration, next: &Configuration) -> bool {
    let set = |members: &[MemberId]| members.iter().copied().collect::<BTreeSet<_>>();
    if next.outgoing.is_empty() {
        return set(&next.voters) == set(&previous.voters);
    }
    previous.outgoing.is_empty() && set(&next.outgoing) == set(&previous.voters)
}

impl RaftGroup {
    /// Returns the history with which a child starts, if this group splits at the committed `index`.
    pub fn inherited_configs(&self, index: u64) -> ConfigHistory {
        let mut earlier = self.configs.appended.range(..(index, 0)).rev();
        let last = earlier.find(|((index, term), _)| self.committed_term(*index) == Some(*term));
        let initial = last.map(|(_, config)| config).or(self.configs.initial.as_ref()).cloned();
        ConfigHistory { initial, ..ConfigHistory::default() }
    }

    /// Checks that a replica's active configuration is the last one in its log or in the prefix that it has compacted.
    pub fn check_config(&mut self, view: &dyn ReplicaView) -> Option<String> {
        let compacted = view.summary().compacted.0;
        let active = view.config();
        let term_at = |index| if index <= compacted { self.committed_term(index) } else { view.term_at(index) };
        let last = self.configs.appended.keys().rev().find(|(index, term)| term_at(*index) == Some(*term)).copied();
        let expected = match last {
            Some(at) => &self.configs.appended[&at],
            // A joining replica has no configuration until it receives one.
            None if *active == Configuration::default() => return None,
            None => self.configs.initial.get_or_insert_with(|| active.clone()),
        };
        (active != expected)
            .then(|| format!("Stale configuration: the replica uses {active:?}, but its history ends in {expected:?}"))
    }
}
