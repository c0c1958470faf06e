//! `kvctl repair --store`: salvages the corrupt LSM tree of a shard that has no intact replica.
//!
//! An intact replica replaces a corrupt tree while the node runs. Without one, a replica
//! keeps serving its readable keys, and fails reads of the others with a corruption error. Discarding those keys is the
//! operator's decision, so this command reports the loss and changes files only with `--accept-loss`:
//!
//! - The readable blocks of each corrupt table are copied to a new table. Intact tables are unchanged. The tree keeps
//!   its flushed index, so WAL replay continues from the same point.
//! - A key from a lost block may be absent afterwards. If an older run contains the key, an older value may reappear,
//!   even after a delete.
//! - The replay evaluates the unflushed commands again. One that read a lost key may now have another outcome, which
//!   also affects its other keys and the numbering of change records.
//! - Corrupt files are first hard-linked into `lost+found`, and are never removed from there.
//! - The new tree is installed like a received snapshot, by one manifest edit. A crash leaves either the old tree or
//!   the new one.
//!
//! Repair is refused where it could do more harm than good:
//!
//! - The session table and its copy may be lost. A retried write could then be applied twice.
//! - The shard has other replicas or is eventual, and `--shard` does not name it. One of them may be intact.
//! - A table cannot be opened or is inconsistent, and `--shard` does not name its tree. Its blocks may be intact.
//!
//! The other replicas of a strong shard then copy the salvaged tree. A salvaged eventual replica first takes what is
//! readable from the other owners.
//!
//! A table with only a corrupt index or filter has lost no records. This command rewrites it, and so does a running
//! node.

pub(super) mod assess;
mod rewrite;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use ringkv_shard::data_dir::store_dir;
use ringkv_shard::map_file::MapFiles;
use ringkv_wire::ids::ShardId;
use serde_json::json;

use super::data_dir::{LockMode, StoreArgs, StoreDir};
use super::tables::list_store_tables;
use super::{Corruption, read_only_disk};
use assess::{TableHealth, TreeAssessment};

/// Assesses the directory `store`, and repairs it if `accept_loss`. Returns exit code 4 if a tree stays corrupt.
///
/// `shards` are those of which the operator knows that they have no intact replica.
pub async fn run(store: PathBuf, shards: &[ShardId], accept_loss: bool, as_json: bool) -> anyhow::Result<ExitCode> {
    let mode = if accept_loss { LockMode::Exclusive } else { LockMode::Shared };
    let dir = StoreDir::find(&StoreArgs::from_path(store), mode)?;
    let trees = assess(&dir, shards).await?;
    if let Some(shard) = shards.iter().find(|shard| trees.iter().all(|tree| tree.shard != **shard)) {
        bail!("{} has no tables of shard {shard}; `kvctl status --shards` shows its stores", dir.path.display());
    }
    let print = |line: serde_json::Value, text: String| {
        if as_json { crate::print_best_effort(line) } else { crate::print_best_effort(text) }
    };
    // An eventual replica can have lost data without a corrupt table.
    let needs_repair = |it: &TreeAssessment| !it.is_intact() || (it.is_eventual() && shards.contains(&it.shard));
    let corrupt: Vec<TreeAssessment> = trees.into_iter().filter(needs_repair).collect();
    for tree in &corrupt {
        tree.print(as_json);
    }
    if corrupt.is_empty() {
        print(json!({ "kind": "intact" }), "no corrupt trees".to_owned());
        return Ok(ExitCode::SUCCESS);
    }
    let repairable: Vec<&TreeAssessment> = corrupt.iter().filter(|tree| tree.refusal.is_none()).collect();
    if !as_json && repairable.iter().any(|tree| tree.records_lost() != Some(0) && !tree.is_eventual()) {
        crate::print_best_effort(
            "a recent atomic command that read a lost key may have another outcome after the repair; the \
             shard's watches end, because its change logs do not report the lost keys",
        );
    }
    if !accept_loss {
        if !as_json && !repairable.is_empty() {
            let named = String::from_iter(shards.iter().map(|shard| format!(" --shard {shard}")));
            let command = format!("kvctl repair --store {}{named} --accept-loss", dir.path.display());
            crate::print_best_effort(format_args!(
                "nothing was changed; to discard the lost records and keep the rest, run: {command}"
            ));
        }
        return Ok(Corruption::exit_code());
    }
    if !repairable.is_empty() {
        rewrite::rewrite(&dir, &repairable).await?;
    }
    // Read everything again, so that success is reported only for trees that now verify.
    let after = assess(&dir, shards).await?;
    for tree in repairable {
        let now = after.iter().find(|now| now.shard == tree.shard);
        if !now.is_some_and(TreeAssessment::is_intact) {
            bail!("tree {} is still corrupt after the rewrite; the original files are in lost+found", tree.shard);
        }
        let shard = tree.shard.to_string();
        let lost = tree.records_lost();
        let line = json!({ "kind": "repaired", "tree": shard, "records_lost": lost });
        print(
            line,
            format!("REPAIRED tree {shard}: {}; the corrupt files are in lost+found", assess::describe_loss(lost)),
        );
    }
    Ok(if after.iter().all(TreeAssessment::is_intact) { ExitCode::SUCCESS } else { Corruption::exit_code() })
}

/// Reads all tables that the manifest lists, and returns an assessment of each tree.
async fn assess(dir: &StoreDir, named: &[ShardId]) -> anyhow::Result<Vec<TreeAssessment>> {
    let listing = list_store_tables(&dir.path).await?;
    if let Some(error) = listing.error {
        bail!("cannot repair a store without a readable manifest: {error}");
    }
    let mut trees: Vec<TreeAssessment> = Vec::new();
    for file in listing.files {
        let Some(shard) = file.listed().map(|listed| listed.shard) else { continue };
        if trees.last().is_none_or(|tree| tree.shard != shard) {
            let flush_point = listing.trees.get(&shard).cloned().unwrap_or_default();
            trees.push(TreeAssessment { shard, flush_point, tables: Vec::new(), refusal: None });
        }
        let health = TableHealth::assess(&file).await?;
        if let Some(tree) = trees.last_mut() {
            tree.tables.push((file, health));
        }
    }
    let sole = sole_replicas(dir).await?;
    for tree in &mut trees {
        tree.refusal = tree.refusal_reason(dir.id, sole.contains(&tree.shard), named.contains(&tree.shard)).await;
    }
    Ok(trees)
}

/// Returns the shards for which the store's cluster map lists no replica on another store.
async fn sole_replicas(dir: &StoreDir) -> anyhow::Result<BTreeSet<ShardId>> {
    let disk = read_only_disk(&dir.path.join(".."))?;
    let (_, stored) = MapFiles::load(&disk, &store_dir(dir.id.store, 0), dir.wal_identity).await?;
    let shards = stored.iter().flat_map(|stored| &stored.map.shards);
    Ok(shards.filter(|shard| shard.stores().eq([dir.id])).map(|shard| shard.id).collect())
}
