//! Generational slab that maps the user data of each entry in flight to its owner.

use super::{IGNORED, OpOwner};
use std::rc::Rc;

/// The owners of all entries in flight. User data is `generation << 32 | slot index`.
#[derive(Default)]
pub(super) struct Slab {
    slots: Vec<Slot>,
    free: Vec<u32>,
}

struct Slot {
    generation: u32,
    occupant: Option<Occupant>,
}

struct Occupant {
    owner: Rc<dyn OpOwner>,
    tag: u32,
}

impl Slab {
    /// Stores an owner and returns the user data for its entry.
    pub fn insert(&mut self, owner: Rc<dyn OpOwner>, tag: u32) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot { generation: 0, occupant: None });
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[index as usize];
        assert!(slot.occupant.is_none(), "a slot on the free list is occupied");
        slot.occupant = Some(Occupant { owner, tag });
        let data = u64::from(slot.generation) << 32 | u64::from(index);
        assert!(data != IGNORED, "user data collides with IGNORED");
        data
    }

    fn occupant_mut(&mut self, data: u64) -> Option<&mut Occupant> {
        let slot = self.slots.get_mut(data as u32 as usize)?;
        if u64::from(slot.generation) != data >> 32 { None } else { slot.occupant.as_mut() }
    }

    /// Returns the owner and tag for a completion, or `None` for [`IGNORED`]. The last completion frees the slot.
    pub fn complete(&mut self, data: u64, last: bool) -> Option<(Rc<dyn OpOwner>, u32)> {
        if data == IGNORED {
            return None;
        }
        let occupant = self.occupant_mut(data).expect("completion for an entry that is not in flight");
        if !last {
            return Some((occupant.owner.clone(), occupant.tag));
        }
        let slot = &mut self.slots[data as u32 as usize];
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(data as u32);
        slot.occupant.take().map(|occupant| (occupant.owner, occupant.tag))
    }

    pub fn contains(&mut self, data: u64) -> bool {
        self.occupant_mut(data).is_some()
    }

    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::uring::driver::Completion;

    struct NoopOwner;
    impl OpOwner for NoopOwner {
        fn complete(self: Rc<Self>, _: u32, _: Completion) {}
    }

    #[test]
    fn reused_slot_gets_new_user_data() {
        let mut slab = Slab::default();
        let first = slab.insert(Rc::new(NoopOwner), 7);
        assert_eq!(slab.complete(first, false).map(|(_, tag)| tag), Some(7));
        assert!(slab.contains(first));
        assert_eq!(slab.complete(first, true).map(|(_, tag)| tag), Some(7));
        assert!(!slab.contains(first));
        let second = slab.insert(Rc::new(NoopOwner), 8);
        assert_ne!(first, second);
        assert_eq!(slab.len(), 1);
    }
}
