//! The policy for the work of one iteration. It is pure.
//!
//! Client input and applying share a *slice*, and leave the rest of their work to the next iteration. Replies thus
//! leave and sockets are polled during a burst. Work is counted instead of timed, so the simulator cuts it at the
//! same places as a node, and a preempted thread does not make its batches smaller.
//!
//! The unit of work is the handling of one byte. A slice has `ingress_bytes` units, about 0.2 ms by default.

/// Decoding and routing one request, or one of its parts.
pub(super) const REQUEST_COST: usize = 1 << 10;
/// Looking up one key.
pub(super) const LOOKUP_COST: usize = 1536;
/// Probing the filter of one more sorted run, which usually misses the CPU caches.
const RUN_COST: usize = 512;
/// Starting the lookup of a key that has missed the block cache.
pub(super) const MISS_COST: usize = 6 << 10;
/// Starting one page of a scan.
pub(super) const PAGE_COST: usize = 12 << 10;
/// Sending to one connection.
pub(super) const SEND_COST: usize = 8 << 10;
/// Applying one entry, and each of its operations.
pub(super) const ENTRY_COST: usize = 4 << 10;
pub(super) const OPERATION_COST: usize = 1280;

/// After this number of iterations in a row have left input, the store is saturated and not just behind a burst.
const SATURATED_ITERATIONS: u32 = 64;
/// The number of iterations in a row that may leave committed entries before applying gets more time.
pub(super) const APPLY_ITERATIONS: u32 = 8;

/// Returns the cost of looking up one key in a tree of `runs` sorted runs.
#[inline]
pub(super) fn lookup_cost(runs: usize) -> usize {
    // A lookup ends at the first run that has the key, so further runs add little.
    LOOKUP_COST + runs.saturating_sub(1).min(3) * RUN_COST
}

/// One stage's part of the slice.
#[derive(Default)]
pub(super) struct Budget {
    limit: usize,
    spent: usize,
    /// The number of consecutive iterations that have begun with work left over.
    iterations_behind: u32,
}

impl Budget {
    fn begin(&mut self, is_behind: bool) {
        self.spent = 0;
        self.iterations_behind = if is_behind { self.iterations_behind.saturating_add(1) } else { 0 };
    }

    /// Starts the input of an iteration. A saturated store doubles `limit`, to spend less of its time on sends.
    pub(super) fn begin_input(&mut self, limit: usize, is_behind: bool) {
        self.begin(is_behind);
        self.limit = if self.iterations_behind > SATURATED_ITERATIONS { limit.saturating_mul(2) } else { limit };
    }

    /// Starts applying, with the rest of `slice` but at least half. A follower does not control how fast entries
    /// commit, so the limit of a store that stays behind doubles until it has caught up.
    pub(super) fn begin_applying(&mut self, slice: usize, input_cost: usize, is_behind: bool) {
        self.begin(is_behind);
        let factor = 2_usize.saturating_pow(self.iterations_behind.saturating_sub(APPLY_ITERATIONS));
        self.limit = slice.saturating_sub(input_cost).max(slice / 2).saturating_mul(factor);
    }

    #[inline]
    pub(super) fn spend(&mut self, cost: usize) {
        self.spent += cost;
    }

    /// Gives up the last quarter of the limit, if no more than that is left after `other_cost`.
    #[inline]
    pub(super) fn end_if_nearly_spent(&mut self, other_cost: usize) {
        if self.is_spent_with(other_cost + self.limit / 4) {
            self.limit = 0;
        }
    }

    pub(super) fn spent(&self) -> usize {
        self.spent
    }

    /// Returns whether the stage should stop. A stage that has done nothing never should.
    #[inline]
    pub(super) fn is_spent(&self) -> bool {
        self.is_spent_with(0)
    }

    /// Like [`Budget::is_spent`], with a cost that is counted elsewhere.
    #[inline]
    pub(super) fn is_spent_with(&self, other_cost: usize) -> bool {
        self.spent > 0 && self.spent + other_cost >= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_limit_grows_only_under_lasting_saturation() {
        let mut budget = Budget::default();
        for (iterations, is_behind, limit) in [(SATURATED_ITERATIONS, true, 100), (1_000, true, 200), (1, false, 100)] {
            (0..iterations).for_each(|_| budget.begin_input(100, is_behind));
            assert_eq!(budget.limit, limit);
        }
        assert!(!budget.is_spent_with(1_000), "each iteration must make progress");
    }

    #[test]
    fn applying_catches_up_with_any_rate_beside_any_input() {
        let mut budget = Budget::default();
        for (iterations, limit) in [(APPLY_ITERATIONS, 50), (2, 200), (100, usize::MAX)] {
            (0..iterations).for_each(|_| budget.begin_applying(100, 1_000, true));
            assert_eq!(budget.limit, limit);
        }
        budget.begin_applying(100, 10, false);
        assert_eq!(budget.limit, 90);
    }
}
