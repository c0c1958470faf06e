//! Marker files, which keep the tables of an unfinished snapshot across a restart (FORMAT.md §3.6).
//!
//! The manifest does not list such a table, so recovery would delete it as an orphan. An empty file next to the table
//! prevents that, and its name describes the table.

use crate::sst::TableId;
use crate::sst::reader::TableRef;
use ringkv_wire::ids::ShardId;

const SUFFIX: &str = ".received";

/// Returns the name of the marker of a table that was received for `shard`.
pub(super) fn marker_name(shard: ShardId, table: TableRef) -> String {
    let id = u128::from_be_bytes(table.id.0);
    format!("{:016x}-{:08x}-{id:032x}-{:016x}{SUFFIX}", table.number, shard.0, table.bytes)
}

/// Parses the name of a marker. Returns `None` for any other name.
pub(super) fn parse_marker(name: &str) -> Option<(ShardId, TableRef)> {
    let mut fields = name.strip_suffix(SUFFIX)?.split('-').map(|field| u128::from_str_radix(field, 16).ok());
    let number = fields.next()??;
    let shard = fields.next()??;
    let id = fields.next()??;
    let bytes = fields.next()??;
    let table = TableRef { id: TableId(id.to_be_bytes()), number: number as u64, bytes: bytes as u64 };
    // The comparison rejects extra fields and values that the casts have truncated.
    Some((ShardId(shard as u32), table)).filter(|(shard, table)| marker_name(*shard, *table) == name)
}
