//! The progress of a repair: pure functions of the cluster map and the stores' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::ring::topology::{ReplicaInfo, ReplicaRole, ShardInfo};
use ringkv_wire::store_status::StoreStatus;

use crate::health::eventual::replica_status;
use crate::health::store_problem;
use crate::{ClusterMap, Replies, ShardId, StoreId};

/// Returns the eventual shards of `pool`, or of all pools.
pub fn shards_of(map: &ClusterMap, pool: Option<u8>) -> impl Iterator<Item = &ShardInfo> {
    let is_chosen = move |id: ShardId| map.eventual_pool(id).is_some() && pool.is_none_or(|pool| pool == id.pool());
    map.shards.iter().filter(move |shard| is_chosen(shard.id))
}

/// The state of all chosen shards at one time.
#[derive(Debug, Default)]
pub struct RepairProgress {
    /// The number of shards.
    pub shards: usize,
    /// The number of shards whose replicas are all repaired.
    pub shards_repaired: usize,
    /// The number of replicas.
    pub replicas: usize,
    /// The number of replicas that have every write that any owner had at the start.
    pub repaired: usize,
    /// The number of replicas for which waiting may still help.
    pub waiting: usize,
    /// The shards that are not repaired, by the store that is the cause and the reason.
    pub problems: BTreeMap<(StoreId, String), Vec<ShardId>>,
}

impl RepairProgress {
    /// Assesses `replies`, which were requested at `elapsed` after the start. `unreachable` are no longer asked.
    pub(super) fn assess(
        map: &ClusterMap,
        pool: Option<u8>,
        replies: &Replies,
        unreachable: &BTreeSet<StoreId>,
        elapsed: Duration,
    ) -> RepairProgress {
        let mut progress = RepairProgress::default();
        for shard in shards_of(map, pool) {
            let mut obstacles = Vec::new();
            let mut pending = Vec::new();
            let mut roots = BTreeSet::new();
            for info in &shard.replicas {
                let status = replica_status(replies, shard.id, info);
                // A replica that has stopped pulls nothing. The others still pull from it.
                if info.role == ReplicaRole::Leaving && status.is_some_and(|status| status.phase == Phase::Stopped) {
                    continue;
                }
                progress.replicas += 1;
                if let Some(reason) = obstacle(map, info, status, replies, unreachable) {
                    obstacles.push((info.store, reason));
                    continue;
                }
                roots.insert(status.map(|status| status.root));
                match status.and_then(|status| status.agreed_ms) {
                    Some(ms) if Duration::from_millis(ms) <= elapsed => progress.repaired += 1,
                    _ => pending.push((info.store, delay(status).to_owned())),
                }
            }
            progress.shards += 1;
            progress.shards_repaired += usize::from(obstacles.is_empty() && pending.is_empty());
            // Without one owner, the others never report an agreement. Equal roots show that they have done their part.
            let is_final = !obstacles.is_empty() && roots.len() <= 1 && !roots.contains(&None);
            progress.waiting += if is_final { 0 } else { pending.len() };
            for problem in if obstacles.is_empty() { pending } else { obstacles } {
                progress.problems.entry(problem).or_default().push(shard.id);
            }
        }
        progress
    }

    /// Returns whether every replica is repaired.
    pub fn is_complete(&self) -> bool {
        self.shards_repaired == self.shards
    }
}

/// Returns the reason why a replica cannot take part, if there is one.
fn obstacle(
    map: &ClusterMap,
    info: &ReplicaInfo,
    status: Option<&ReplicaStatus>,
    replies: &Replies,
    unreachable: &BTreeSet<StoreId>,
) -> Option<String> {
    let reason = match (replies.get(&info.store)?, status.and_then(|status| status.damage.as_ref())) {
        (Err(cause), _) => unreachable.contains(&info.store).then(|| cause.to_string())?,
        (Ok(_), _) if map.is_lost(info) => "its replica is lost".to_owned(),
        (Ok(_), Some(damage)) => format!("its replica is damaged: {damage}"),
        (Ok(_), None) => store_problem(map, info.store, replies)?.explain().label.to_owned(),
    };
    Some(format!("could not take part ({reason}); see `kvctl status`, and repeat the repair later"))
}

/// Returns the reason why a replica that can take part has not finished.
fn delay(status: Option<&ReplicaStatus>) -> &'static str {
    match status.map(|status| status.phase) {
        None => "has not reported its replica; see `kvctl status`",
        Some(Phase::Established) => "has not pulled from every other replica; check the network between the nodes",
        Some(_) => "has a replica that is still being moved; see `kvctl moves`",
    }
}

/// The pulls that each store has completed since the start, and the bytes that it has received.
#[derive(Debug, Default)]
pub struct Traffic(BTreeMap<StoreId, [Counter; 2]>);

/// The growth of a store's counter, which starts again at 0 after a restart.
#[derive(Clone, Copy, Debug)]
struct Counter {
    last: u64,
    growth: u64,
}

impl Traffic {
    pub fn update(&mut self, store: StoreId, status: &StoreStatus) {
        let all = &status.counters;
        let now = ["pulls_completed", "pull_bytes_received"].map(|name| all.get(name).copied().unwrap_or(0));
        let counters = self.0.entry(store).or_insert(now.map(|last| Counter { last, growth: 0 }));
        for (counter, now) in counters.iter_mut().zip(now) {
            let growth = counter.growth.saturating_add(now.checked_sub(counter.last).unwrap_or(now));
            *counter = Counter { last: now, growth };
        }
    }

    pub fn bytes(&self) -> u64 {
        self.0.values().map(|[_, bytes]| bytes.growth).fold(0, u64::saturating_add)
    }

    /// Returns a number that changes while a store works on the repair.
    ///
    /// Anti-entropy never stops, so a store no longer counts once it has completed twice the pulls that it needs.
    pub fn activity(&self, map: &ClusterMap) -> u64 {
        let mut needed: BTreeMap<StoreId, u64> = BTreeMap::new();
        for shard in shards_of(map, None) {
            shard.stores().for_each(|store| *needed.entry(store).or_default() += shard.replicas.len() as u64 - 1);
        }
        let working = self.0.iter().filter(|(store, [pulls, _])| pulls.growth <= 2 * needed.get(store).unwrap_or(&0));
        working.flat_map(|(_, counters)| counters).map(|counter| counter.growth).fold(0, u64::wrapping_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;

    fn assess(scene: &Scene, unreachable: &[StoreId], elapsed_ms: u64) -> (usize, usize, bool) {
        let unreachable = unreachable.iter().copied().collect();
        let elapsed = Duration::from_millis(elapsed_ms);
        let progress = RepairProgress::assess(&scene.map, None, &scene.replies, &unreachable, elapsed);
        (progress.repaired, progress.waiting, progress.is_complete())
    }

    #[test]
    fn only_an_agreement_after_the_start_counts() {
        let mut scene = Scene::eventual(3);
        scene.owner(1).agreed_ms = Some(5_000);
        assert_eq!(assess(&scene, &[], 4_999), (2, 1, false));
        assert_eq!(assess(&scene, &[], 5_000), (3, 0, true));
    }

    #[test]
    fn without_an_owner_the_repair_waits_until_the_others_are_equal() {
        let mut scene = Scene::eventual(3);
        let down = scene.id(2);
        scene.kill(down);
        assert_eq!(assess(&scene, &[], 0), (0, 3, false));
        assert_eq!(assess(&scene, &[down], 0), (0, 0, false));
        scene.owner(0).root = 7;
        assert_eq!(assess(&scene, &[down], 0), (0, 2, false));
    }
}
