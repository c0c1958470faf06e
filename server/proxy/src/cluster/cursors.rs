//! The cursors of `SCAN`. Redis clients parse a cursor as an integer, so it cannot hold the key at which to go on.
//!
//! A cursor holds the hash of that key instead. Any proxy can find the key by a search, which a cache usually saves.

use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;
use std::collections::HashMap;

/// Maximum memory of each half of the cache. That is about 50,000 cursors for short keys.
const HALF_BYTES_MAX: usize = 8 << 20;
/// The memory of a cursor besides its key.
const CURSOR_OVERHEAD_BYTES: usize = 128;
/// The lowest bits of a cursor count the times that its scan has started again, because a cursor's key was deleted.
pub const RESTARTS_MAX: u64 = 7;

/// Returns the cursor that continues at `key`, without restarts. It is not 0, and has at most 53 bits, so that
/// JavaScript's numbers hold it exactly.
pub fn cursor_at(keyspace: KeyspaceId, key: &[u8]) -> u64 {
    (key_hash(keyspace, key) >> 14).max(1) * (RESTARTS_MAX + 1)
}

/// The keys of the cursors that this proxy has returned most recently.
#[derive(Debug, Default)]
pub struct Cursors {
    newer: HashMap<u64, Bytes>,
    newer_bytes: usize,
    older: HashMap<u64, Bytes>,
}

impl Cursors {
    /// Remembers `key`, and returns its [cursor](cursor_at).
    pub fn insert(&mut self, keyspace: KeyspaceId, key: &[u8]) -> u64 {
        if self.newer_bytes > HALF_BYTES_MAX {
            *self = Cursors { older: std::mem::take(&mut self.newer), ..Cursors::default() };
        }
        let cursor = cursor_at(keyspace, key);
        if self.newer.insert(cursor, Bytes::copy_from_slice(key)).is_none() {
            self.newer_bytes += key.len() + CURSOR_OVERHEAD_BYTES;
        }
        cursor
    }

    /// Returns the key of `cursor`, if it is in the cache and belongs to `keyspace`.
    pub fn get(&self, keyspace: KeyspaceId, cursor: u64) -> Option<Bytes> {
        let key = self.newer.get(&cursor).or(self.older.get(&cursor));
        key.filter(|key| cursor_at(keyspace, key) == cursor).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_keeps_the_recent_cursors_of_each_keyspace() {
        let mut cache = Cursors::default();
        let key = |number: u8| vec![number; 100_000];
        let cursors = Vec::from_iter((0..=255).map(|number| cache.insert(KeyspaceId(1), &key(number))));
        assert!(cursors.iter().all(|cursor| (1..1 << 53).contains(cursor)));
        assert_eq!(cache.get(KeyspaceId(1), cursors[200]), Some(key(200).into()));
        assert_eq!((cache.get(KeyspaceId(1), cursors[0]), cache.get(KeyspaceId(2), cursors[200])), (None, None));
    }
}
