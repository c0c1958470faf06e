//! The position of a shard in its store.

/// Index of a shard in its store's `Shards`. Slots are assigned when the store opens and are not persisted.
///
/// The result of a task names its shard by `ShardId`, and the event loop looks the slot up again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot(usize);

impl Slot {
    pub(super) const FIRST: Slot = Slot(0);

    pub(super) fn new(index: usize) -> Slot {
        Slot(index)
    }

    pub(super) fn index(self) -> usize {
        self.0
    }
}
