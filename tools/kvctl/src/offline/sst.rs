//! `kvctl sst`: prints statistics and records of SSTables, and verifies them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use ringkv_process::errln;
use ringkv_shard::data_dir::{IDENTITY_FILE, parse_store_dir};
use ringkv_storage::engine::TABLES_DIR;
use ringkv_storage::error::{DiskError, StorageError};
use serde_json::json;

use super::Corruption;
use super::data_dir::{self, LockMode};
use super::tables::{OpenTable, Record, StoreTables, TableFile, display_key, list_store_tables, standalone_table};
use crate::output::table;
use crate::print_or_exit;

/// Read-only SSTable commands. They exit with 4 if a table or a manifest is corrupt.
#[derive(Debug, Subcommand)]
pub enum SstCommand {
    /// Show each table's position in its tree, its entry counts and its sizes. Reads every block, to count the blocks
    /// per compression codec.
    Stats(SstArgs),
    /// Print each table's records in key order. Corrupt blocks are reported and skipped.
    ///
    /// A table that a shard has inherited in a split also holds outdated keys of the shard's sibling.
    Dump {
        #[command(flatten)]
        args: SstArgs,
        /// Also print the values.
        #[arg(long)]
        values: bool,
        /// Print at most N records.
        #[arg(long, default_value_t = u64::MAX, hide_default_value = true, value_name = "N")]
        limit: u64,
    },
    /// Verify whole tables, and report each corrupt block with its key range.
    Verify(SstArgs),
}

/// Arguments that select tables.
#[derive(Debug, Clone, Args)]
pub struct SstArgs {
    /// Table files, store directories or data directories. For a directory, the node must be stopped.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

/// The selected tables. While this value exists, no node can open the selected directories.
struct Tables {
    files: Vec<TableFile>,
    /// Corruption found so far, in manifests and tables.
    corruptions: Vec<Corruption>,
    _locks: Vec<File>,
}

/// Runs `kvctl sst`.
pub async fn run(command: SstCommand) -> anyhow::Result<ExitCode> {
    match command {
        SstCommand::Stats(args) => stats(&args).await,
        SstCommand::Dump { args, values, limit } => dump(&args, values, limit).await,
        SstCommand::Verify(args) => verify(&args).await,
    }
}

impl Tables {
    async fn find(args: &SstArgs) -> anyhow::Result<Tables> {
        let mut tables = Tables { files: Vec::new(), corruptions: Vec::new(), _locks: Vec::new() };
        for path in &args.paths {
            let canonical = path.canonicalize().with_context(|| path.display().to_string())?;
            if canonical.is_file() {
                tables.files.push(standalone_table(path)?);
                continue;
            }
            let (data, stores) = match canonical.join(IDENTITY_FILE).exists() {
                true => (canonical.as_path(), stores_in(path)?),
                false => {
                    (canonical.parent().context("the file system root is not a store directory")?, vec![path.clone()])
                }
            };
            tables._locks.extend(data_dir::lock_data_dir(data, LockMode::Shared)?);
            for store in stores {
                if !store.join(TABLES_DIR).is_dir() {
                    bail!("{} is not a table file, a store with tables, or a data directory", store.display());
                }
                let StoreTables { files, error, .. } = list_store_tables(&store).await?;
                for file in files {
                    // A stop in the middle of a flush, a compaction or a transfer leaves a part of a table.
                    if error.is_none() && file.listed().is_none() && !is_complete(&file).await {
                        let path = file.display_path();
                        errln!("kvctl: skipping the unfinished table {path}, which the manifest does not list");
                    } else {
                        tables.files.push(file);
                    }
                }
                tables.corruptions.extend(error.map(|error| Corruption::from_error(&store, error)).transpose()?);
            }
        }
        Ok(tables)
    }

    /// Opens table `at` and records any corruption. Returns `None` if the table is too corrupt to open.
    async fn open(&mut self, at: usize) -> anyhow::Result<Option<OpenTable>> {
        let table = self.files[at].open().await;
        Ok(match table {
            Ok(table) => {
                let root = &self.files[at].root;
                self.corruptions
                    .extend(table.metadata_error().map(|error| Corruption::from_error(root, error)).transpose()?);
                Some(table)
            }
            Err(error) => {
                self.corruptions.push(table_corruption(&self.files[at], error)?);
                None
            }
        })
    }

    /// Prints the recorded corruption and returns the exit code.
    fn finish(&self, json: bool) -> ExitCode {
        for corruption in &self.corruptions {
            if json { print_or_exit(corruption.to_json()) } else { print_or_exit(corruption) }
        }
        if self.corruptions.is_empty() { ExitCode::SUCCESS } else { Corruption::exit_code() }
    }
}

async fn is_complete(file: &TableFile) -> bool {
    let Ok(table) = file.open().await else { return false };
    table.verify().await.is_ok()
}

fn stores_in(data: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut stores = Vec::new();
    for entry in std::fs::read_dir(data).with_context(|| data.display().to_string())? {
        let path = entry?.path();
        let named = path.file_name().and_then(|name| parse_store_dir(name.to_str()?)).is_some();
        stores.extend(named.then_some(path));
    }
    stores.sort();
    Ok(stores)
}

async fn stats(args: &SstArgs) -> anyhow::Result<ExitCode> {
    let columns = [
        ("tree", "tree"),
        ("level", "level"),
        ("run", "run"),
        ("newer_runs", "newer runs"),
        ("format", "format"),
        ("entries", "entries"),
        ("tombstones", "tombst."),
        ("expiring", "expiring"),
        ("bytes", "bytes"),
        ("blocks", "blocks"),
        ("compression", "compression"),
        ("index_bytes_per_key", "index B/key"),
        ("filter_bits_per_key", "filter bits/key"),
        ("bytes_per_data_byte", "size ratio"),
        ("smallest_key", "smallest key"),
        ("largest_key", "largest key"),
    ];
    let mut tables = Tables::find(args).await?;
    let mut output = table(["file"].into_iter().chain(columns.map(|(_, title)| title)));
    for at in 0..tables.files.len() {
        let Some(table) = tables.open(at).await? else { continue };
        let file = &tables.files[at];
        let mut stats = table.stats();
        stats["kind"] = json!("table");
        stats["file"] = json!(file.display_path());
        let listed = file.listed();
        stats["tree"] = json!(listed.map(|listed| listed.shard.to_string()));
        stats["level"] = json!(listed.map(|listed| listed.entry.level));
        stats["run"] = json!(listed.map(|listed| listed.entry.run));
        stats["newer_runs"] = json!(listed.map(|listed| listed.newer_runs));
        let (compression, unreadable) = table.compression_counts().await;
        stats["compression"] = json!(compression);
        for (number, error) in unreadable {
            tables.corruptions.push(block_corruption(file, &table, number, error)?);
        }
        if args.json {
            print_or_exit(stats);
            continue;
        }
        let short = Path::new(&file.display_path()).file_name().map(|name| name.to_string_lossy().into_owned());
        let cells = columns.map(|(name, _)| match name {
            "compression" => compression.to_string(),
            name => super::unquoted(&stats[name]),
        });
        output.add_row(short.into_iter().chain(cells));
    }
    if !args.json {
        print_or_exit(output);
    }
    Ok(tables.finish(args.json))
}

async fn dump(args: &SstArgs, values: bool, limit: u64) -> anyhow::Result<ExitCode> {
    let mut tables = Tables::find(args).await?;
    let mut remaining = limit;
    for at in 0..tables.files.len() {
        if remaining == 0 {
            break;
        }
        let Some(table) = tables.open(at).await? else { continue };
        let file = tables.files[at].display_path();
        let mut blocks = table.blocks();
        if !args.json {
            print_or_exit(&file);
        }
        while let Some((number, records)) = blocks.next().await.filter(|_| remaining > 0) {
            match records {
                Ok(records) => {
                    let wanted = records.iter().take(usize::try_from(remaining).unwrap_or(usize::MAX));
                    remaining -= wanted.len() as u64;
                    wanted.for_each(|record| print_or_exit(format_record(record, &file, values, args.json)));
                }
                Err(error) => tables.corruptions.push(block_corruption(&tables.files[at], &table, number, error)?),
            }
        }
    }
    Ok(tables.finish(args.json))
}

fn format_record(record: &Record, file: &str, values: bool, as_json: bool) -> String {
    let key = display_key(record.tree_key());
    let Record { version, value, .. } = record;
    let kind = if value.is_some() { "value" } else { "tombstone" };
    let bytes = value.as_ref().map_or(0, |v| v.len());
    let content = value.as_ref().filter(|_| values).map(|value| value.escape_ascii().to_string());
    let details = super::objects::record_details(record);
    let expiry_ms = record.as_sst_record().expires().then_some(record.expiry_ms);
    if as_json {
        let mut object = json!({ "kind": kind, "file": file, "key": key, "version": version, "value_bytes": bytes });
        let optional = [("expiry_ms", json!(expiry_ms)), ("value", json!(content)), ("object", json!(details))];
        for (name, value) in optional.into_iter().filter(|(_, value)| !value.is_null()) {
            object[name] = value;
        }
        return object.to_string();
    }
    let content = content.map_or_else(String::new, |content| format!("  {content}"));
    let expiry = expiry_ms.map_or_else(String::new, |ms| format!("  expires at {ms} ms"));
    let details = details.map_or_else(String::new, |details| format!("  object {details}"));
    format!("{version:>12} {kind:<9} {bytes:>8}  {key}{expiry}{details}{content}")
}

async fn verify(args: &SstArgs) -> anyhow::Result<ExitCode> {
    let mut tables = Tables::find(args).await?;
    let mut entries = 0;
    for at in 0..tables.files.len() {
        let Some(table) = tables.open(at).await? else { continue };
        entries += table.entries_and_versions().0;
        let Err(first) = table.verify().await else { continue };
        let corrupt = corrupt_blocks(&tables.files[at], &table).await?;
        // If no block, index or filter is corrupt by itself, the table is inconsistent. Report the verifier's error.
        let table_level = (corrupt.is_empty() && table.metadata_error().is_none())
            .then(|| Corruption::from_error(&tables.files[at].root, first))
            .transpose()?;
        tables.corruptions.extend(corrupt.into_iter().map(|(_, corruption)| corruption).chain(table_level));
    }
    let count = tables.files.len();
    let corrupt = tables.corruptions.len();
    if args.json {
        print_or_exit(json!({ "kind": "verified", "tables": count, "entries": entries, "corruptions": corrupt }));
    } else {
        print_or_exit(format_args!("{count} tables, {entries} entries, {corrupt} corruptions"));
    }
    Ok(tables.finish(args.json))
}

/// Builds the report for a table that cannot be opened, with the key range from the manifest.
pub(super) fn table_corruption(file: &TableFile, error: StorageError) -> anyhow::Result<Corruption> {
    let error = match error {
        StorageError::Disk(DiskError::NotFound { path }) if file.listed().is_some() => {
            let expected = "a table listed in the manifest".to_owned();
            StorageError::Corruption { path, offset: 0, expected, got: "no file".to_owned() }
        }
        other => other,
    };
    let corruption = Corruption::from_error(&file.root, error)?;
    Ok(Corruption { key_range: file.key_range(), ..corruption })
}

/// Returns the number and report of each unreadable block of a table.
pub(super) async fn corrupt_blocks(file: &TableFile, table: &OpenTable) -> anyhow::Result<Vec<(usize, Corruption)>> {
    let mut corrupt = Vec::new();
    let mut blocks = table.blocks();
    while let Some((number, records)) = blocks.next().await {
        if let Err(error) = records {
            corrupt.push((number, block_corruption(file, table, number, error)?));
        }
    }
    Ok(corrupt)
}

/// Builds the report for one corrupt block, with the block's key range.
fn block_corruption(
    file: &TableFile,
    table: &OpenTable,
    number: usize,
    error: StorageError,
) -> anyhow::Result<Corruption> {
    let corruption = Corruption::from_error(&file.root, error)?;
    Ok(Corruption { key_range: Some(table.block_key_range(number)), ..corruption })
}
