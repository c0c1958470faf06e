//! The number of shards of a new pool: its default, and the most that the stores can carry.
//!
//! Both follow from the number of replicas per store. With too few, the leaders cannot be spread evenly. With too many,
//! a store spends its core on heartbeats, because every Raft group sends its own, and writes are no longer batched,
//! because a log entry belongs to one shard.

use super::placement::is_usable;
use crate::ids::StoreId;
use crate::ring::placement::{replica_counts, shard_table};
use crate::ring::topology::{NodeInfo, PoolInfo};
use std::collections::BTreeMap;
use std::fmt;

/// The most replicas, over all pools, that one store of a new cluster may host.
pub const STORE_REPLICAS_MAX: u64 = 256;
/// A new pool has at most 2^16 shards.
pub const SHARD_BITS_MAX: u8 = 16;
/// The default shard count gives the average store at least this many replicas.
pub const STORE_REPLICAS_DEFAULT: u64 = 8;
/// The default is at least 2^4 shards.
pub const SHARD_BITS_DEFAULT_MIN: u8 = 4;

/// Returns the default `shard_bits` of a pool with `replicas` replicas per shard on `nodes`.
///
/// The shard count is the smallest power of two that gives the average store 8 replicas, and at least 16. It is lower
/// if a node with few stores would otherwise exceed [`STORE_REPLICAS_MAX`]. [`check_shard_count`] has an example.
pub fn default_shard_bits(nodes: &[NodeInfo], replicas: u8) -> u8 {
    let pool = |shard_bits| PoolInfo { id: 0, replicas, shard_bits, eventual: None };
    let wanted = STORE_REPLICAS_DEFAULT * usable_stores(nodes);
    let enough = (SHARD_BITS_DEFAULT_MIN..SHARD_BITS_MAX).find(|&bits| total_replicas(nodes, &pool(bits)) >= wanted);
    let mut candidates = (SHARD_BITS_DEFAULT_MIN..=enough.unwrap_or(SHARD_BITS_MAX)).rev();
    candidates.find(|&bits| fits(nodes, &[pool(bits)])).unwrap_or(SHARD_BITS_DEFAULT_MIN)
}

/// Checks that the stores of `nodes` can carry `pools`. Only a new or growing pool needs the check: a map may exceed
/// it.
///
/// # Errors
/// Fails if a store would host more than [`STORE_REPLICAS_MAX`] replicas, or a pool exceeds [`SHARD_BITS_MAX`].
///
/// ```
/// use ringkv_wire::ring::shard_count::{check_shard_count, default_shard_bits};
/// use ringkv_wire::ring::topology::{NodeInfo, PoolInfo};
///
/// fn new_pool(nodes: &[NodeInfo], shard_bits: Option<u8>) -> Result<PoolInfo, String> {
///     let shard_bits = shard_bits.unwrap_or_else(|| default_shard_bits(nodes, 3));
///     let pool = PoolInfo { id: 1, replicas: 3, shard_bits, eventual: None };
///     check_shard_count(nodes, &[pool]).map_err(|error| error.to_string())?;
///     Ok(pool)
/// }
/// ```
pub fn check_shard_count(nodes: &[NodeInfo], pools: &[PoolInfo]) -> Result<(), TooManyShards> {
    let largest = pools.iter().max_by_key(|pool| (total_replicas(nodes, pool), pool.shard_bits));
    let Some(&pool) = largest.filter(|_| !fits(nodes, pools)) else { return Ok(()) };
    let fits_with = |&shard_bits: &u8| {
        let resize = |other: &PoolInfo| if other.id == pool.id { PoolInfo { shard_bits, ..pool } } else { *other };
        fits(nodes, &pools.iter().map(resize).collect::<Vec<_>>())
    };
    let shard_bits_max = (0..pool.shard_bits).rev().find(fits_with);
    let shard_bits_advised = shard_bits_max.unwrap_or(u8::MAX).min(default_shard_bits(nodes, pool.replicas));
    Err(TooManyShards { pool, stores: usable_stores(nodes), shard_bits_max, shard_bits_advised })
}

/// The error of [`check_shard_count`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyShards {
    /// The pool with the most replicas.
    pub pool: PoolInfo,
    /// The number of stores that can host replicas.
    pub stores: u64,
    /// The largest `shard_bits` of that pool that fits, or `None` if the other pools leave no room.
    pub shard_bits_max: Option<u8>,
    /// The default `shard_bits` of that pool, or `shard_bits_max` if that is lower.
    pub shard_bits_advised: u8,
}

impl fmt::Display for TooManyShards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |bits: u8| format!("{} shards", 2u64.saturating_pow(bits.into()));
        write!(
            f,
            "pool {}: {} are too many for {} store(s): a store would host more than {STORE_REPLICAS_MAX} replicas, and \
             their Raft heartbeats would use up its core; use {}",
            self.pool.id,
            count(self.pool.shard_bits),
            self.stores,
            count(self.shard_bits_advised),
        )?;
        match self.shard_bits_max {
            Some(bits) => write!(f, ", or at most {}", count(bits)),
            None => write!(f, ", and fewer shards in the other pools too"),
        }
    }
}

impl std::error::Error for TooManyShards {}

/// Returns whether placement keeps every store within [`STORE_REPLICAS_MAX`].
fn fits(nodes: &[NodeInfo], pools: &[PoolInfo]) -> bool {
    // Check the average first, so that an absurd count is refused without placing its shards.
    let total = pools.iter().map(|pool| total_replicas(nodes, pool)).fold(0, u64::saturating_add);
    if total > STORE_REPLICAS_MAX * usable_stores(nodes) || pools.iter().any(|pool| pool.shard_bits > SHARD_BITS_MAX) {
        return false;
    }
    // Placement is slow in a large cluster. The stores of a node differ by at most 1 replica per pool, which gives an
    // upper bound that usually decides.
    let counts: Vec<Vec<usize>> = pools.iter().map(|pool| replica_counts(nodes, pool)).collect();
    let bound = |at: usize| counts.iter().map(move |of_pool| of_pool[at].div_ceil(nodes[at].stores.max(1).into()));
    if (0..nodes.len()).all(|at| bound(at).sum::<usize>() as u64 <= STORE_REPLICAS_MAX) {
        return true;
    }
    let mut hosted: BTreeMap<StoreId, u64> = BTreeMap::new();
    for store in pools.iter().flat_map(|pool| shard_table(nodes, pool)).flatten() {
        *hosted.entry(store).or_default() += 1;
    }
    hosted.values().all(|&replicas| replicas <= STORE_REPLICAS_MAX)
}

/// Returns the store count of each node that can host replicas.
fn usable_nodes(nodes: &[NodeInfo]) -> impl Iterator<Item = u64> {
    nodes.iter().filter(|node| is_usable(node)).map(|node| u64::from(node.stores))
}

fn usable_stores(nodes: &[NodeInfo]) -> u64 {
    usable_nodes(nodes).sum()
}

/// Returns the number of replicas of all shards of `pool`. A node hosts at most one replica of a shard.
fn total_replicas(nodes: &[NodeInfo], pool: &PoolInfo) -> u64 {
    let per_shard = usable_nodes(nodes).take(pool.replicas.into()).count() as u64;
    2u64.saturating_pow(pool.shard_bits.into()).saturating_mul(per_shard)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;

    /// Returns one node for each store count.
    fn nodes(stores: &[u16]) -> Vec<NodeInfo> {
        let node = |(&stores, id)| NodeInfo::new(NodeId(id), "127.0.0.1:7400".parse().unwrap(), stores);
        stores.iter().zip(1..).map(node).collect()
    }

    fn pool(id: u8, shard_bits: u8) -> PoolInfo {
        PoolInfo { id, replicas: 3, shard_bits, eventual: None }
    }

    #[test]
    fn default_gives_each_store_8_replicas_and_is_at_least_16() {
        for (stores, replicas, shards) in [
            (&[1][..], 3, 16),
            (&[1; 3], 3, 16),
            (&[2; 3], 3, 16),
            (&[3; 3], 3, 32),
            (&[8; 3], 3, 64),
            (&[8; 3], 1, 256),
            (&[16; 8], 3, 512),
            // A single node hosts one replica per shard, whatever the pool asks for.
            (&[8], 3, 64),
            (&[], 3, 16),
        ] {
            assert_eq!(1 << default_shard_bits(&nodes(stores), replicas), shards, "{stores:?}, {replicas} replicas");
        }
    }

    #[test]
    fn the_busiest_store_sets_the_limit_and_caps_the_default() {
        // The single store of node 1 hosts every shard.
        let nodes = nodes(&[1, 64, 64]);
        assert_eq!(default_shard_bits(&nodes, 3), 8);
        assert_eq!(check_shard_count(&nodes, &[pool(1, 8)]), Ok(()));
        assert_eq!(check_shard_count(&nodes, &[pool(1, 9)]).unwrap_err().shard_bits_max, Some(8));
    }

    #[test]
    fn error_gives_the_reason_and_a_workable_count() {
        let message = check_shard_count(&nodes(&[1; 3]), &[pool(1, 12)]).unwrap_err().to_string();
        for part in ["4096 shards", "3 store", "heartbeats", "use 16 shards", "at most 256 shards"] {
            assert!(message.contains(part), "{part}: {message}");
        }
        assert_eq!(check_shard_count(&nodes(&[16; 3]), &[pool(1, 12)]), Ok(()));
    }

    #[test]
    fn pools_share_the_limit() {
        let check = |pools: &[PoolInfo]| {
            check_shard_count(&nodes(&[1; 3]), pools).map_err(|error| (error.pool.id, error.shard_bits_max))
        };
        assert_eq!(check(&[pool(1, 7), pool(2, 7)]), Ok(()));
        assert_eq!(check(&[pool(1, 8), pool(2, 4)]), Err((1, Some(7))));
        assert_eq!(check(&[pool(1, 8), pool(2, 9)]), Err((2, None)));
    }

    #[test]
    fn absurd_input_does_not_panic() {
        for stores in [&[][..], &[0], &[1; 3]] {
            assert!(!check_shard_count(&nodes(stores), &[pool(1, 255)]).unwrap_err().to_string().is_empty());
            assert_eq!(check_shard_count(&nodes(stores), &[]), Ok(()));
        }
    }
}
