//! `kvctl wal`: dumps and verifies a store's write-ahead log, using the read phase of WAL recovery.

mod row;

use std::process::ExitCode;

use clap::Subcommand;
use comfy_table::Table;
use ringkv_shard::data_dir::WAL_DIR;
use ringkv_shard::offline::durable_batch;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::wal::RecoveredShard;
use ringkv_storage::wal::inspect::{Inspection, LocatedRecord, inspect, segment_name};
use ringkv_wire::ids::ShardId;
use serde_json::{Value, json};

use super::data_dir::{LockMode, StoreArgs, StoreDir};
use super::{Corruption, read_only_disk, unquoted};
use crate::output::table;
use crate::print_or_exit;
use row::Row;

/// Read-only WAL commands. They exit with 4 if the WAL is corrupt.
#[derive(Debug, Subcommand)]
pub enum WalCommand {
    /// Print the WAL's records in order, up to its end or the first corruption.
    Dump {
        #[command(flatten)]
        store: StoreArgs,
        /// Print only the records of this shard, given as `s1.7` or as its numeric ID.
        #[arg(long, value_parser = parse_shard)]
        shard: Option<ShardId>,
        /// Skip Raft log entries below this index.
        #[arg(long, default_value_t = 0, value_name = "INDEX")]
        from: u64,
        /// Print at most N records.
        #[arg(long, default_value_t = u64::MAX, hide_default_value = true, value_name = "N")]
        limit: u64,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
    /// Read the WAL as recovery would, and report its contents and any torn tail or corruption.
    Verify {
        #[command(flatten)]
        store: StoreArgs,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
}

/// Runs `kvctl wal`.
pub async fn run(command: WalCommand) -> anyhow::Result<ExitCode> {
    match command {
        WalCommand::Dump { store, shard, from, limit, json } => dump(&store, shard, from, limit, json).await,
        WalCommand::Verify { store, json } => verify(&store, json).await,
    }
}

async fn dump(args: &StoreArgs, shard: Option<ShardId>, from: u64, limit: u64, json: bool) -> anyhow::Result<ExitCode> {
    let dir = StoreDir::find(args, LockMode::Shared)?;
    let mut remaining = limit;
    if !json {
        print_or_exit(Row::header());
    }
    let print = |located: LocatedRecord<'_>| {
        if remaining == 0 || !row::matches_filter(located.record, shard, from) {
            return;
        }
        remaining -= 1;
        let row = Row::from_record(located);
        if json { print_or_exit(json!(row)) } else { print_or_exit(row) }
    };
    match read(&dir, print).await? {
        Ok(inspected) => {
            if let Some(tail) = tail_json(&inspected) {
                if json { print_or_exit(tail) } else { ringkv_process::errln!("kvctl: {}", describe_tail(&inspected)) }
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(corruption) => {
            if json {
                print_or_exit(corruption.to_json())
            } else {
                ringkv_process::errln!("kvctl: {corruption}")
            }
            Ok(Corruption::exit_code())
        }
    }
}

async fn verify(args: &StoreArgs, json: bool) -> anyhow::Result<ExitCode> {
    let dir = StoreDir::find(args, LockMode::Shared)?;
    let mut batch = None;
    let mut records = 0_u64;
    let count = |located: LocatedRecord<'_>| {
        batch = Some(located.start);
        records += 1;
    };
    let inspected = match read(&dir, count).await? {
        Ok(inspected) => inspected,
        Err(corruption) => {
            let last_valid = batch.map(|at| (at.number, segment_name(at.segment), at.offset));
            match (json, last_valid) {
                (true, _) => print_or_exit(corruption.to_json()),
                (false, None) => print_or_exit(&corruption),
                (false, Some((number, segment, offset))) => print_or_exit(format_args!(
                    "{corruption}\n{records} valid records precede it; the last is in batch {number}, at offset \
                     {offset} of {segment}"
                )),
            }
            return Ok(Corruption::exit_code());
        }
    };
    if json {
        print_or_exit(summary_json(&dir, &inspected));
        inspected.recovered.shards.iter().for_each(|shard| print_or_exit(shard_json(shard)));
        tail_json(&inspected).into_iter().for_each(print_or_exit);
    } else {
        print_or_exit(describe_wal(&dir, &inspected));
        print_or_exit(shards_table(&inspected.recovered.shards));
        print_or_exit("no corruption found");
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the WAL and calls `on_record` for each record. The inner error is the corruption at which recovery would stop.
async fn read(
    dir: &StoreDir,
    on_record: impl FnMut(LocatedRecord<'_>),
) -> anyhow::Result<Result<Inspection, Corruption>> {
    Ok(match read_remains(dir, on_record).await? {
        Ok(inspected) => find_lost_end(dir, &inspected).await?.map_or(Ok(inspected), Err),
        corrupt => corrupt,
    })
}

/// Returns the evidence that the WAL has lost batches after the `inspected` ones, if there is any.
pub(super) async fn find_lost_end(dir: &StoreDir, inspected: &Inspection) -> anyhow::Result<Option<Corruption>> {
    let durable_batch = durable_batch(&read_only_disk(&dir.path)?, "", dir.wal_identity).await?;
    let Err(error) = inspected.end.check(WAL_DIR, durable_batch) else { return Ok(None) };
    Ok(Some(Corruption::from_error(&dir.path, error)?))
}

/// Like [`read`], but accepts a WAL that has lost its last batches.
pub(super) async fn read_remains(
    dir: &StoreDir,
    on_record: impl FnMut(LocatedRecord<'_>),
) -> anyhow::Result<Result<Inspection, Corruption>> {
    let disk = read_only_disk(&dir.path)?;
    // In an initialized data directory, a missing WAL is corruption and not a new store.
    let lost = |got: &str| StorageError::Corruption {
        path: WAL_DIR.to_owned(),
        offset: 0,
        expected: "the store's WAL".to_owned(),
        got: got.to_owned(),
    };
    let error = if dir.initialized && !disk.list("").await?.iter().any(|name| name == WAL_DIR) {
        lost("no directory")
    } else {
        match inspect(&disk, WAL_DIR, dir.wal_identity, on_record).await {
            Ok(inspected) if dir.initialized && inspected.segments.is_empty() => {
                lost("no segment with a complete header")
            }
            Ok(inspected) => return Ok(Ok(inspected)),
            Err(error) => error,
        }
    };
    Corruption::from_error(&dir.path, error).map(Err)
}

/// Returns the position of the torn tail as JSON, if there is one.
fn tail_json(inspected: &Inspection) -> Option<Value> {
    let (segment, sector) = inspected.recovered.report.truncated_at?;
    let file = format!("{WAL_DIR}/{}", segment_name(segment));
    Some(json!({ "kind": "tail", "file": file, "segment": segment, "sector": sector, "offset": sector * 512 }))
}

fn describe_tail(inspected: &Inspection) -> String {
    match inspected.recovered.report.truncated_at {
        None => "no torn tail".to_owned(),
        Some((segment, sector)) => {
            let file = segment_name(segment);
            let offset = sector * 512;
            format!("torn tail at offset {offset} of {file}; it was never acknowledged, and recovery truncates it")
        }
    }
}

fn summary_json(dir: &StoreDir, inspected: &Inspection) -> Value {
    let report = &inspected.recovered.report;
    json!({
        "kind": "wal", "store": dir.id.to_string(), "segments": report.segments,
        "unused_files": inspected.unused_segments.len(), "batches": report.batches, "entries": report.entries,
        "last_batch": inspected.last_batch, "synced": inspected.synced_batch,
    })
}

fn describe_wal(dir: &StoreDir, inspected: &Inspection) -> String {
    let report = &inspected.recovered.report;
    let range = match (inspected.segments.first(), inspected.segments.last()) {
        (Some(first), Some(last)) => format!("{} to {}", first.sequence, last.sequence),
        _ => "none".to_owned(),
    };
    let unused = inspected.unused_segments.len();
    let Inspection { last_batch, synced_batch, .. } = inspected;
    [
        format!("WAL of {}", dir.id),
        format!("segments  {} ({range}), {unused} unused files", report.segments),
        format!("batches   {}, last {last_batch}, recorded as synced up to {synced_batch}", report.batches),
        format!("entries   {}", report.entries),
        format!("tail      {}", describe_tail(inspected)),
    ]
    .join("\n")
}

fn shard_json(shard: &RecoveredShard) -> Value {
    let RecoveredShard { state, entries, .. } = shard;
    json!({
        "kind": "shard", "shard": state.shard.to_string(), "generation": state.generation.0,
        "state": row::state_name(state.state), "term": state.hard.term,
        "vote": state.hard.vote.map(|vote| vote.to_string()), "compacted_index": state.compacted_index,
        "compacted_term": state.compacted_term, "flushed": state.flushed_index, "entries": entries.len(),
        "first": entries.first().map(|entry| entry.index), "last": entries.last().map(|entry| entry.index),
    })
}

fn shards_table(shards: &[RecoveredShard]) -> Table {
    let names = ["shard", "state", "term", "vote", "compacted_index", "first", "last", "entries", "flushed"];
    let mut table = table(names);
    for shard in shards.iter().map(shard_json) {
        table.add_row(names.map(|name| unquoted(&shard[name])));
    }
    table
}

fn parse_shard(text: &str) -> Result<ShardId, String> {
    text.parse().map(ShardId).or_else(|_| text.parse())
}
