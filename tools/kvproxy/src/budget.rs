//! Memory budget for the request and reply buffers of all clients together.

use std::cell::Cell;
use std::rc::Rc;

/// Error reply for a request that would exceed the budget.
pub const BUDGET_EXCEEDED_REPLY: &[u8] = b"-NOTAPPLIED proxy buffer memory limit reached; retry later\r\n";

/// Counts the bytes buffered for all clients against one limit.
#[derive(Debug)]
pub struct MemoryBudget {
    used_bytes: Cell<usize>,
    max_bytes: usize,
}

impl MemoryBudget {
    /// Creates an empty budget with a limit of `max_bytes`.
    pub fn new(max_bytes: usize) -> Rc<MemoryBudget> {
        Rc::new(MemoryBudget { used_bytes: Cell::new(0), max_bytes })
    }

    /// Replaces a charge of `old_bytes` with one of `new_bytes`.
    ///
    /// Returns false if the charge grew and the total is now above the limit. The new charge is recorded even then, so
    /// the caller must still release it.
    pub fn update(&self, old_bytes: usize, new_bytes: usize) -> bool {
        self.used_bytes.set(self.used_bytes.get() - old_bytes + new_bytes);
        new_bytes <= old_bytes || self.used_bytes.get() <= self.max_bytes
    }

    /// Returns the number of bytes currently charged.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }

    /// Creates an empty reservation in this budget.
    pub fn reservation(self: &Rc<MemoryBudget>) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }
}

/// A charge against a [`MemoryBudget`] that is released on drop.
#[derive(Debug)]
pub struct Reservation {
    budget: Rc<MemoryBudget>,
    bytes: usize,
}

impl Reservation {
    /// Reserves `bytes` more. Returns false, and changes nothing, if that would exceed the limit.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let new_bytes = self.bytes + bytes;
        let fits = self.budget.update(self.bytes, new_bytes);
        if fits {
            self.bytes = new_bytes;
        } else {
            self.budget.update(new_bytes, self.bytes);
        }
        fits
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.update(self.bytes, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_respect_the_limit_and_are_released_on_drop() {
        let budget = MemoryBudget::new(10);
        let (mut one, mut two) = (budget.reservation(), budget.reservation());
        assert!(one.try_grow(4) && two.try_grow(5) && !two.try_grow(2) && one.try_grow(1));
        assert_eq!(budget.used_bytes(), 10);
        drop(two);
        assert_eq!(budget.used_bytes(), 5);
    }
}
