//! The consistent-hash ring: key hashing, replica placement, and the cluster map.

mod encoding;
pub mod hash;
pub mod placement;
pub mod shard_count;
pub mod topology;
