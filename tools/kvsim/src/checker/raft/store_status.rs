//! Periodic checks of a store's reported status: one leader per term, and `applied <= commit <= last` for each replica.

use super::group::RaftGroup;
use crate::checker::{State, StoreRun};
use ringkv_core::raft::Role;
use ringkv_shard::handle::StoreView;
use ringkv_wire::ids::MemberId;

impl State {
    pub(in crate::checker) fn check_store(&mut self, run: StoreRun, view: &StoreView) -> Vec<String> {
        let mut violations = Vec::new();
        for shard in &view.shards {
            if shard.role == Role::Leader {
                let member = MemberId { store: run.0, replica: shard.replica };
                let group = self.groups.entry(shard.shard).or_insert_with(|| RaftGroup::new(shard.shard));
                violations.extend(group.check_single_leader((member, run.1), shard.term));
            }
            let applied = shard.applied;
            let commit = shard.commit;
            let last = shard.last_index;
            if applied > commit || commit > last {
                let name = format!("{} {}", run.0, shard.shard);
                violations.push(format!("{name}: applied {applied} <= commit {commit} <= last {last} does not hold"));
            }
        }
        violations
    }
}
