//! Decides which acknowledged strict writes a read must reflect. No change of the owners excuses a missed one.

use super::Eventual;
use super::calls::PendingEventual;
use super::history::Ack;
use super::replica::ReplicaLog;
use super::write_set::WriteSet;
use ringkv_wire::ids::{NodeId, ShardId};

/// The sizes of a shard in one epoch.
pub struct Sizes {
    /// N.
    replicas: usize,
    /// The number of established owners, which follows a change of N with a delay.
    owners: usize,
    /// The least that a default R or W stands for.
    majority: usize,
}

impl Eventual {
    /// Records the sizes of each shard in the newest map.
    pub(super) fn record_sizes(&mut self) {
        for shard in &self.map.shards {
            let Some(pool) = self.map.pool(shard.id.pool()) else { continue };
            let Some(eventual) = pool.eventual else { continue };
            let majority = eventual.majority().into();
            let sizes = Sizes { replicas: pool.replicas.into(), owners: shard.previous().count(), majority };
            self.sizes.entry(shard.id).or_default().insert(self.map.epoch, sizes);
        }
    }

    /// Returns whether a read with `read_quorum` must reflect the write of `ack`, if neither coordinator's map is older
    /// than `epoch`. `None` is the default quorum.
    fn must_overlap(&self, shard: ShardId, read_quorum: Option<u8>, ack: Ack, epoch: u64) -> bool {
        // The checker may have skipped that map.
        let epoch = self.sizes[&shard].range(..=epoch).next_back().map_or(0, |(epoch, _)| *epoch);
        let since = || self.sizes[&shard].range(epoch..).map(|(_, sizes)| sizes);
        let majority = since().map(|sizes| sizes.majority).min().unwrap_or(1);
        let sum = [read_quorum, ack.quorum].map(|quorum| quorum.map_or(majority, usize::from)).iter().sum::<usize>();
        let are_majorities = read_quorum.is_none() && ack.quorum.is_none();
        // An explicit R keeps its meaning for the writes from before a change of N.
        let mut until_ack = self.sizes[&shard].range(epoch..=ack.epoch.max(epoch)).map(|(_, sizes)| sizes);
        let exceeds_old_count = read_quorum.is_some() && until_ack.all(|it| sum > it.replicas.max(it.owners));
        are_majorities || exceeds_old_count || since().all(|sizes| sum > sizes.replicas)
    }

    /// Returns a write that the read `call` must reflect, and that is not among the `covered` ones. The read's
    /// `coordinator` had at least the map of `epoch`.
    pub(super) fn find_missed(
        &self,
        call: &PendingEventual,
        (coordinator, epoch): (NodeId, u64),
        covered: &WriteSet,
    ) -> Option<usize> {
        // An operator who removes or evicts a node vouches that it no longer serves.
        let is_member = |node| self.map.node(node).is_some() && !self.map.is_expelled(node);
        let history = &self.keys[&call.key];
        let promised = history.select(|write| {
            let is_promised = |ack| self.must_overlap(history.shard, call.quorum, ack, epoch.min(write.epoch));
            write.ack.is_some_and(|ack| ack.is_strict && ack.at < call.started_at && is_promised(ack))
        });
        let is_intact = |log: &ReplicaLog| log.fate.ended_at.is_none() && !log.fate.is_damaged;
        let is_held = |n: &usize| {
            let mut replicas = self.replicas_of(history.shard).filter(|(member, _)| is_member(member.store.node));
            replicas.any(|(_, log)| is_intact(log) && log.durably_reflected(&call.key, history).contains(*n))
        };
        promised.without(covered).without(&history.purged).iter().find(is_held).filter(|_| is_member(coordinator))
    }
}
