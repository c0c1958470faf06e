//! The two ways in which a store refers to one of its replicas: by position and by identity.

use ringkv_wire::ids::{ReplicaId, ShardId};

/// Identifies a replica within its store. Whatever outlives an iteration, such as a task or a WAL batch, names its
/// replica by this key, so that its result cannot reach a later replica of the same shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReplicaKey {
    pub(crate) shard: ShardId,
    pub(crate) id: ReplicaId,
}

/// Index of a shard in its store's `Shards`. Slots change when a replica is created or deleted.
///
/// The result of a task names its replica by [`ReplicaKey`], and the event loop looks the slot up again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot(usize);

impl Slot {
    pub(crate) fn new(index: usize) -> Slot {
        Slot(index)
    }

    pub(crate) fn index(self) -> usize {
        self.0
    }
}
