//! Describes the eventual replicas and the hints: to the meta leader, in status replies, and to the simulator.

use crate::handle::ObjectsFuture;
use crate::store::shard_state::Shards;
use ringkv_wire::eventual::log::{OBJECTS, Phase};
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::status::{EventualStatus, ReplicaStatus};
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::meta::StoreReport;
use ringkv_wire::ring::topology::ClusterMap;

impl Shards {
    pub(crate) fn add_eventual_to_report(&self, map: &ClusterMap, report: &mut StoreReport) {
        let watched = self.eventual.iter().filter(|(shard, _)| !map.past_owners(**shard).is_empty());
        let pulls = watched.filter_map(|(_, state)| Some(state.replica.replica()?.pull_report()));
        report.pulls = (!map.owner_histories.is_empty()).then(|| pulls.collect());
        for (&shard, state) in &self.eventual {
            let held = state.replica.journal().state();
            let Some(replica) = state.replica.replica().filter(|replica| replica.is_listed()) else {
                report.has_undelivered |= shard != ShardId::HINTS || held.objects > 0;
                continue;
            };
            report.damaged.extend(replica.is_damaged().then_some((shard, state.replica.id)));
            report.incoming.extend(replica.copy_progress().map(|(copied, total)| (shard, copied, total)));
            let bytes = state.tree.levels().table_bytes() + state.tree.memtables().bytes() as u64;
            report.sizes.extend((held.phase == Phase::Established).then_some((shard, bytes)));
        }
    }

    pub(crate) fn eventual_status(&self, now: Now) -> EventualStatus {
        let states = &self.eventual;
        let hints = states.get(&ShardId::HINTS).map(|hints| hints.replica.journal().state());
        let replicas = states
            .values()
            .filter_map(|state| Some(ReplicaStatus { damage: state.damage(), ..state.replica.replica()?.status(now) }));
        let (hints, hint_bytes) = hints.map_or((0, 0), |hints| (hints.objects, hints.bytes));
        EventualStatus { hints, hint_bytes, replicas: replicas.collect() }
    }

    /// Starts to read all objects of the replica of `shard`. An object that cannot be decoded is left out.
    pub(crate) fn objects(&self, shard: ShardId) -> Option<ObjectsFuture> {
        let state = self.eventual.get(&shard).filter(|_| shard != ShardId::HINTS)?;
        let held = state.replica.journal().state().clone();
        let mut iter = state.tree.iter();
        Some(Box::pin(async move {
            let mut objects = Vec::new();
            while let Some((keyspace, key, found)) = iter.next().await? {
                let object = ObjectKey::from_bytes(key).ok().zip(Object::decode(found.value).ok());
                objects.extend(object.filter(|_| keyspace == OBJECTS));
            }
            Ok((held, objects))
        }))
    }
}
