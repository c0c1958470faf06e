//! Fuzz targets that edit the files of a valid WAL or tree, and then open and read it.

use crate::edits::{has_edits, parse_edits};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::manifest::FlushPoint;
use ringkv_storage::wal::{HardState, Record, ShardState, Wal, WalOptions};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Generation, KeyspaceId, MemberId, ShardId, StoreId};

const IDENTITY: [u8; 16] = [7; 16];
const SECTOR_BYTES: usize = 512;
/// Payload bytes per WAL sector.
const PAYLOAD_BYTES: u64 = 496;
const WAL_DIR: &str = "store-0000/log";
const SHARD: ShardId = ShardId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const KEYS: u32 = 300;

thread_local! {
    static WAL: FaultDisk = valid_wal();
    static TREE: FaultDisk = valid_tree();
}

fn wal_options() -> WalOptions {
    // The batches fill 128 KiB, and the end marker takes another page.
    WalOptions { segment_bytes: 132 << 10, retention_bytes: 128 << 10, ..WalOptions::new(IDENTITY) }
}

fn entry(index: u64) -> Entry {
    Entry {
        shard: SHARD,
        generation: Generation(1),
        term: 1 + index / 10,
        index,
        log_time_ms: index,
        kind: EntryKind::Empty,
        body: Bytes::new(),
        body_crc: crc32c::crc32c(&[]),
    }
}

fn valid_wal() -> FaultDisk {
    let disk = FaultDisk::new(1);
    let state = ShardState::new_voter(SHARD, Generation(1));
    block_on(async {
        let (wal, _) = Wal::open(disk.clone(), WAL_DIR, wal_options()).await.expect("cannot create the WAL");
        wal.append(vec![Record::ShardState(state)]).await.expect("no disk faults are injected");
        for index in 1..=30 {
            let hard = HardState { term: 1 + index / 10, vote: Some(MemberId::initial(StoreId::new(2, 0))) };
            let hard = Record::HardState { shard: SHARD, generation: Generation(1), hard };
            wal.append(vec![hard, Record::Entry(entry(index))]).await.expect("no disk faults are injected");
        }
    });
    disk.crash_process()
}

/// Recovers a WAL with edited segments. Recovery may fail but must not panic.
///
/// An edit with `fix_checksums` also recomputes the checksums of its sectors, which simulates a buggy writer.
pub fn wal(input: &[u8]) -> bool {
    let disk = WAL.with(|disk| disk.fork(1));
    let files: Vec<String> = disk.paths().into_iter().filter(|name| name.contains("segment-")).collect();
    for edit in parse_edits(input) {
        let Some(path) = files.get(edit.file % files.len().max(1)) else { return false };
        disk.poke(path, edit.offset % (128 << 10), edit.bytes);
        if edit.fix_checksums {
            fix_sector_checksums(&disk, path, (edit.offset % (128 << 10)) as usize, edit.bytes.len());
        }
    }
    recover_twice(&disk) && has_edits(input)
}

/// Recovers the WAL. If that succeeds, a second recovery after a process crash must find the same entries.
/// Returns whether the WAL had a shard.
fn recover_twice(disk: &FaultDisk) -> bool {
    let Ok((wal, first)) = block_on(Wal::open(disk.clone(), WAL_DIR, wal_options())) else { return false };
    drop(wal);
    let disk = disk.crash_process();
    let (_, second) = block_on(Wal::open(disk, WAL_DIR, wal_options())).expect("the second recovery failed");
    for (one, two) in first.shards.iter().zip(&second.shards) {
        assert_eq!(one.entries, two.entries, "the second recovery found different entries");
    }
    !first.shards.is_empty()
}

/// Like [`wal`], but also recomputes the chained checksums of all batches, so that the edits reach the record decoders.
/// Offsets count payload bytes only.
pub fn records(input: &[u8]) -> bool {
    let disk = WAL.with(|disk| disk.fork(1));
    let files: Vec<String> = disk.paths().into_iter().filter(|name| name.contains("segment-")).collect();
    for edit in parse_edits(input) {
        let Some(path) = files.get(edit.file % files.len().max(1)) else { return false };
        for (at, byte) in (edit.offset % (124 << 10)..).zip(edit.bytes) {
            disk.poke(path, at / PAYLOAD_BYTES * SECTOR_BYTES as u64 + at % PAYLOAD_BYTES, &[*byte]);
        }
    }
    let mut chain = None;
    files.iter().for_each(|path| chain = fix_batch_checksums(&disk, path, chain));
    recover_twice(&disk) && has_edits(input)
}

/// Recomputes the checksums of all batches in a segment (`storage/FORMAT.md` §1.2).
///
/// `chain` is the checksum of the preceding batch. Returns the checksum of the last batch.
fn fix_batch_checksums(disk: &FaultDisk, path: &str, mut chain: Option<u32>) -> Option<u32> {
    let Some(mut content) = disk.peek(path) else { return chain };
    let number =
        |bytes: &[u8], at: usize| bytes[at..at + 4].iter().rev().fold(0, |n, byte| n << 8 | usize::from(*byte));
    let mut at = 0;
    while let Some(header) = content.get(at..at + 64) {
        let end = at.saturating_add(number(header, 32).saturating_mul(SECTOR_BYTES));
        let record_bytes = number(header, 36);
        let batch = content.get_mut(at..end).filter(|batch| batch.starts_with(b"RKLB") && !batch.is_empty());
        let Some(batch) =
            batch.filter(|batch| 64 + record_bytes <= batch.len() / SECTOR_BYTES * PAYLOAD_BYTES as usize)
        else {
            // No plausible batch starts here. Try the next page.
            at += 8 * SECTOR_BYTES;
            continue;
        };
        if let Some(before) = chain {
            batch[44..48].copy_from_slice(&before.to_le_bytes());
        }
        let payload: Vec<u8> =
            batch.chunks(SECTOR_BYTES).flat_map(|sector| &sector[..PAYLOAD_BYTES as usize]).copied().collect();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&payload[..48]), &payload[64..64 + record_bytes]);
        batch[48..52].copy_from_slice(&crc.to_le_bytes());
        chain = Some(crc);
        let bytes = end - at;
        disk.poke(path, at as u64, batch);
        fix_sector_checksums(disk, path, at, bytes);
        at = end;
    }
    chain
}

/// Recomputes the checksums of the sectors that overlap `offset..offset + bytes` (`storage/FORMAT.md` §1.1).
fn fix_sector_checksums(disk: &FaultDisk, path: &str, offset: usize, bytes: usize) {
    let Some(content) = disk.peek(path) else { return };
    let first = offset / SECTOR_BYTES * SECTOR_BYTES;
    for start in (first..offset + bytes).step_by(SECTOR_BYTES) {
        let Some(sector) = content.get(start..start + SECTOR_BYTES) else { return };
        let crc = crc32c::crc32c_append(crc32c::crc32c(&IDENTITY), &sector[..SECTOR_BYTES - 4]);
        disk.poke(path, (start + SECTOR_BYTES - 4) as u64, &crc.to_le_bytes());
    }
}

fn key(number: u32) -> Vec<u8> {
    format!("key/{number:05}").into_bytes()
}

fn value(number: u32) -> Bytes {
    Bytes::from(format!("the value of {number}, {}", "x".repeat(number as usize % 60)))
}

fn engine_options() -> EngineOptions {
    EngineOptions { cache_bytes: 1 << 20, ..EngineOptions::default() }
}

fn valid_tree() -> FaultDisk {
    let disk = FaultDisk::new(2);
    block_on(async {
        let engine =
            Engine::open(disk.clone(), "store-0000", engine_options()).await.expect("cannot create the engine");
        let tree = engine.tree(SHARD);
        for number in 0..KEYS {
            tree.put(u64::from(number) + 1, KEYSPACE, &key(number), value(number));
        }
        let at = FlushPoint { index: u64::from(KEYS), term: 1, log_time_ms: 1, config_index: 0, config: Bytes::new() };
        tree.flush(at, Vec::new()).await.expect("no disk faults are injected");
    });
    disk.crash_process()
}

/// Edits the manifest, `CURRENT` and a table without fixing checksums. Opening and reading may fail, but every value
/// returned must be the one that was written.
pub fn tree(input: &[u8]) -> bool {
    let disk = TREE.with(|disk| disk.fork(1));
    let files = disk.paths();
    for edit in parse_edits(input) {
        let Some(path) = files.get(edit.file % files.len().max(1)) else { return false };
        let length = disk.peek(path).map_or(0, |content| content.len()).max(1) as u64;
        disk.poke(path, edit.offset % length, edit.bytes);
    }
    let Ok(engine) = block_on(Engine::open(disk, "store-0000", engine_options())) else { return false };
    let tree = engine.tree(SHARD);
    for number in (0..KEYS).step_by(7) {
        if let Ok(Some(found)) = block_on(tree.get(KEYSPACE, &key(number))) {
            assert_eq!(found.value, value(number), "wrong data for key {number}");
        }
    }
    let mut all = tree.iter();
    while let Ok(Some((_, name, found))) = block_on(all.next()) {
        let number = std::str::from_utf8(&name[4..]).ok().and_then(|digits| digits.parse().ok());
        assert_eq!(number.map(value), Some(found.value), "wrong data in a scan");
    }
    tree.levels().table_count() > 0 && has_edits(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixtures_are_valid() {
        let (_, recovered) =
            block_on(Wal::open(WAL.with(|disk| disk.fork(1)), WAL_DIR, wal_options())).expect("fixture is valid");
        assert_eq!(recovered.shards[0].entries.len(), 30);
        let disk = TREE.with(|disk| disk.fork(1));
        let engine = block_on(Engine::open(disk, "store-0000", engine_options())).expect("fixture is valid");
        let found = block_on(engine.tree(SHARD).get(KEYSPACE, &key(7))).expect("fixture is valid");
        assert_eq!(found.map(|found| found.value), Some(value(7)));
    }

    #[test]
    fn fixing_batch_checksums_of_a_valid_wal_is_a_no_op() {
        let disk = WAL.with(|disk| disk.fork(1));
        let files: Vec<String> = disk.paths().into_iter().filter(|name| name.contains("segment-")).collect();
        let all = || files.iter().map(|path| disk.peek(path)).collect::<Vec<_>>();
        let before = all();
        let mut chain = None;
        files.iter().for_each(|path| chain = fix_batch_checksums(&disk, path, chain));
        assert!(chain.is_some() && all() == before);
    }

    #[test]
    fn fixing_a_valid_sector_checksum_is_a_no_op() {
        let disk = WAL.with(|disk| disk.fork(1));
        let path = disk.paths().into_iter().find(|name| name.contains("segment-")).expect("a segment exists");
        let before = disk.peek(&path).expect("segment exists");
        fix_sector_checksums(&disk, &path, 4096, 1);
        assert_eq!(disk.peek(&path).expect("segment exists"), before, "a valid sector's checksum must not change");
    }
}
