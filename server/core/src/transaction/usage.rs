//! The memory of the transactions or the parts of a store, in two budgets.

/// The size above which an item counts toward the budget for large ones. A step that reads a value counts as 64 KiB.
const SMALL_BYTES_MAX: usize = 256 << 10;

/// Approximate memory in bytes. Small items have their own budget, because a single large one may fill the other for as
/// long as its coordinator is unavailable.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    small: usize,
    large: usize,
}

impl Usage {
    fn of(&mut self, bytes: usize) -> &mut usize {
        if bytes <= SMALL_BYTES_MAX { &mut self.small } else { &mut self.large }
    }

    /// Counts one item of `bytes`.
    pub fn add(&mut self, bytes: usize) {
        *self.of(bytes) += bytes;
    }

    /// Removes one item that was added with `bytes`.
    pub fn remove(&mut self, bytes: usize) {
        *self.of(bytes) -= bytes;
    }

    /// Counts `bytes` toward both budgets.
    pub fn with_shared(self, bytes: usize) -> Usage {
        Usage { small: self.small + bytes, large: self.large + bytes }
    }

    /// Returns whether the items of the same class as one of `bytes` take at most `budget_bytes`.
    pub fn admits(mut self, bytes: usize, budget_bytes: usize) -> bool {
        *self.of(bytes) <= budget_bytes
    }
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Usage>>(all: I) -> Usage {
        all.fold(Usage::default(), |sum, it| Usage { small: sum.small + it.small, large: sum.large + it.large })
    }
}
