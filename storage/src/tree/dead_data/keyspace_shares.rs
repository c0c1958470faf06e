//! Divides the size of a tree among its keyspaces, without any I/O.

use crate::disk::Disk;
use crate::sst::reader::Table;
use crate::tree::Estimator;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;

impl<D: Disk> Estimator<'_, D> {
    /// Estimates the table bytes of each keyspace, including its dead data.
    ///
    /// An inherited table counts half, because the sibling owns the rest. The bytes whose keyspace only a read could
    /// tell count for keyspace 0.
    pub fn table_bytes_by_keyspace(&self) -> BTreeMap<KeyspaceId, u64> {
        let mut sizes = BTreeMap::new();
        for live in self.levels.version().live_tables() {
            let owners = if self.visibility.is_inherited(live) { 2 } else { 1 };
            let mut add = |keyspace: KeyspaceId, bytes: u64| *sizes.entry(keyspace).or_insert(0) += bytes / owners;
            let first = live.entry.bounds.smallest().0;
            if first == live.entry.bounds.largest().0 {
                add(first, live.entry.file.bytes);
            } else if live.table.as_ref().ok().and_then(|table| divide(table, &mut add)).is_none() {
                add(KeyspaceId(0), live.entry.file.bytes);
            }
        }
        sizes
    }

    /// Returns the size of the keys and values of `keyspace` in the memtables.
    pub fn unflushed_bytes(&self, keyspace: KeyspaceId) -> u64 {
        let memtables = self.memtables.borrow();
        let sizes = memtables.iter().filter_map(|it| it.keyspace_bytes(keyspace));
        sizes.map(|it| it.live_at(self.visibility.log_time_ms()).0).sum()
    }
}

/// Passes the shares of a table with several keyspaces to `add`. Returns `None` if its index is not in memory.
fn divide<D: Disk>(table: &Table<D>, add: &mut impl FnMut(KeyspaceId, u64)) -> Option<()> {
    let index = table.index()?;
    let last = table.properties().largest().0;
    let mut start = 0;
    // Keyspace 0 is small, and may share its last block with a large value, so it counts for the next keyspace.
    let mut number = index.blocks_of(KeyspaceId(0)).end;
    while let Some(keyspace) = index.keyspace_of(number).filter(|&keyspace| keyspace < last) {
        number = index.blocks_of(keyspace).end.max(number + 1);
        let end = index.handle(number - 1).map_or(start, |block| block.end().max(start));
        add(keyspace, end - start);
        start = end;
    }
    add(last, table.table_ref().bytes.saturating_sub(start));
    Some(())
}
