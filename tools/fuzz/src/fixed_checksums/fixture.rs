//! Valid stores that the `tables` and `manifest` targets edit.

use super::{DIR, KEYSPACE, SHARD, flush_point, key, options};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode};
use ringkv_storage::engine::Engine;
use ringkv_storage::error::StorageError;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::sst::index::Index;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;

/// A store in format version 1 (`storage/FORMAT.md` §2.7).
const V1_FILES: [(&str, &[u8]); 4] = [
    ("CURRENT", include_bytes!("../../../../storage/tests/fixtures/version-1/CURRENT")),
    (
        "MANIFEST-0000000000000001",
        include_bytes!("../../../../storage/tests/fixtures/version-1/MANIFEST-0000000000000001"),
    ),
    (
        "tables/0000000000000001.sst",
        include_bytes!("../../../../storage/tests/fixtures/version-1/tables_0000000000000001.sst"),
    ),
    (
        "tables/0000000000000002.sst",
        include_bytes!("../../../../storage/tests/fixtures/version-1/tables_0000000000000002.sst"),
    ),
];

thread_local! {
    static CURRENT_FIXTURE: OnceCell<Fixture> = const { OnceCell::new() };
    static V1_FIXTURE: OnceCell<Fixture> = const { OnceCell::new() };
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

/// Writes a store in the current format, with an uncompressed flushed table above compacted tables.
async fn write_current(disk: &FaultDisk) -> Result<(), StorageError> {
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

async fn write_v1(disk: &FaultDisk) -> Result<(), StorageError> {
    for dir in [DIR.to_owned(), format!("{DIR}/tables")] {
        disk.create_dir(&dir).await?;
    }
    for (name, bytes) in V1_FILES {
        let file = disk.open(&format!("{DIR}/{name}"), OpenMode::Create).await?;
        let mut buf = DiskBuf::zeroed(bytes.len());
        buf.copy_from_slice(bytes);
        disk.write_at(&file, 0, buf).await.0?;
        disk.sync(&file).await?;
    }
    Ok(())
}

/// Calls `with` on the version 1 fixture or the current one. Each fixture is built once per thread.
pub fn with_fixture(v1: bool, with: impl FnOnce(&Fixture)) {
    let make = || {
        let disk = FaultDisk::new(1);
        let written = block_on(async { if v1 { write_v1(&disk).await } else { write_current(&disk).await } });
        written.expect("no disk faults are injected");
        let paths = disk.paths().into_iter().filter(|path| path.ends_with(".sst"));
        let tables = paths.map(|path| (path.clone(), layout(&disk.peek(&path).expect("table exists")))).collect();
        Fixture { disk: disk.crash_process(), tables }
    };
    let cached = if v1 { &V1_FIXTURE } else { &CURRENT_FIXTURE };
    cached.with(|cached| with(cached.get_or_init(make)));
}

fn layout(bytes: &[u8]) -> Layout {
    let footer = Footer::decode(&bytes[bytes.len() - FOOTER_BYTES..], bytes.len() as u64, "").expect("footer is valid");
    let section = &bytes[footer.index.range.start as usize..footer.index.range.end as usize];
    let (blocks, number) = (footer.blocks as usize, |at: usize, count: usize| {
        section[at..at + count].iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte))
    });
    let ranges: Vec<Range<usize>> = if footer.version == 1 {
        (0..blocks).map(|n| number(32 * n, 8)..number(32 * n, 8) + number(32 * n + 8, 4)).collect()
    } else {
        let index = Index::new(section, blocks, footer.shared_prefix_bytes).expect("index is valid");
        let handle = |n| index.handle(n).expect("block exists");
        (0..blocks).map(|n| handle(n).offset as usize..handle(n).end() as usize).collect()
    };
    Layout { footer, blocks: ranges }
}
