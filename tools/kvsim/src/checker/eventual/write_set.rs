//! Sets of the writes of one key.

/// A bit set. A write is named by its position in the history of its key.
#[derive(Clone, Debug, Default)]
pub struct WriteSet(Vec<u64>);

impl WriteSet {
    pub fn insert(&mut self, write: usize) {
        self.0.resize(self.0.len().max(write / 64 + 1), 0);
        self.0[write / 64] |= 1 << (write % 64);
    }

    pub fn contains(&self, write: usize) -> bool {
        self.0.get(write / 64).is_some_and(|word| word >> (write % 64) & 1 == 1)
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    /// Returns the writes in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = usize> {
        let words = self.0.iter().enumerate().filter(|(_, word)| **word != 0);
        words.flat_map(|(at, word)| (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at * 64 + bit))
    }

    pub fn first(&self) -> Option<usize> {
        self.iter().next()
    }

    /// Adds all writes of `other`.
    pub fn add(&mut self, other: &WriteSet) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word |= other);
    }

    pub fn union(mut self, other: &WriteSet) -> WriteSet {
        self.add(other);
        self
    }

    pub fn without(mut self, other: &WriteSet) -> WriteSet {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= !other);
        self
    }
}

impl FromIterator<usize> for WriteSet {
    fn from_iter<I: IntoIterator<Item = usize>>(writes: I) -> WriteSet {
        let mut set = WriteSet::default();
        writes.into_iter().for_each(|write| set.insert(write));
        set
    }
}
