//! What may be held for all clients together.

use std::cell::Cell;
use std::rc::Rc;

/// Said to who asks for more when too much is held already.
pub const BUDGET_EXCEEDED_REPLY: &[u8] = b"-NOTAPPLIED too many bytes are held for all clients\r\n";

/// Bytes held for all clients together.
#[derive(Debug)]
pub struct MemoryBudget {
    used_bytes: Cell<usize>,
    max_bytes: usize,
}

impl MemoryBudget {
    /// At most so many bytes.
    pub fn new(max_bytes: usize) -> Rc<MemoryBudget> {
        Rc::new(MemoryBudget { used_bytes: Cell::new(0), max_bytes })
    }

    /// Counts bytes that are now held instead of those that were; false when that is too much.
    pub fn update(&self, old_bytes: usize, new_bytes: usize) -> bool {
        self.used_bytes.set(self.used_bytes.get() - old_bytes + new_bytes);
        new_bytes <= old_bytes || self.used_bytes.get() <= self.max_bytes
    }

    /// Bytes held now.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }

    /// Holds nothing yet.
    pub fn reservation(self: &Rc<MemoryBudget>) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }
}

/// Bytes that are held for as long as this lives.
#[derive(Debug)]
pub struct Reservation {
    budget: Rc<MemoryBudget>,
    bytes: usize,
}

impl Reservation {
    /// Holds so many more, unless that is too much.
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
