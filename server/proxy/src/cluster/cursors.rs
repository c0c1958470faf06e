//! The cursors of `SCAN`. Redis clients parse a cursor as an integer, so it cannot hold the key at which to go on.

use bytes::Bytes;
use ringkv_core::share::{Shares, Tenant};
use std::collections::{BTreeMap, HashMap};

/// Maximum memory of the table. That is about 100,000 cursors for short keys.
const TABLE_BYTES_MAX: usize = 16 << 20;
/// The memory of a cursor besides its key.
const CURSOR_OVERHEAD_BYTES: usize = 128;
/// Cursors are below this number, so that JavaScript's numbers hold them exactly.
pub const CURSOR_LIMIT: u64 = 1 << 53;

/// The order of eviction within a tenant. Cursors that were used come first, so that one long scan does not evict the
/// current cursors of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    tenant: Tenant,
    is_unused: bool,
    number: u64,
}

/// A bounded map from cursors to positions, shared by all connections. The tenant that holds the most makes room.
#[derive(Debug, Default)]
pub struct Cursors {
    positions: HashMap<u64, (u8, Bytes, Rank)>,
    by_rank: BTreeMap<Rank, u64>,
    inserted: u64,
    bytes: Shares,
}

impl Cursors {
    /// Records that the random number `cursor` continues at `key` in `database`. Returns false if it is taken.
    pub fn insert(&mut self, tenant: Tenant, cursor: u64, database: u8, key: &[u8]) -> bool {
        if self.positions.contains_key(&cursor) {
            return false;
        }
        self.inserted += 1;
        self.bytes.add(tenant, key.len() + CURSOR_OVERHEAD_BYTES);
        let rank = Rank { tenant, is_unused: true, number: self.inserted };
        self.positions.insert(cursor, (database, Bytes::copy_from_slice(key), rank));
        self.by_rank.insert(rank, cursor);
        while self.bytes.total() > TABLE_BYTES_MAX
            && let Some(tenant) = self.bytes.largest()
            && let Some((_, &oldest)) = self.by_rank.range(Rank { tenant, is_unused: false, number: 0 }..).next()
            && let Some((_, key, rank)) = self.positions.remove(&oldest)
        {
            self.by_rank.remove(&rank);
            self.bytes.remove(tenant, key.len() + CURSOR_OVERHEAD_BYTES);
        }
        true
    }

    /// Returns the first key that `cursor` has not covered, or `None` if `database` has no such cursor.
    pub fn get(&self, cursor: u64, database: u8) -> Option<Bytes> {
        self.positions.get(&cursor).filter(|(owner, ..)| *owner == database).map(|(_, key, _)| key.clone())
    }

    /// Marks `cursor` as used. It stays valid while there is space, because a client may repeat a call.
    pub fn mark_used(&mut self, cursor: u64) {
        if let Some((_, _, rank)) = self.positions.get_mut(&cursor) {
            self.by_rank.remove(rank);
            rank.is_unused = false;
            self.by_rank.insert(*rank, cursor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_bounded_and_evicts_used_cursors_first() {
        let mut cursors = Cursors::default();
        let key = [7; 60_000];
        let tenant = Tenant::from_id(1);
        assert!(cursors.insert(tenant, 1, 3, b"idle") && !cursors.insert(tenant, 1, 3, b"again"));
        for cursor in 2..1000 {
            cursors.insert(tenant, cursor, 0, &key);
            cursors.mark_used(cursor);
        }
        assert_eq!((cursors.get(1, 3), cursors.get(1, 0), cursors.get(2, 0)), (Some("idle".into()), None, None));
        assert!(cursors.get(999, 0).is_some() && cursors.bytes.total() <= TABLE_BYTES_MAX);
        for cursor in 1000..2000 {
            cursors.insert(Tenant::from_id(2), cursor, 0, &key);
        }
        assert!(cursors.get(1, 3).is_some() && cursors.get(1000, 0).is_none(), "a flood evicts its own cursors");
    }
}
