//! The valid store that the `tables` and `manifest` targets edit.

use super::{DIR, KEYSPACE, SHARD, flush_point, key, options};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::Engine;
use ringkv_storage::error::StorageError;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::sst::index::Index;
use std::collections::BTreeMap;
use std::ops::Range;

thread_local! {
    pub static FIXTURE: Fixture = build_fixture();
}

/// A valid store and the layout of each of its tables, by path.
pub struct Fixture {
    pub disk: FaultDisk,
    pub tables: BTreeMap<String, Layout>,
}

/// The byte ranges of a table's blocks and sections, which locate its checksums.
pub struct Layout {
    pub footer: Footer,
    pub blocks: Vec<Range<usize>>,
}

/// Writes a store with an uncompressed flushed table above compacted tables.
async fn write_store(disk: &FaultDisk) -> Result<(), StorageError> {
    let engine = Engine::open(disk.clone(), DIR, options()).await?;
    let tree = engine.tree(SHARD);
    for round in 0..3u64 {
        for number in 0..60 {
            let index = round * 60 + number + 1;
            match number % 7 {
                3 if round == 2 => tree.delete(index, KEYSPACE, &key(number)),
                _ => tree.put(index, KEYSPACE, &key(number), Bytes::from(vec![round as u8; number as usize * 3])),
            }
        }
        tree.flush(flush_point(60 * (round + 1)), Vec::new()).await?;
        if round == 1 {
            tree.compact_fully().await?;
        }
    }
    Ok(())
}

fn build_fixture() -> Fixture {
    let disk = FaultDisk::new(1);
    block_on(write_store(&disk)).expect("no disk faults are injected");
    let paths = disk.paths().into_iter().filter(|path| path.ends_with(".sst"));
    let tables = paths.map(|path| (path.clone(), layout(&disk.peek(&path).expect("table exists")))).collect();
    Fixture { disk: disk.crash_process(), tables }
}

fn layout(bytes: &[u8]) -> Layout {
    let footer = Footer::decode(&bytes[bytes.len() - FOOTER_BYTES..], bytes.len() as u64, "").expect("footer is valid");
    let section = &bytes[footer.index.range.start as usize..footer.index.range.end as usize];
    let index = Index::of(section, &footer).expect("index is valid");
    let handle = |n| index.handle(n).expect("block exists");
    let blocks = (0..index.blocks()).map(|n| handle(n).offset as usize..handle(n).end() as usize).collect();
    Layout { footer, blocks }
}
