//! The division of the hash ring into equal parts, with which several processes share one job.

use crate::Error;
use ringkv_wire::ids::Position;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// One of N equal ranges of the hash ring. Its text is `I/N`, where I counts from 1.
///
/// Each key of a keyspace is in exactly one of the N parts, and stays in it when shards split or move. In a strong
/// keyspace, keys that share a hash tag are in the same part. N is independent of the number of shards.
///
/// ```
/// # use ringkv_session::Part;
/// let part = Part::new(2, 3)?;
/// assert_eq!(part, "2/3".parse::<Part>()?);
/// assert!(Part::new(0, 3).is_err());
/// # Ok::<(), ringkv_session::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Part {
    index: u32,
    count: u32,
}

impl Part {
    /// The whole ring, `1/1`.
    pub const WHOLE: Part = Part { index: 1, count: 1 };

    /// Returns part `index` of `count`.
    ///
    /// # Errors
    /// An invalid input, unless `index` is from 1 to `count`.
    pub fn new(index: u32, count: u32) -> Result<Part, Error> {
        match (1..=count).contains(&index) {
            true => Ok(Part { index, count }),
            false => Err(Error::InvalidPart),
        }
    }

    /// Returns I, from 1 to N.
    pub fn index(self) -> u32 {
        self.index
    }

    /// Returns N, the number of parts.
    pub fn count(self) -> u32 {
        self.count
    }

    /// Returns whether `position` on the ring is in this part.
    pub fn contains(self, position: Position) -> bool {
        self.positions().contains(&position)
    }

    /// Returns whether any of `positions` is in this part.
    pub(crate) fn overlaps(self, positions: &RangeInclusive<Position>) -> bool {
        let own = self.positions();
        own.start() <= positions.end() && positions.start() <= own.end()
    }

    /// Appends the part to the `scope` of a cursor or a token. The whole ring adds nothing, as in release 0.3.
    pub(crate) fn extend_scope(self, scope: &mut Vec<u8>) {
        if self != Part::WHOLE {
            scope.extend(self.index.to_le_bytes());
            scope.extend(self.count.to_le_bytes());
        }
    }

    /// Returns the positions of the part, at least one.
    pub(crate) fn positions(self) -> RangeInclusive<Position> {
        let boundary = |parts: u32| (u64::from(parts) << 32) / u64::from(self.count);
        let first = boundary(self.index - 1);
        let last = boundary(self.index) - 1;
        Position(first as u32)..=Position(last as u32)
    }
}

impl Default for Part {
    fn default() -> Part {
        Part::WHOLE
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.index, self.count)
    }
}

impl FromStr for Part {
    type Err = Error;

    fn from_str(text: &str) -> Result<Part, Error> {
        let (index, count) = text.split_once('/').ok_or(Error::InvalidPart)?;
        let number = |text: &str| text.parse().map_err(|_| Error::InvalidPart);
        Part::new(number(index)?, number(count)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_the_ring_once() {
        for count in [1, 2, 3, 10, 1000, u32::MAX - 1, u32::MAX] {
            let positions = |index| Part::new(index, count).unwrap().positions();
            assert_eq!((positions(1).start().0, positions(count).end().0), (0, u32::MAX));
            for index in (1..count).take(1000).chain((1..count).rev().take(1000)) {
                assert!(!positions(index).is_empty());
                assert_eq!(positions(index).end().0 + 1, positions(index + 1).start().0);
            }
        }
    }

    #[test]
    fn invalid_text_is_refused() {
        for text in ["", "1", "/", "0/0", "0/3", "4/3", "1/0", "-1/3", "1/2/3", "1/4294967296", "é/2"] {
            assert_eq!(text.parse::<Part>(), Err(Error::InvalidPart), "{text}");
        }
        assert_eq!("3/10".parse::<Part>().unwrap().to_string(), "3/10");
    }
}
