//! A generational slab. An ID combines a slot index with the slot's generation, so a stale ID finds nothing.

use ringkv_wire::prefetch::prefetch_all_lines;

/// Stores values under 64-bit IDs: the generation in the upper 32 bits and the slot index in the lower 32.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    slots: Vec<(u32, Option<T>)>,
    free: Vec<u32>,
}

impl<T> Slab<T> {
    pub fn new() -> Slab<T> {
        Slab { slots: Vec::new(), free: Vec::new() }
    }

    /// Returns the number of slots that are not free.
    pub fn used(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Stores a value and returns its ID, which is never 0.
    pub fn insert(&mut self, value: T) -> u64 {
        self.insert_with(|| value)
    }

    /// Like [`Slab::insert`], but lets the compiler build a large value in its slot.
    #[inline(always)]
    pub fn insert_with(&mut self, value: impl FnOnce() -> T) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push((0, None));
            self.slots.len() as u32 - 1
        });
        // Values are inserted in bursts, and the slot of the next one has rarely stayed in the CPU caches.
        if let Some(&next) = self.free.last() {
            self.prefetch(u64::from(next));
        }
        let slot = &mut self.slots[index as usize];
        slot.0 = slot.0.wrapping_add(1).max(1);
        // A free slot is empty. The test tells that to the compiler, which then has no old value to drop.
        if slot.1.is_none() {
            slot.1 = Some(value());
        }
        u64::from(slot.0) << 32 | u64::from(index)
    }

    #[inline]
    pub fn get(&self, id: u64) -> Option<&T> {
        let (generation, value) = self.slots.get(id as u32 as usize)?;
        value.as_ref().filter(|_| u64::from(*generation) == id >> 32)
    }

    #[inline]
    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        let (generation, value) = self.slots.get_mut(id as u32 as usize)?;
        value.as_mut().filter(|_| u64::from(*generation) == id >> 32)
    }

    /// Prefetches a value into the CPU cache.
    #[inline]
    pub fn prefetch(&self, id: u64) {
        prefetch_all_lines(self.slots.get(id as u32 as usize));
    }

    pub fn remove(&mut self, id: u64) -> Option<T> {
        self.get(id)?;
        self.release(id);
        self.slots[id as u32 as usize].1.take()
    }

    /// Drops a value in place, but keeps its slot reserved until [`Slab::release`].
    #[inline]
    pub fn clear(&mut self, id: u64) {
        if self.get(id).is_some() {
            self.slots[id as u32 as usize].1 = None;
        }
    }

    /// Frees a slot for reuse. Call this exactly once after [`Slab::clear`].
    #[inline]
    pub fn release(&mut self, id: u64) {
        self.free.push(id as u32);
    }

    /// Iterates over IDs and values in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        let id = |index: usize, generation: u32| u64::from(generation) << 32 | index as u64;
        self.slots.iter().enumerate().filter_map(move |(i, (generation, v))| Some((id(i, *generation), v.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_never_reused() {
        let mut slab = Slab::new();
        let a = slab.insert('a');
        assert_eq!(slab.remove(a), Some('a'));
        let b = slab.insert('b');
        assert_ne!(a, b);
        assert_eq!(slab.get(a), None);
        assert_eq!(slab.remove(a), None);
        assert_eq!(slab.iter().collect::<Vec<_>>(), [(b, &'b')]);
        slab.clear(b);
        assert_eq!(slab.get(b), None);
        let c = slab.insert('c');
        assert_ne!(b as u32, c as u32, "a slot must not be reused before its release");
        slab.release(b);
        assert_eq!(b as u32, slab.insert('d') as u32);
    }
}
