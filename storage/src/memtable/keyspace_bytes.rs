//! The size of each keyspace's values in one memtable.

use crate::key::{NEVER_MS, Record};
use ringkv_wire::ids::KeyspaceId;

/// The keys and values of one keyspace. Tombstones do not count.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyspaceBytes {
    pub(super) keyspace: KeyspaceId,
    /// The bytes without an expiry, and those with one.
    bytes: [u64; 2],
    /// The earliest and the latest expiry that was written, ms.
    expiry_ms: (u64, u64),
    /// The version of the last put or delete.
    pub version: u64,
}

/// The bytes of a record's key and value, and its expiry in ms.
pub(super) type Footprint = (usize, u64);

pub(super) fn footprint(key: &[u8], record: Record<'_>) -> Footprint {
    (record.value.map_or(0, |value| key.len() + value.len()), record.expiry_ms)
}

impl KeyspaceBytes {
    pub(super) fn new(keyspace: KeyspaceId) -> KeyspaceBytes {
        KeyspaceBytes { keyspace, bytes: [0; 2], expiry_ms: (NEVER_MS, 0), version: 0 }
    }

    /// Records that a write with `version` has replaced the record `old`.
    #[inline]
    pub(super) fn replace(&mut self, old: Option<Footprint>, (bytes, expiry_ms): Footprint, version: u64) {
        if let Some((bytes, expiry_ms)) = old {
            self.bytes[usize::from(expiry_ms != NEVER_MS)] -= bytes as u64;
        }
        self.bytes[usize::from(expiry_ms != NEVER_MS)] += bytes as u64;
        self.version = version;
        if expiry_ms != NEVER_MS {
            self.expiry_ms = (self.expiry_ms.0.min(expiry_ms), self.expiry_ms.1.max(expiry_ms));
        }
    }

    /// Returns the bytes that remain at `now_ms`, and the time from which they fall further. The expiries are taken to
    /// be spread evenly between the earliest and the latest.
    pub fn live_at(&self, now_ms: u64) -> (u64, u64) {
        let [lasting, expiring] = self.bytes;
        let (first_ms, last_ms) = self.expiry_ms;
        if expiring == 0 || now_ms >= last_ms {
            return (lasting, NEVER_MS);
        }
        let share = (last_ms - now_ms) as f64 / (last_ms - first_ms.min(now_ms)) as f64;
        (lasting + (expiring as f64 * share) as u64, first_ms)
    }
}
