//! The consistent-hash ring: key hashing, replica placement, and the cluster map.

pub(crate) mod encoding;
pub mod hash;
mod node;
pub mod placement;
mod shard;
pub mod shard_count;
mod shard_list;
pub mod size_limits;
mod split;
pub mod topology;
