//! The limit on the size of the cluster map, which the meta group stores as one value.
//!
//! The measure leaves room for a move of every shard, so that no repair ever needs a check.

use crate::cluster::meta::refusal::{Refusal, refuse};
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};

/// The limit for commands. The rest is for request IDs, resets, secrets and the parents of running splits.
const BYTES_MAX: usize = VALUE_BYTES_MAX - (1 << 20);
/// The limit for new shards and replicas. Nodes can thus still join a cluster that has reached it.
const SHARDS_BYTES_MAX: usize = BYTES_MAX - (1 << 20);
/// The encoded size of a shard without its replicas, and of one replica (PROTOCOL.md §6.3).
const SHARD_BYTES: usize = 25;
const REPLICA_BYTES: usize = 15;

/// The size that a map can reach without a further command or split.
#[derive(Clone, Copy, Debug)]
pub struct MapSize {
    shards_bytes: usize,
    total_bytes: usize,
}

impl MapSize {
    pub fn of(map: &ClusterMap) -> MapSize {
        let mut rest = Vec::new();
        ClusterMap { shards: std::iter::empty().collect(), requests: Vec::new(), ..map.clone() }.encode(&mut rest);
        let empty = MapSize { shards_bytes: 0, total_bytes: rest.len() };
        map.serving_shards().fold(empty, |size, shard| size.with_shard(map, shard))
    }

    /// Returns the size with one more shard like `shard`.
    pub fn with_shard(self, map: &ClusterMap, shard: &ShardInfo) -> MapSize {
        let wanted = map.pool(shard.id.pool()).map_or(0, |pool| usize::from(pool.replicas));
        let bytes = SHARD_BYTES + REPLICA_BYTES * shard.replicas.len().max(wanted + 1);
        MapSize { shards_bytes: self.shards_bytes + bytes, total_bytes: self.total_bytes + bytes }
    }

    /// Checks that `command` may change the size from `old` to this one.
    pub fn check_growth(self, old: MapSize, command: &Command) -> Result<(), Refusal> {
        let limit = if self.shards_bytes > old.shards_bytes { SHARDS_BYTES_MAX } else { BYTES_MAX };
        let replaces_secrets =
            matches!(command, Command::Evict { .. } | Command::Rotate { .. } | Command::ReplaceTrust { .. });
        let is_recovery = matches!(command, Command::Recover { .. });
        if self.total_bytes <= limit.max(old.total_bytes) || replaces_secrets || is_recovery {
            return Ok(());
        }
        let effect = match command {
            Command::Split(shard) => format!("shard {shard} cannot split"),
            _ => "nothing was changed".to_owned(),
        };
        refuse(format!(
            "{effect}, because the cluster map would be too large: {} KiB, with a limit of {} KiB; use fewer shards \
             or replicas, or drop all keyspaces of a pool",
            self.total_bytes.div_ceil(1024),
            limit / 1024
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::{ClusterId, NodeId};
    use ringkv_wire::ring::topology::NodeInfo;

    #[test]
    fn size_is_that_of_the_encoding_with_one_more_replica_per_shard() {
        let profile = |id| NodeInfo::new(NodeId(id), format!("kv-{id}:7400").parse().unwrap(), 1).profile();
        let mut map =
            crate::cluster::meta::found(ClusterId([7; 16]), &[1, 2, 3].map(profile), &Default::default()).unwrap();
        let size = MapSize::of(&map);
        map.shards.iter_mut().for_each(|shard| shard.replicas.extend_from_within(..1));
        let mut encoded = Vec::new();
        map.encode(&mut encoded);
        assert_eq!([size.total_bytes, MapSize::of(&map).total_bytes], [encoded.len(); 2]);
    }
}
