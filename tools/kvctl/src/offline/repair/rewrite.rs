//! Rewriting a damaged tree through the engine, as a peer's snapshot would be installed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::Path;

use anyhow::Context;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::limits::LAST_LEVEL;
use ringkv_storage::sst::TableId;
use ringkv_storage::sst::builder::TableBuilder;
use ringkv_storage::sst::writer::TableWriter;
use ringkv_storage::tree::SnapshotReceiver;

use super::assess::{TableHealth, TreeAssessment};
use crate::offline::data_dir::StoreDir;
use crate::offline::tables::OpenTable;

/// Where damaged files go.
const LOST_AND_FOUND: &str = "lost+found";
/// Where a table is made before the engine takes it.
const SCRATCH_PATH: &str = "lost+found/rewritten.sst";
/// Bytes given to the engine at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Rewrites trees from what is readable of them.
pub async fn rewrite(store: &StoreDir, trees: &[&TreeAssessment]) -> anyhow::Result<()> {
    let folder = store.path.join(LOST_AND_FOUND);
    fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
    for (file, health) in trees.iter().flat_map(|tree| &tree.tables) {
        if let TableHealth::Partial { table, .. } = health {
            preserve_link(Path::new(&file.display_path()), &folder.join(format!("{}.sst", table.id())))?;
        }
    }
    for dir in [&folder, &store.path] {
        File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| dir.display().to_string())?;
    }
    // Left by a try that was cut off.
    remove(&store.path.join(SCRATCH_PATH))?;
    let disk = PosixDisk::open(&store.path)?;
    let options = EngineOptions { seed: rand::random(), ..EngineOptions::default() };
    let engine = Engine::open(disk.clone(), "", options.clone()).await?;
    for tree in trees {
        let receiver = engine.tree(tree.shard).receive();
        // In the order that installing wants: newest run first, and those of a run by key.
        let mut ids = Vec::new();
        for (file, health) in &tree.tables {
            match health {
                TableHealth::Intact(table) => {
                    ingest(&receiver, table.id(), Path::new(&file.display_path())).await?;
                    ids.push(table.id().0);
                }
                TableHealth::Partial { table, lost, .. } => {
                    let lost: BTreeSet<usize> = lost.iter().map(|(block, _)| *block).collect();
                    // As the engine stores them.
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
        receiver.install(tree.flush_point.clone(), &ids).await?;
    }
    engine.purge_obsolete_files().await;
    Ok(())
}

/// Gives a file a second name, unless an earlier try did.
fn preserve_link(file: &Path, name: &Path) -> anyhow::Result<()> {
    match fs::hard_link(file, name) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(()),
        linked => linked.with_context(|| format!("{} to {}", file.display(), name.display())),
    }
}

fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| path.display().to_string()),
    }
}

/// Writes the readable blocks of a table as a new one; answers whether there are any.
async fn copy_readable_blocks(
    disk: &PosixDisk,
    id: TableId,
    builder: TableBuilder,
    table: &OpenTable,
    lost: &BTreeSet<usize>,
) -> anyhow::Result<bool> {
    let path = SCRATCH_PATH.to_owned();
    let mut writer = TableWriter::create(disk.clone(), path, 0, id, builder, Default::default()).await?;
    let (mut blocks, mut any) = (table.blocks(), false);
    while let Some((number, records)) = blocks.next().await {
        // One that failed before and is read now is not to be believed.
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

/// Gives a table file to the engine, which verifies it wholly before it counts.
async fn ingest(receiver: &SnapshotReceiver<PosixDisk>, id: TableId, path: &Path) -> anyhow::Result<()> {
    let display = || path.display().to_string();
    let mut file = File::open(path).with_context(display)?;
    let total = file.metadata().with_context(display)?.len();
    let (mut offset, mut chunk) = (0, vec![0; CHUNK_BYTES]);
    while offset < total {
        let got = file.read(&mut chunk).with_context(display)?;
        anyhow::ensure!(got > 0, "{}: ends at {offset} of {total} bytes", path.display());
        receiver.write(id.0, total, offset, &chunk[..got]).await?;
        offset += got as u64;
    }
    Ok(())
}
