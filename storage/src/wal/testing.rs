//! Helpers for the WAL tests.

use super::{HardState, Record, Recovered, ShardState, Wal, WalOptions};
use crate::disk::Disk;
use crate::disk::fault::{FaultDisk, block_on};
use crate::error::StorageError;
use bytes::Bytes;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Generation, MemberId, ReplicaId, ShardId, StoreId};

/// The member that the tests vote for.
pub(crate) const CANDIDATE: MemberId = MemberId { store: StoreId::new(3, 1), replica: ReplicaId(7) };

/// Returns the state of a new voter in generation 1.
pub(crate) fn shard_state(shard: u32) -> ShardState {
    ShardState::new_voter(ShardId(shard), Generation(1))
}

/// Returns options with small segments, so that tests switch segments often, and 1 segment of retention.
pub(crate) fn options() -> WalOptions {
    // The tests count on 32 pages for batches, beside the end marker.
    let segment_bytes = 33 * 4096;
    WalOptions { segment_bytes, retention_bytes: segment_bytes, ..WalOptions::new([7; 16]) }
}

/// Opens the test WAL on `disk`.
pub(crate) fn open<D: Disk>(disk: &D) -> Result<(Wal<D>, Recovered), StorageError> {
    block_on(Wal::open(disk.clone(), "store-0000/log", options()))
}

/// Returns an entry with a body of `bytes` bytes, derived from its shard, index and term.
pub(crate) fn entry(shard: u32, index: u64, term: u64, bytes: usize) -> Entry {
    let pattern = [index as u8, term as u8, (index >> 8) as u8, shard as u8];
    let body: Vec<u8> = pattern.into_iter().cycle().take(bytes).collect();
    let body = Bytes::from(body);
    Entry {
        shard: ShardId(shard),
        generation: Generation(1),
        term,
        index,
        log_time_ms: 1_000 + index,
        kind: EntryKind::Operations,
        body_crc: crc32c::crc32c(&body),
        body,
    }
}

/// Returns [`entry`] as a record.
pub(crate) fn entry_record(shard: u32, index: u64, term: u64, bytes: usize) -> Record {
    Record::Entry(entry(shard, index, term, bytes))
}

/// Returns a hard state record with a vote for [`CANDIDATE`].
pub(crate) fn vote_record(shard: u32, term: u64) -> Record {
    let hard = HardState { term, vote: Some(CANDIDATE) };
    Record::HardState { shard: ShardId(shard), generation: Generation(1), hard }
}

/// Creates a WAL with shards `1..=n`.
pub(crate) fn with_shards(disk: &FaultDisk, n: u32) -> Wal<FaultDisk> {
    let (wal, recovered) = open(disk).expect("open a WAL on a new disk");
    assert!(recovered.shards.is_empty());
    let states = (1..=n).map(|shard| Record::ShardState(shard_state(shard))).collect();
    block_on(wal.append(states)).expect("append the shard states");
    wal
}

/// Returns `(index, term)` of each recovered entry of a shard.
pub(crate) fn indexes(recovered: &Recovered, shard: u32) -> Vec<(u64, u64)> {
    let found = recovered.shards.iter().find(|s| s.state.shard == ShardId(shard));
    found.map_or(Vec::new(), |s| s.entries.iter().map(|e| (e.index, e.term)).collect())
}

/// Returns the paths of the segment files, sorted.
pub(crate) fn segments(disk: &FaultDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.contains("/segment-")).collect()
}
