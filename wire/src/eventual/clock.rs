//! Dots, which name writes, and version vectors, which name sets of writes (PROTOCOL.md §11.1).

use super::varint;
use crate::codec::{Put, Reader, WireError, ensure};
use smallvec::SmallVec;
use std::fmt;

/// The author of writes: 64 random bits that a replica draws when it is created. A restart keeps them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor(pub u64);

/// The name of one write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The replica that coordinated the write.
    pub actor: Actor,
    /// The write's [version](crate::version) in that replica's log. It is at least 1, and rises across all keys.
    pub counter: u64,
}

/// The highest counter of each actor. The vector *covers* all dots up to those counters.
///
/// ```
/// use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
///
/// let dot = |actor, counter| Dot { actor: Actor(actor), counter };
/// let clock: VersionVector = [dot(1, 5), dot(2, 3)].into_iter().collect();
/// assert!(clock.covers(dot(1, 4)) && !clock.covers(dot(2, 4)) && !clock.covers(dot(3, 1)));
/// ```
#[derive(Debug, Default, PartialEq, Eq)]
pub struct VersionVector(SmallVec<Dot, 2>);

impl Clone for VersionVector {
    #[inline]
    fn clone(&self) -> VersionVector {
        // The derived method would copy the dots one by one.
        VersionVector(SmallVec::from(self.0.as_slice()))
    }
}

impl VersionVector {
    /// The vector that covers nothing.
    pub const EMPTY: VersionVector = VersionVector(SmallVec::new());

    /// Returns the highest dot of each actor, sorted by actor.
    pub fn dots(&self) -> &[Dot] {
        &self.0
    }

    /// Returns whether the vector covers nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn position(&self, actor: Actor) -> Result<usize, usize> {
        self.0.binary_search_by_key(&actor, |dot| dot.actor)
    }

    /// Returns the counter of `actor`, or 0 if the vector has none.
    pub fn get(&self, actor: Actor) -> u64 {
        self.position(actor).map_or(0, |at| self.0[at].counter)
    }

    /// Returns whether the counter of the dot's actor has reached the dot.
    pub fn covers(&self, dot: Dot) -> bool {
        dot.counter <= self.get(dot.actor)
    }

    /// Returns whether this vector covers everything that `other` covers.
    pub fn covers_all(&self, other: &VersionVector) -> bool {
        other.0.iter().all(|&dot| self.covers(dot))
    }

    /// Raises the counter of the dot's actor to the dot. A lower counter changes nothing.
    pub fn add(&mut self, dot: Dot) {
        match self.position(dot.actor) {
            Ok(at) => self.0[at].counter = self.0[at].counter.max(dot.counter),
            Err(at) if dot.counter > 0 => self.0.insert(at, dot),
            Err(_) => {}
        }
    }

    /// Raises each counter to that of `other`: the pointwise maximum.
    pub fn merge(&mut self, other: &VersionVector) {
        other.0.iter().for_each(|&dot| self.add(dot));
    }

    /// Returns the vector that covers what both vectors cover: the pointwise minimum.
    pub fn intersection(&self, other: &VersionVector) -> VersionVector {
        self.0.iter().map(|&dot| Dot { counter: dot.counter.min(other.get(dot.actor)), ..dot }).collect()
    }

    /// Appends the vector to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        varint::put_list(&self.0, out, Dot::encode);
    }

    /// Decodes a vector.
    ///
    /// # Errors
    /// Fails on truncated input, a counter of 0, or actors that are not in ascending order.
    pub fn decode(r: &mut Reader) -> Result<VersionVector, WireError> {
        let mut dots = SmallVec::<Dot, 2>::new();
        for _ in 0..varint::get_count(r, ("actors", usize::MAX))? {
            dots.push(Dot::decode(r)?);
        }
        let is_valid = dots.is_sorted_by(|a, b| a.actor < b.actor) && dots.iter().all(|dot| dot.counter > 0);
        ensure(is_valid, "version vector of length", dots.len() as u64)?;
        Ok(VersionVector(dots))
    }
}

impl FromIterator<Dot> for VersionVector {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> VersionVector {
        let mut vector = VersionVector::EMPTY;
        dots.into_iter().for_each(|dot| vector.add(dot));
        vector
    }
}

impl Dot {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.actor.0);
        varint::put(self.counter, out);
    }

    #[inline]
    pub(super) fn decode(r: &mut Reader) -> Result<Dot, WireError> {
        Ok(Dot { actor: Actor(r.u64()?), counter: varint::get(r)? })
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

impl fmt::Display for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{}}}", self.0.iter().map(Dot::to_string).collect::<Vec<_>>().join(", "))
    }
}
