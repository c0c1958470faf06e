//! The keys and ranges that a turn reserves.

use super::Run;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::{COMMAND_BYTES_MAX, KEY_BYTES_MAX};
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::turn::{KEYS_MAX, RANGES_MAX};
use std::collections::BTreeMap;

/// An upper bound on the encoded size of a key or a range, without its own bytes.
const FRAMING_BYTES: usize = 9;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Access {
    is_read: bool,
    pub is_written: bool,
}

/// The keys and ranges that runs have read or written.
#[derive(Clone, Debug, Default)]
pub struct Footprint {
    pub(super) keys: BTreeMap<(KeyspaceId, Bytes), Access>,
    pub(super) ranges: Vec<(KeyspaceId, KeyRange)>,
}

impl Run {
    /// Returns the keys and ranges of the run, without those of its required conditions.
    pub fn footprint(&self) -> Footprint {
        let valid = self.keys.iter().filter(|((_, key), _)| key.len() <= KEY_BYTES_MAX);
        let keys = valid.map(|(id, it)| (id.clone(), Access { is_read: it.read.is_some(), is_written: it.is_written }));
        Footprint { keys: keys.collect(), ranges: self.expected_ranges().collect() }
    }
}

impl Footprint {
    /// Returns the footprint of a run that reads `keys`, and with `writes` also writes them.
    pub fn of_keys(keyspace: KeyspaceId, keys: impl IntoIterator<Item = Bytes>, writes: bool) -> Footprint {
        let access = Access { is_read: true, is_written: writes };
        Footprint { keys: keys.into_iter().map(|key| ((keyspace, key), access)).collect(), ranges: Vec::new() }
    }

    fn has_range(&self, keyspace: KeyspaceId, inner: &KeyRange) -> bool {
        self.ranges.iter().any(|(id, outer)| {
            let has_end = outer.end.is_none() || (inner.end.is_some() && inner.end <= outer.end);
            *id == keyspace && outer.start <= inner.start && has_end
        })
    }

    /// Returns the reads of `run` that this footprint lacks.
    fn missing(&self, run: &Footprint) -> Vec<(KeyspaceId, KeyRange)> {
        let keys = run.keys.iter().filter(|&(id, access)| access.is_read && !self.keys.contains_key(id));
        let reads = keys.map(|((keyspace, key), _)| (*keyspace, KeyRange::key(key))).chain(run.ranges.iter().cloned());
        reads.filter(|(keyspace, range)| !self.has_range(*keyspace, range)).collect()
    }

    fn add(&mut self, run: &Footprint) {
        for (id, access) in &run.keys {
            self.keys.entry(id.clone()).or_insert(*access).is_written |= access.is_written;
        }
        for (keyspace, range) in &run.ranges {
            if !self.has_range(*keyspace, range) {
                self.ranges.push((*keyspace, range.clone()));
            }
        }
    }

    fn fits_request(&self) -> bool {
        let bounds = self.ranges.iter().flat_map(|(_, range)| range.end.iter().chain([&range.start]));
        let bytes: usize = self.keys.keys().map(|(_, key)| key).chain(bounds).map(|it| FRAMING_BYTES + it.len()).sum();
        self.keys.len() <= KEYS_MAX && self.ranges.len() <= RANGES_MAX && bytes <= COMMAND_BYTES_MAX
    }
}

/// Predicts the footprint of the next run from the earlier ones.
///
/// A *miss* is a run that has read outside its turn. After the first, the prediction is the union of all runs. The
/// second adds the common prefix of the missed reads, and the third their whole keyspaces.
#[derive(Debug, Default)]
pub(super) struct Forecast {
    pub footprint: Footprint,
    misses: u32,
    prefixes: BTreeMap<KeyspaceId, Bytes>,
}

impl Forecast {
    /// Adds a run that has had a conflict.
    pub fn add(&mut self, run: Footprint, had_turn: bool) {
        let missing = if had_turn { self.footprint.missing(&run) } else { Vec::new() };
        self.misses = self.misses.saturating_add(u32::from(!missing.is_empty()));
        for (keyspace, KeyRange { start, end }) in missing {
            let prefix = self.prefixes.entry(keyspace).or_insert_with(|| start.clone());
            for bound in [start, end.unwrap_or_default()] {
                let common_bytes = prefix.iter().zip(bound.iter()).take_while(|(a, b)| a == b).count();
                prefix.truncate(if self.misses < 3 { common_bytes } else { 0 });
            }
        }
        self.footprint.add(&run);
        if self.misses >= 2 {
            let ranges = self.prefixes.iter().map(|(keyspace, prefix)| (*keyspace, KeyRange::prefix(prefix)));
            let widened = Footprint { keys: BTreeMap::new(), ranges: ranges.collect() };
            self.footprint.add(&widened);
            self.footprint.keys.retain(|(id, key), it| it.is_written || !widened.has_range(*id, &KeyRange::key(key)));
        }
        debug_assert!(self.footprint.missing(&run).is_empty(), "a forecast must cover the reads of the last run");
        // A leader would refuse a larger request, and the last run is the best guess that remains.
        if !self.footprint.fits_request() {
            self.footprint = run;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forecast_widens_with_each_miss() {
        let run = |key: &'static str| Footprint::of_keys(KeyspaceId(1), [Bytes::from(key)], false);
        let mut forecast = Forecast::default();
        forecast.add(run("job/1"), false);
        for (key, expected) in [("job/1", 1), ("job/2", 2), ("job/3", 3), ("job/4", 3), ("jam", 4)] {
            forecast.add(run(key), true);
            let probes = ["job/1", "job/2", "job/9", "zoo"].into_iter();
            let covered = probes.filter(|&probe| forecast.footprint.missing(&run(probe)).is_empty());
            assert_eq!(covered.count(), expected, "after {key}");
        }
    }
}
