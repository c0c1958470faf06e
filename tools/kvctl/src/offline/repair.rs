//! `kvctl repair`: a damaged tree of a shard that has no other replica.
//!
//! Where a shard has peers nothing is given up: they repair a damaged tree while the node runs. A lone replica keeps what is
//! readable and says with every read of the rest that it is damaged, which is the exact truth. Giving the rest up is a
//! decision, so this tells what would be lost and does it only when told to:
//!
//! - Of each damaged table the readable blocks are written into a new one. Sound tables stay as they are. The tree goes on
//!   reflecting the same log index: the log's redo fits it as before.
//! - What the lost blocks held may be absent afterwards, or, where an older run has such keys, show an older value, or be back
//!   after a delete.
//! - The damaged files get a second name in `lost+found` before anything else is done, and are never removed from there.
//! - The manifest edit that installs a received snapshot installs the tree: a crash leaves the old one or the new one.
//!
//! Refused is what would break more than it repairs: a shard with peers (its replica would differ from theirs in silence), a
//! lost session table without its copy (a retried write might take effect twice), a table that is there but does not open (its
//! blocks may all be sound), sound blocks that do not fit together. A table whose index or filter alone is damaged has lost nothing: it is
//! written again, here or by the running node.

mod assess;
mod rewrite;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use serde_json::json;

use super::Corruption;
use super::data_dir::{LockMode, StoreArgs, StoreDir};
use super::tables::list_store_tables;
use assess::{TableHealth, TreeAssessment};

/// Which store, and whether to do it.
#[derive(Debug, Args)]
pub struct RepairArgs {
    /// The store's directory, for instance `data/store-0000`. Its node must not be running.
    #[arg(long, value_name = "STORE DIR")]
    store: PathBuf,
    /// Rewrites damaged trees from what is readable. Without it nothing is changed.
    #[arg(long)]
    accept_loss: bool,
    /// Prints one JSON object a line.
    #[arg(long)]
    json: bool,
}

/// `kvctl repair`. Exit code 4: something is damaged, and still is.
pub async fn run(args: RepairArgs) -> anyhow::Result<ExitCode> {
    let mode = if args.accept_loss { LockMode::Exclusive } else { LockMode::Shared };
    let dir = StoreDir::find(&StoreArgs::from_path(args.store.clone()), mode)?;
    let trees = assess(&dir).await?;
    let print = |line: serde_json::Value, text: String| {
        if args.json { crate::print_best_effort(line) } else { crate::print_best_effort(text) }
    };
    let corrupt: Vec<TreeAssessment> = trees.into_iter().filter(|tree| !tree.is_intact()).collect();
    for tree in &corrupt {
        tree.print(args.json);
    }
    if corrupt.is_empty() {
        print(json!({ "kind": "sound" }), "no tree is damaged".to_owned());
        return Ok(ExitCode::SUCCESS);
    }
    let repairable: Vec<&TreeAssessment> = corrupt.iter().filter(|tree| tree.refusal.is_none()).collect();
    if !args.accept_loss {
        if !args.json && !repairable.is_empty() {
            let command = format!("kvctl repair --store {} --accept-loss", dir.path.display());
            crate::print_best_effort(format_args!(
                "nothing was changed; to give up what is lost and keep the rest: {command}"
            ));
        }
        return Ok(Corruption::exit_code());
    }
    if !repairable.is_empty() {
        rewrite::rewrite(&dir, &repairable).await?;
    }
    let after = assess(&dir).await?;
    for tree in repairable {
        let now = after.iter().find(|now| now.shard == tree.shard);
        if !now.is_some_and(TreeAssessment::is_intact) {
            bail!("{}: still damaged after it was rewritten; the old files are in lost+found", tree.shard);
        }
        let (shard, lost) = (tree.shard.to_string(), tree.records_lost());
        let line = json!({ "kind": "repaired", "tree": shard, "records_lost": lost });
        print(
            line,
            format!("REPAIRED tree {shard}: {}; the damaged files are in lost+found", assess::describe_loss(lost)),
        );
    }
    Ok(if after.iter().all(TreeAssessment::is_intact) { ExitCode::SUCCESS } else { Corruption::exit_code() })
}

/// Every tree with what is wrong with it.
async fn assess(dir: &StoreDir) -> anyhow::Result<Vec<TreeAssessment>> {
    let listing = list_store_tables(&dir.path).await?;
    if let Some(error) = listing.error {
        bail!("{error}; without its manifest nobody knows what the tables mean: not repaired");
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
    for tree in &mut trees {
        tree.refusal = tree.refusal_reason(dir.id).await;
    }
    Ok(trees)
}
