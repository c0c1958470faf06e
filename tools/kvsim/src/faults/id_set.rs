//! Sets of fault IDs, written as comma-separated numbers and ranges: `3,7,9-20,40-`.

use std::fmt;
use std::str::FromStr;

/// A set of fault IDs, stored as sorted inclusive ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdSet(Vec<(u32, u32)>);

impl IdSet {
    /// Returns whether the set contains `n`.
    pub fn contains(&self, n: u32) -> bool {
        self.0.iter().any(|&(low, high)| (low..=high).contains(&n))
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the set of all IDs that are not in `kept`.
    pub fn all_except(kept: &[u32]) -> IdSet {
        let mut kept = kept.to_vec();
        kept.sort_unstable();
        let mut ranges = Vec::new();
        let mut low = 0u32;
        for n in kept {
            if n > low {
                ranges.push((low, n - 1));
            }
            low = low.max(n.saturating_add(1));
        }
        ranges.push((low, u32::MAX));
        IdSet(ranges)
    }
}

impl FromIterator<(u32, u32)> for IdSet {
    fn from_iter<I: IntoIterator<Item = (u32, u32)>>(ranges: I) -> IdSet {
        let mut sorted: Vec<_> = ranges.into_iter().filter(|(low, high)| low <= high).collect();
        sorted.sort_unstable();
        let mut joined: Vec<(u32, u32)> = Vec::new();
        for (low, high) in sorted {
            match joined.last_mut().filter(|last| low <= last.1.saturating_add(1)) {
                Some(last) => last.1 = last.1.max(high),
                None => joined.push((low, high)),
            }
        }
        IdSet(joined)
    }
}

impl fmt::Display for IdSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, &(low, high)) in self.0.iter().enumerate() {
            let comma = if n > 0 { "," } else { "" };
            match high {
                _ if low == high => write!(f, "{comma}{low}")?,
                u32::MAX => write!(f, "{comma}{low}-")?,
                _ => write!(f, "{comma}{low}-{high}")?,
            }
        }
        Ok(())
    }
}

impl FromStr for IdSet {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<IdSet, Self::Err> {
        let range = |part: &str| match part.split_once('-') {
            Some((low, "")) => Ok((low.parse()?, u32::MAX)),
            Some((low, high)) => Ok((low.parse()?, high.parse()?)),
            None => part.parse().map(|n| (n, n)),
        };
        text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(range).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_and_display_round_trip() {
        for (text, normal) in [("", ""), ("3,7,9-20", "3,7,9-20"), ("9-20,5-8,40-", "5-20,40-"), ("2,1,0,1", "0-2")] {
            let set: IdSet = text.parse().unwrap_or_default();
            assert_eq!(set.to_string(), normal, "{text}");
        }
        assert!("3,x".parse::<IdSet>().is_err());
        let set: IdSet = "3,9-20,40-".parse().unwrap_or_default();
        let contained: Vec<u32> = (0..45).filter(|n| set.contains(*n)).collect();
        assert_eq!(contained, [3, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 40, 41, 42, 43, 44]);
    }

    #[test]
    fn all_except_builds_the_complement() {
        assert_eq!(IdSet::all_except(&[7, 0, 3, 7]).to_string(), "1-2,4-6,8-");
        assert_eq!(IdSet::all_except(&[]).to_string(), "0-");
    }
}
