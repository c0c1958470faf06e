//! The memory of the transactions or the parts of a store, in two budgets.

use crate::share::Shares;
use ringkv_wire::ids::KeyspaceId;

/// The size above which an item counts toward the budget for large ones. A step that reads a value counts as 64 KiB.
const SMALL_BYTES_MAX: usize = 256 << 10;

/// The memory of one item, kept so that the same amount is released later.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    /// The keyspace toward whose share the item counts.
    pub keyspace: KeyspaceId,
    /// The approximate size of the item.
    pub bytes: usize,
}

/// Approximate memory in bytes. Small items have their own budget, because a single large one may fill the other for as
/// long as its coordinator is unavailable.
///
/// An item is charged to its lowest keyspace, because a participant does not learn the client's token.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    small: Shares<KeyspaceId>,
    large: Shares<KeyspaceId>,
}

impl Usage {
    fn class_of(&mut self, bytes: usize) -> &mut Shares<KeyspaceId> {
        if bytes <= SMALL_BYTES_MAX { &mut self.small } else { &mut self.large }
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.small.total() + self.large.total()
    }

    /// Counts one item of `bytes`.
    pub fn add(&mut self, keyspace: KeyspaceId, bytes: usize) {
        self.class_of(bytes).add(keyspace, bytes);
    }

    /// Removes one item that was added with the same arguments.
    pub fn remove(&mut self, keyspace: KeyspaceId, bytes: usize) {
        self.class_of(bytes).remove(keyspace, bytes);
    }

    /// Counts `bytes` of no particular keyspace toward both budgets.
    pub fn with_shared(mut self, bytes: usize) -> Usage {
        self.small.add(KeyspaceId::default(), bytes);
        self.large.add(KeyspaceId::default(), bytes);
        self
    }

    /// Returns whether the class of an item of `bytes` [admits](Shares::admits) one of `keyspace`.
    pub fn admits(mut self, keyspace: KeyspaceId, bytes: usize, budget_bytes: usize) -> bool {
        self.class_of(bytes).admits(keyspace, budget_bytes)
    }
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Usage>>(all: I) -> Usage {
        all.fold(Usage::default(), |mut sum, it| {
            it.small.iter().for_each(|(keyspace, bytes)| sum.small.add(keyspace, bytes));
            it.large.iter().for_each(|(keyspace, bytes)| sum.large.add(keyspace, bytes));
            sum
        })
    }
}
