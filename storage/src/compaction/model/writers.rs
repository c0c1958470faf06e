//! The entries that the writers of a modelled tree produce. The log time is the number of writes.

use super::tree::Entry;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::splitmix::mix;

/// The keys that the writers choose.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Keys {
    /// Existing keys, uniformly.
    Overwrites,
    /// Existing keys, with 90% of the writes in the first tenth.
    Skewed,
    /// New keys between the existing ones.
    Inserts,
    /// New keys after all others.
    Appends,
    /// Like `Inserts`, and each write also deletes a random key.
    Deletes,
    /// Like `Inserts`, with a TTL that keeps the number of keys constant.
    Expiring,
    /// Like `Overwrites`, and each write also adds a record to a change log that has half the size of the data.
    Watched,
}

pub(super) struct Writers {
    keys: Keys,
    /// The keys at the start, in ascending order. With `Deletes`, the present ones.
    existing: Vec<u64>,
    seed: u64,
    pub writes: u64,
}

impl Writers {
    pub(super) fn new(keys: Keys, count: u64, seed: u64) -> Writers {
        let step = (u64::MAX / 2) / count;
        Writers { keys, existing: (0..count).map(|at| at * step).collect(), seed, writes: 0 }
    }

    /// Returns the number of values that are neither overwritten, deleted nor expired.
    pub(super) fn live_values(&self) -> u64 {
        let count = self.existing.len() as u64;
        match self.keys {
            Keys::Overwrites | Keys::Skewed | Keys::Deletes | Keys::Expiring => count,
            Keys::Inserts | Keys::Appends => count + self.writes,
            Keys::Watched => count + self.writes.min(count / 2),
        }
    }

    /// Returns about every `stride`th entry of the data at the start.
    pub(super) fn initial_entries(&self, stride: u64) -> Vec<Entry> {
        let entry = |&key: &u64| match self.keys {
            Keys::Expiring => Entry { expiry_ms: 1 + mix(!key) % self.existing.len() as u64, ..Entry::value(key) },
            _ => Entry::value(key),
        };
        self.existing.iter().filter(|&&key| mix(key ^ stride).is_multiple_of(stride)).map(entry).collect()
    }

    /// Returns the entries of the next writes, which have about `values` values.
    pub(super) fn write_values(&mut self, values: u64) -> Vec<Entry> {
        let mut entries = Vec::new();
        let writes = if self.keys == Keys::Watched { values / 2 } else { values };
        (0..writes).for_each(|_| self.write(&mut entries));
        entries
    }

    fn write(&mut self, entries: &mut Vec<Entry>) {
        self.writes += 1;
        let random = mix(self.seed + self.writes);
        let count = self.existing.len() as u64;
        let place = |from: u64, to: u64| (from + mix(random) % (to - from)) as usize;
        let inserted = Entry::value(random / 2);
        match self.keys {
            Keys::Overwrites | Keys::Watched => entries.push(Entry::value(self.existing[place(0, count)])),
            Keys::Skewed if random % 10 < 9 => entries.push(Entry::value(self.existing[place(0, count / 10)])),
            Keys::Skewed => entries.push(Entry::value(self.existing[place(count / 10, count)])),
            Keys::Inserts => entries.push(inserted),
            Keys::Appends => entries.push(Entry::value(u64::MAX / 2 + self.writes)),
            Keys::Deletes => {
                let deleted = std::mem::replace(&mut self.existing[place(0, count)], random / 2);
                entries.extend([Entry { is_tombstone: true, ..Entry::value(deleted) }, inserted]);
            }
            Keys::Expiring => entries.push(Entry { expiry_ms: self.writes + count, ..inserted }),
        }
        if self.keys == Keys::Watched {
            let expiry_ms = self.writes + count / 2;
            entries.push(Entry { keyspace: KeyspaceId::CHANGE_LOGS, expiry_ms, ..Entry::value(self.writes) });
        }
    }
}
