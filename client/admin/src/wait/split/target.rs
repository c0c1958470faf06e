//! The goal of a split command, and the splits that it still needs: pure functions of the cluster map.

use std::collections::{BTreeMap, BTreeSet};

use crate::{ClusterMap, ShardId, StoreId};
use ringkv_wire::ring::shard_count::STORE_REPLICAS_MAX;
use ringkv_wire::ring::topology::META_POOL;

/// The state that a command is to reach.
#[derive(Debug, PartialEq, Eq)]
pub enum SplitTarget {
    /// Each of these shards has split.
    Shards(BTreeSet<ShardId>),
    /// The pool has at least this many shards.
    Pool {
        /// The pool.
        pool: u8,
        /// The number of shards.
        shards: usize,
    },
}

/// The distance from a [`SplitTarget`].
#[derive(Debug)]
pub struct SplitProgress {
    /// The shards that are splitting.
    pub running: Vec<ShardId>,
    /// The number of splits that have yet to start.
    pub unstarted: usize,
    /// The shards that may split next. They can be more than `unstarted`.
    pub next: Vec<ShardId>,
}

impl SplitProgress {
    /// Returns the number of splits that have not finished.
    pub fn left(&self) -> usize {
        self.running.len() + self.unstarted
    }
}

fn check_pool(map: &ClusterMap, id: u8) -> Result<(), String> {
    match map.pool(id) {
        None => Err(format!("pool {id} does not exist; `kvctl keyspace list` shows the pools")),
        Some(_) if id == META_POOL => Err("the meta group holds only the cluster map, and cannot split".to_owned()),
        Some(pool) if pool.eventual.is_some() => Err(format!(
            "pool {id} is eventual, and its shards cannot split; create a keyspace with more --shards, and copy the keys"
        )),
        Some(_) => Ok(()),
    }
}

/// Checks that the stores can host the pool with `shards` shards. Splits cannot be undone, so none may start otherwise.
fn check_room(map: &ClusterMap, pool: u8, shards: usize) -> Result<(), String> {
    let now = map.shard_count(pool).max(1);
    let mut hosted: BTreeMap<StoreId, (usize, usize)> = BTreeMap::new();
    for shard in map.serving_shards() {
        for store in shard.stores() {
            let (of_pool, of_others) = hosted.entry(store).or_default();
            *(if shard.id.pool() == pool { of_pool } else { of_others }) += 1;
        }
    }
    let is_full =
        |(of_pool, of_others): (usize, usize)| of_pool * shards / now + of_others > STORE_REPLICAS_MAX as usize;
    match hosted.into_iter().find(|&(_, counts)| shards > now && is_full(counts)) {
        Some((store, _)) => Err(format!(
            "pool {pool} cannot have {shards} shards: store {store} would host more than {STORE_REPLICAS_MAX} replicas; \
             ask for fewer, or add nodes"
        )),
        None => Ok(()),
    }
}

impl SplitTarget {
    /// Returns the target of splitting each of `shards` once, or the reason for refusing it.
    pub fn shards(map: &ClusterMap, shards: Vec<ShardId>) -> Result<SplitTarget, String> {
        for &shard in &shards {
            check_pool(map, shard.pool())?;
            if map.shard(shard).is_none() && !map.has_split(shard) {
                return Err(format!("shard {shard} does not exist; `kvctl status --shards` lists the shards"));
            }
        }
        Ok(SplitTarget::Shards(shards.into_iter().collect()))
    }

    /// Returns the target of a shard count for a pool, or the reason for refusing it. `name` is a keyspace or a pool
    /// number. `shards` is a power of two, and by default the next one.
    pub fn pool(map: &ClusterMap, name: &str, shards: Option<u32>) -> Result<SplitTarget, String> {
        let pool = map.keyspace(name).map(|keyspace| keyspace.pool).or(name.parse().ok());
        let pool = pool.ok_or(format!("{name} is neither a keyspace nor a pool; `kvctl keyspace list` shows both"))?;
        check_pool(map, pool)?;
        let now = map.shard_count(pool);
        // Running splits do not count, so that a second run during the last split does not double the pool again.
        let finished = now.saturating_sub(map.splitting_shards().filter(|shard| shard.pool() == pool).count());
        let wanted = shards.map_or((finished + 1).next_power_of_two(), |shards| shards as usize);
        check_room(map, pool, wanted)?;
        if shards.is_some() && wanted < now {
            return Err(format!("pool {pool} already has {now} shards, and shards cannot be merged; ask for more"));
        }
        Ok(SplitTarget::Pool { pool, shards: wanted })
    }

    /// Returns the pools that the target concerns.
    pub fn pools(&self) -> BTreeSet<u8> {
        match self {
            SplitTarget::Shards(shards) => shards.iter().map(|shard| shard.pool()).collect(),
            SplitTarget::Pool { pool, .. } => [*pool].into(),
        }
    }

    /// Returns what `map` lacks.
    pub fn progress(&self, map: &ClusterMap) -> SplitProgress {
        let is_concerned = |shard: &ShardId| match self {
            SplitTarget::Shards(shards) => shards.contains(shard),
            SplitTarget::Pool { pool, .. } => shard.pool() == *pool,
        };
        let running = map.splitting_shards().filter(is_concerned).collect();
        let mut next: Vec<ShardId> = map.serving_shards().map(|shard| shard.id).filter(is_concerned).collect();
        let SplitTarget::Pool { shards, .. } = self else {
            return SplitProgress { running, unstarted: next.len(), next };
        };
        // A pool that was dropped meanwhile has nothing left to split.
        let unstarted = if next.is_empty() { 0 } else { shards.saturating_sub(next.len()) };
        let depth = |shard: &ShardId| shard.depth(map.shard_bits(*shard));
        let least = next.iter().map(depth).min();
        next.retain(|shard| Some(depth(shard)) == least);
        SplitProgress { running, unstarted, next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;

    fn id(index: u32) -> ShardId {
        ShardId::new(1, index)
    }

    #[test]
    fn an_interrupted_pool_split_keeps_its_target_and_takes_the_widest_ranges() {
        let mut scene = Scene::new(3, 3, 1);
        let four = SplitTarget::Pool { pool: 1, shards: 4 };
        let state = |scene: &Scene, target: &SplitTarget| {
            let SplitProgress { running, unstarted, next } = target.progress(&scene.map);
            (running, unstarted, next)
        };
        assert_eq!(state(&scene, &four), (vec![], 2, vec![id(0), id(1)]));
        scene.start_split(id(0));
        assert_eq!(state(&scene, &four), (vec![id(0)], 1, vec![id(1)]));
        scene.finish_splits();
        assert_eq!(state(&scene, &SplitTarget::Pool { pool: 1, shards: 8 }), (vec![], 5, vec![id(1)]));
        scene.start_split(id(1));
        assert_eq!(SplitTarget::pool(&scene.map, "1", None), Ok(four));
        scene.finish_splits();
        assert_eq!(SplitTarget::pool(&scene.map, "1", None), Ok(SplitTarget::Pool { pool: 1, shards: 8 }));
        assert!(SplitTarget::pool(&scene.map, "1", Some(2)).unwrap_err().contains("merged"));
        assert!(SplitTarget::pool(&scene.map, "1", Some(4096)).unwrap_err().contains("256 replicas"));

        let named = SplitTarget::shards(&scene.map, vec![id(0), id(5), id(5)]).unwrap();
        assert_eq!(state(&scene, &named), (vec![], 1, vec![id(5)]));
        assert!([2, 8].iter().all(|&index| SplitTarget::shards(&scene.map, vec![id(index)]).is_err()));
    }
}
