//! Checks the creation and deletion of replicas.
//!
//! A store may delete a replica only if the replica is lost, its pool is deleted, its group has committed a
//! configuration without it, or it is a parent whose children have settled. A deleted replica never acts again.

use super::replica_view::ReplicaView;
use crate::checker::{ReplicaRun, State};
use ringkv_wire::ids::{MemberId, ShardId};

impl State {
    /// Checks a replica that a store has recovered or created.
    pub(in crate::checker) fn on_open(
        &mut self,
        run: ReplicaRun,
        shard: ShardId,
        view: &dyn ReplicaView,
    ) -> Vec<String> {
        let member = run.0;
        let mut violations: Vec<String> = self.maps.check_epoch(member.store).into_iter().collect();
        if self.deleted.contains(&(shard, member)) {
            violations.push(format!("Deleted replica: {member} {shard} was opened again"));
        }
        if self.hosted.insert((member.store, shard), member.replica).is_some_and(|old| old != member.replica) {
            self.count("replicas_recreated");
        }
        self.retire_lost_replicas(member);
        let (group, disk_states) = self.group(shard);
        if let Some(disk_state) = disk_states.of_mut(member) {
            let found = disk_state.on_open(shard, member.replica, view, |index| group.committed_term(index));
            violations.extend(
                found.into_iter().map(|message| format!("Durability after restart: {member} {shard}: {message}")),
            );
        }
        violations.extend(group.on_open(run, view, disk_states));
        self.applied_index.insert((member.store, shard), view.summary().commit);
        violations
    }

    /// Treats the replicas of a store's earlier directories as deleted, once the store has opened `member`.
    fn retire_lost_replicas(&mut self, member: MemberId) {
        let resets = self.maps.all().map(|map| map.reset_epoch(member.store));
        let reset_epoch = resets.filter(|epoch| *epoch <= member.replica.0).max().unwrap_or(0);
        for group in self.groups.values_mut() {
            let is_lost = |old: &MemberId| old.store == member.store && old.replica.0 < reset_epoch;
            self.deleted.extend(group.replicas.keys().filter(|old| is_lost(old)).map(|old| (group.shard, *old)));
            group.replicas.retain(|old, _| !is_lost(old));
        }
    }

    /// Checks one Raft step of a replica.
    pub(in crate::checker) fn on_step(
        &mut self,
        run: ReplicaRun,
        shard: ShardId,
        view: &dyn ReplicaView,
    ) -> Vec<String> {
        let (group, disk_states) = self.group(shard);
        let violations = group.on_step(run, view, disk_states);
        // The group does not track a deleted replica, so each step of such a replica yields a violation.
        if !violations.is_empty() && self.deleted.contains(&(shard, run.0)) {
            return vec![format!("Deleted replica: {} {shard} took a step", run.0)];
        }
        violations
    }

    /// Checks that a store may delete `member`.
    pub(in crate::checker) fn on_delete(&mut self, shard: ShardId, member: MemberId) -> Option<String> {
        if self.deleted.insert((shard, member)) {
            self.count("replicas_deleted");
        }
        let newest = self.maps.all().next_back();
        let is_unwanted = newest
            .is_some_and(|map| map.pool(shard.pool()).is_none() || member.replica.0 < map.reset_epoch(member.store));
        let is_unlisted = shard != ShardId::HINTS && newest.is_some_and(|map| map.shard(shard).is_none());
        let (group, disk_states) = self.group(shard);
        group.replicas.remove(&member);
        if let Some(disk_state) = disk_states.of_mut(member) {
            disk_state.on_delete(shard, member.replica);
        }
        if is_unlisted && !is_unwanted {
            let problem = self.check_children_settled(shard).err()?;
            return Some(format!("Premature deletion: {member} {shard} {problem}"));
        }
        let config = group.configs.committed().filter(|_| !is_unwanted)?;
        let is_member = [&config.voters, &config.outgoing, &config.learners].iter().any(|list| list.contains(&member));
        is_member.then(|| format!("Premature deletion: {member} {shard} is in the committed {config:?}"))
    }
}
