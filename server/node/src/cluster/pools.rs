//! Chooses the shard count of each pool.

use crate::config::{ConfigError, PoolConfig};
use crate::data_dir::FixedSettings;
use ringkv_wire::ring::shard_count::{SHARD_BITS_MAX, check_shard_count, default_shard_bits};
use ringkv_wire::ring::topology::{Member, PoolInfo};

/// Gives each pool its configured shard count, or else the `recorded` one, or else the default for `members`.
///
/// # Errors
/// Fails if the stores of a new cluster cannot carry the shards. An existing cluster keeps its count.
pub fn resolve(
    pools: &[PoolConfig],
    members: &[Member],
    recorded: &FixedSettings,
) -> Result<Vec<PoolInfo>, ConfigError> {
    let resolve = |&PoolConfig { id, replicas, shard_bits }: &PoolConfig| {
        let known = shard_bits.or(recorded.shard_bits(id).filter(|&bits| bits <= SHARD_BITS_MAX));
        PoolInfo { id, replicas, shard_bits: known.unwrap_or_else(|| default_shard_bits(members, replicas)) }
    };
    let pools: Vec<PoolInfo> = pools.iter().map(resolve).collect();
    if recorded.is_empty() {
        check_shard_count(members, &pools).map_err(|error| ConfigError(error.to_string()))?;
    }
    Ok(pools)
}
