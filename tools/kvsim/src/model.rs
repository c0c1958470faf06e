//! The reference model: an independent interpreter of the shards' logs, over ordered maps.
//!
//! The checker feeds the model each entry when the first replica applies it. The model follows `wire/PROTOCOL.md`, and
//! shares only the codecs with the store: it has its own deduplication, conditions, steps and TTLs. It keeps every
//! write, so that it can tell the contents of a shard at any index, and the real time during which they were current.
//!
//! The checker compares three things with the model: the results that each replica computes, the replicas' digests, and
//! the replies that clients get. Every such violation starts with [`VIOLATION`].

mod deduplication;
mod interpreter;
mod keyspace;
mod shard;

#[cfg(test)]
mod tests;

pub use keyspace::{Record, Write};
pub use shard::{Execution, ShardModel, fingerprint};

use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// The start of every violation that a comparison with the model finds.
pub const VIOLATION: &str = "Model:";

/// The models of all shards of a run.
#[derive(Default)]
pub struct Model {
    shards: BTreeMap<ShardId, ShardModel>,
    empty: ShardModel,
}

impl Model {
    /// Returns the model of a shard. It is empty if no replica has applied an entry.
    pub fn shard(&self, shard: ShardId) -> &ShardModel {
        self.shards.get(&shard).unwrap_or(&self.empty)
    }

    pub(crate) fn shard_mut(&mut self, shard: ShardId) -> &mut ShardModel {
        self.shards.entry(shard).or_default()
    }
}
