//! Decides which replicas stop after a store has started from an older copy of its directory.
//!
//! If a witness is heard before the copy serves, the cluster has lost nothing, and the store asks for a reset.
//!
//! Otherwise writes are lost. Suppose that A and B commit writes while C is down. A is restored from an older copy, and
//! starts with C while B is down. A and C accept new writes. When B returns, two histories hold acknowledged writes.
//! They cannot be merged, and the one that has gone on wins, because it has the majority:
//!
//! 1. A learns of the fork from B. It *admits* the rollback, and names the Raft replicas that have served since. Its
//!    other replicas are *outdated*, and stop.
//! 2. B reads the admission in A's next greeting, and *yields*. Its replicas of the named shards are *diverged*, and
//!    stop. B keeps their files for the operator, because only they hold the lost writes.
//! 3. The meta leader replaces the stopped replicas.

use super::record::Unjudged;
use super::{Lineage, ReplicaName, UNKNOWN_FORK, Verdict};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::greeting::{History, Rollback};
use ringkv_wire::ring::topology::ClusterMap;

impl Lineage {
    /// Chooses between a reset and an admission. This store has left the history of a witness at `position`, and the
    /// replicas in `continued` have served since. `witness_epoch` is the epoch of the witness's map.
    pub(super) fn on_own_rollback(
        &mut self,
        map: &ClusterMap,
        witness_epoch: u64,
        position: u64,
        mut continued: Vec<ReplicaName>,
    ) -> Verdict {
        // A reset would also discard the only replica of a shard. An admission saves it, but must name the fork.
        let has_sole_replica = map.shards_on(self.me).any(|shard| shard.replicas.len() == 1);
        let saves_sole_replica = has_sole_replica && position != UNKNOWN_FORK;
        if continued.is_empty() && !saves_sole_replica {
            self.awaited.clear();
            return Verdict::RolledBack;
        }

        // After the admission, the link stays closed until the witness has yielded.
        let is_admitted = self.record.rollback.as_ref().is_some_and(|known| known.position == position);
        if is_admitted {
            return Verdict::Conflict(self.me);
        }

        // An eventual replica has written under a new actor, so the other owners can merge its writes. It cannot stay,
        // because it may hold values whose tombstones are purged.
        continued.retain(|(shard, _)| map.eventual_pool(*shard).is_none());
        // If no Raft replica has gone on, the witness's map stays valid. It may list replicas that the copy lacks.
        let epoch = if continued.is_empty() { witness_epoch.max(map.epoch) } else { map.epoch };
        self.record.unjudged = Some(Unjudged { epoch, except: continued.iter().copied().collect() });
        self.judge_replicas(map, |_| true);
        debug_assert_eq!(self.record.unjudged.is_some(), epoch > map.epoch, "all replicas of this map must be judged");
        self.change_urgently().rollback = Some(Rollback { position, continued });
        self.blocking_change = self.changes;
        Verdict::Resolved(self.me)
    }

    /// After an admitted rollback, gives up each hosted replica that may have lost writes. Call this before a new
    /// replica takes a step, because the directory that the copy has replaced may have had that replica.
    pub fn judge_replicas(&mut self, map: &ClusterMap, is_hosted: impl Fn(&ReplicaName) -> bool) {
        let Some(Unjudged { epoch, except: mut judged }) = self.record.unjudged.take() else { return };
        let mut is_complete = map.epoch >= epoch;
        let judged_before = judged.len();
        for shard in map.shards_on(self.me) {
            let Some(replica) = map.replica_on(shard, self.me) else { continue };
            // A replica's ID is the epoch of its creation, so the replaced directory had none with a higher one.
            if replica.id.0 > epoch {
                continue;
            }
            let name = (shard.id, replica.id);
            if !is_hosted(&name) {
                is_complete = false;
                continue;
            }
            if !judged.insert(name) {
                continue;
            }
            // Nothing could replace the only replica of a shard. It goes on, and its kept files report the loss.
            if shard.replicas.len() == 1 {
                self.record.to_keep.insert(name);
            } else {
                self.record.outdated.insert(name);
            }
        }
        if is_complete || judged.len() > judged_before {
            self.change_urgently();
        }
        if !is_complete {
            self.record.unjudged = Some(Unjudged { epoch, except: judged });
        }
    }

    /// Gives up the replicas whose shards have gone on from the older copy of `peer`, and adopts its `history`.
    pub(super) fn yield_to(&mut self, map: &ClusterMap, peer: StoreId, history: &History, rollback: &Rollback) {
        debug_assert_eq!(
            self.record.seen.get(&peer).and_then(|seen| history.fork(seen)),
            Some(rollback.position),
            "the peer must have admitted the fork that this store has seen"
        );
        let is_map_undone = rollback.continued.iter().any(|(shard, _)| *shard == ShardId::META);
        for shard in self.shared(map, peer) {
            let name_on = |store| map.replica_on(shard, store).map(|replica| (shard.id, replica.id));
            let Some(own) = name_on(self.me) else { continue };
            // A replica that is part of a working majority belongs to a history that goes on.
            if self.active.contains(&own) {
                continue;
            }
            let has_diverged = name_on(peer).is_some_and(|theirs| rollback.continued.contains(&theirs));
            if has_diverged {
                self.record.diverged.insert(own);
            }
            // The successor of an undone map may lack a whole shard, if that was created after the copy.
            if has_diverged || is_map_undone {
                self.record.to_keep.insert(own);
            }
        }
        let record = self.change_urgently();
        record.seen.insert(peer, history.clone());
        // This store's map may belong to the undone history, and its epoch could outrank that of the valid map.
        if !rollback.continued.is_empty() {
            record.doubted_epoch = map.epoch;
        }
        self.blocking_change = self.changes;
    }
}
