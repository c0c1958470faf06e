//! Rebuilds corrupt trees through the storage engine's snapshot installation path.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;
use ringkv_shard::data_dir::session_keys::FlushRecords;
use ringkv_shard::data_dir::{INTERNAL_KEYSPACE, LOST_AND_FOUND};
use ringkv_shard::offline::interrupt_change_logs;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::limits::LAST_LEVEL;
use ringkv_storage::sst::TableId;
use ringkv_storage::sst::builder::TableBuilder;
use ringkv_storage::sst::writer::TableWriter;
use ringkv_storage::tree::SnapshotReceiver;

use super::assess::{TableHealth, TreeAssessment};
use crate::offline::data_dir::{StoreDir, write_as_owner};
use crate::offline::tables::{OpenTable, Record};

/// Temporary file in which a replacement table is built.
const SCRATCH_PATH: &str = "lost+found/rewritten.sst";
/// Size of the chunks in which a table is passed to the engine.
const CHUNK_BYTES: usize = 1 << 20;

/// Rebuilds `trees` from their readable blocks. The caller must hold the data directory's lock exclusively.
pub async fn rewrite(store: &StoreDir, trees: &[&TreeAssessment]) -> anyhow::Result<()> {
    let _owner = write_as_owner(&store.path)?;
    // Preserve the corrupt files durably before the engine can delete them.
    let folder = store.path.join(LOST_AND_FOUND);
    ringkv_files::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
    for (file, health) in trees.iter().flat_map(|tree| &tree.tables) {
        if let (TableHealth::Partial { .. } | TableHealth::Unreadable(_), Some(listed)) = (health, file.listed()) {
            preserve_link(Path::new(&file.display_path()), &folder.join(format!("{}.sst", listed.entry.file.id)))?;
        }
    }
    for dir in [&folder, &store.path] {
        File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| dir.display().to_string())?;
    }
    // An interrupted repair may have left this file behind.
    remove(&store.path.join(SCRATCH_PATH))?;
    let disk = PosixDisk::open(&store.path)?;
    let options = EngineOptions {
        seed: rand::random(),
        version_bits: ringkv_wire::version::POSITION_BITS,
        ..EngineOptions::default()
    };
    let engine = Engine::open(disk.clone(), "", options.clone()).await?;
    for tree in trees {
        let receiver = engine.tree(tree.shard).receive();
        // `install` needs the tables newest run first and by key within a run, which is the order of `tree.tables`.
        let mut ids = Vec::new();
        // The gap is installed with the loss, so that no crash can leave the one without the other.
        let changes_keys = !tree.is_eventual() && tree.records_lost() != Some(0);
        if changes_keys && let Some(records) = interrupt_change_logs(&tree.last_flush().await) {
            let id = write_session_table(&disk, &options, records, tree.flush_point.index).await?;
            ingest(&receiver, id, &store.path.join(SCRATCH_PATH)).await?;
            ids.push(id.0);
            remove(&store.path.join(SCRATCH_PATH))?;
        }
        for (file, health) in &tree.tables {
            match health {
                TableHealth::Intact(table) => {
                    ingest(&receiver, table.id(), Path::new(&file.display_path())).await?;
                    ids.push(table.id().0);
                }
                TableHealth::Partial { table, lost, .. } => {
                    let lost: BTreeSet<usize> = lost.iter().map(|(block, _)| *block).collect();
                    // Use the compression that the engine uses for the table's level.
                    let compression =
                        options.compression_of(file.listed().map_or(LAST_LEVEL, |listed| listed.entry.level));
                    let id = TableId(rand::random());
                    let builder = TableBuilder::new(id, options.block_bytes, compression);
                    if copy_readable_blocks(&disk, id, builder, table, &lost).await? {
                        ingest(&receiver, id, &store.path.join(SCRATCH_PATH)).await?;
                        ids.push(id.0);
                    }
                    remove(&store.path.join(SCRATCH_PATH))?;
                }
                TableHealth::Missing(_) | TableHealth::Unreadable(_) => {}
            }
        }
        let mut at = tree.flush_point.clone();
        if tree.is_eventual() {
            // The replica restarts as this actor (FORMAT.md §3.2).
            at.config_index = rand::random::<u64>().max(1);
        }
        receiver.install(at, &ids).await?;
    }
    engine.purge_obsolete_files().await;
    Ok(())
}

/// Hard-links `file` as `name`, unless an earlier attempt already did.
fn preserve_link(file: &Path, name: &Path) -> anyhow::Result<()> {
    match fs::hard_link(file, name) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(()),
        linked => linked.with_context(|| format!("cannot link {} to {}", file.display(), name.display())),
    }
}

fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| path.display().to_string()),
    }
}

/// Writes `records` to a new table at [`SCRATCH_PATH`], as a flush at `index` would.
async fn write_session_table(
    disk: &PosixDisk,
    options: &EngineOptions,
    records: FlushRecords,
    index: u64,
) -> anyhow::Result<TableId> {
    let id = TableId(rand::random());
    let builder = TableBuilder::new(id, options.block_bytes, options.compression_of(0));
    let path = SCRATCH_PATH.to_owned();
    let mut writer = TableWriter::create(disk.clone(), path, 0, id, builder, Default::default()).await?;
    let version = index << options.version_bits;
    for (key, value) in records.0 {
        let record = Record { keyspace: INTERNAL_KEYSPACE, key, version, value, expiry_ms: u64::MAX };
        writer.add(record.tree_key(), &record.as_sst_record()).await?;
    }
    let (_, temp_file) = writer.finish().await?.wait_synced().await?;
    temp_file.keep();
    Ok(id)
}

/// Copies the readable blocks of `table` to a new table at [`SCRATCH_PATH`]. Returns whether any record was copied.
async fn copy_readable_blocks(
    disk: &PosixDisk,
    id: TableId,
    builder: TableBuilder,
    table: &OpenTable,
    lost: &BTreeSet<usize>,
) -> anyhow::Result<bool> {
    let path = SCRATCH_PATH.to_owned();
    let mut writer = TableWriter::create(disk.clone(), path, 0, id, builder, Default::default()).await?;
    let mut blocks = table.blocks();
    let mut any = false;
    while let Some((number, records)) = blocks.next().await {
        // Skip unreadable blocks. A block that failed during the assessment is not trusted even if it is readable now.
        let Ok(records) = records else { continue };
        if lost.contains(&number) {
            continue;
        }
        for record in records {
            writer.add(record.tree_key(), &record.as_sst_record()).await?;
            any = true;
        }
    }
    if any {
        let (_, temp_file) = writer.finish().await?.wait_synced().await?;
        temp_file.keep();
    }
    Ok(any)
}

/// Passes a table file to the snapshot receiver. The engine verifies the whole file before using it.
async fn ingest(receiver: &SnapshotReceiver<PosixDisk>, id: TableId, path: &Path) -> anyhow::Result<()> {
    let display = || path.display().to_string();
    // Root may read any file, and must not copy the target of a planted link into the store.
    let mut file = File::options().read(true).custom_flags(libc::O_NOFOLLOW).open(path).with_context(display)?;
    let total = file.metadata().with_context(display)?.len();
    let mut offset = 0;
    let mut chunk = vec![0; CHUNK_BYTES];
    while offset < total {
        let got = file.read(&mut chunk).with_context(display)?;
        anyhow::ensure!(got > 0, "{}: unexpected end of file at byte {offset} of {total}", path.display());
        receiver.write(id.0, total, offset, &chunk[..got]).await?;
        offset += got as u64;
    }
    Ok(())
}
