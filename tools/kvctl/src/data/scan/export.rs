//! `kvctl export`.

use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use bytesize::ByteSize;
use clap::Args;
use indicatif::ProgressBar;
use ringkv::ReadLevel;
use ringkv::scan::Scan;
use ringkv_backup::cluster::{pin_for_export, require_snapshot};
use ringkv_backup::line::Line;
use ringkv_backup::manifest::Level;
use ringkv_process::errln;
use serde_json::json;

use super::{RangeArgs, progress_bar};
use crate::backup::TerminalReporter;
use crate::output::{count, print_result};

/// The arguments of `kvctl export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The file to write; `-` is standard output.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Read the live data without a snapshot, which needs only the right to read the keyspace. Any --level other
    /// than the default implies --live.
    #[arg(long)]
    live: bool,
    /// Fail if no snapshot can be taken. Otherwise the export may then tear a transaction, and exits with 8.
    #[arg(long, conflicts_with_all = ["live", "level"])]
    require_snapshot: bool,
    #[command(flatten)]
    pub(super) range: RangeArgs,
}

/// The number of exported keys, and the bytes of their keys and values.
struct Totals {
    keys: usize,
    bytes: u64,
}

pub async fn run(args: ExportArgs) -> anyhow::Result<ExitCode> {
    let range = &args.range;
    let pinned = match args.live || range.level != ReadLevel::default() {
        true => None,
        false if args.require_snapshot => {
            Some((require_snapshot(&range.target.connect().await?, range.target.name()?).await?, Level::Snapshot))
        }
        false => {
            pin_for_export(&range.target.connect().await?, range.target.name()?, &TerminalReporter::without_bar())
                .await?
        }
    };
    let Some((snapshot, level)) = pinned else { return write(&args, range.start_scan().await?, Level::Scan).await };
    let scan = snapshot.scan(range.bounds.range());
    let written = write(&args, range.configure(scan), level).await;
    let _ends_with_its_lease = snapshot.release().await;
    written
}

async fn write(args: &ExportArgs, scan: Scan, level: Level) -> anyhow::Result<ExitCode> {
    let cluster = &args.range.target.cluster;
    // The file behind a symbolic link is replaced, unless the link names an open descriptor, as /dev/stdout does.
    let is_descriptor = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"].iter().any(|dir| args.file.starts_with(dir));
    let path = fs::canonicalize(&args.file).ok().filter(|_| !is_descriptor).unwrap_or_else(|| args.file.clone());
    let is_file = fs::symlink_metadata(&path).map_or(true, |metadata| metadata.is_file());
    let is_stdout = args.file == Path::new("-");
    let bar = match is_stdout && io::stdout().is_terminal() {
        true => ProgressBar::hidden(),
        false => progress_bar(None, "{spinner} exported {msg}, {bytes} ({bytes_per_sec})"),
    };
    let exported = match (is_stdout, is_file) {
        (true, _) => export(scan, io::stdout(), bar).await,
        (false, true) => replace_file(scan, &path, bar).await,
        // A rename would replace the device, pipe or dangling link itself. Truncating would erase a redirected output.
        (false, false) => {
            async { export(scan, File::options().append(true).create(true).open(&path)?, bar).await }.await
        }
    };
    let is_closed = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    if exported.as_ref().is_err_and(|error| error.downcast_ref().is_some_and(is_closed)) {
        return Ok(ExitCode::SUCCESS);
    }
    let name = if is_stdout { "standard output".to_owned() } else { args.file.display().to_string() };
    let Totals { keys, bytes } = exported.with_context(|| format!("cannot complete the export to {name}"))?;
    let json = json!({ "keys": keys, "bytes": bytes, "level": level });
    let text = format!("exported {} with {}", count(keys, "key"), ByteSize(bytes));
    // Any target but a regular file may be standard output, which must have only the lines.
    match (is_file && !is_stdout, cluster.json) {
        (true, _) => print_result(cluster, json, text),
        (false, true) => errln!("{json}"),
        (false, false) => errln!("kvctl: {text}"),
    }
    // An export that has not got its snapshot may hold only a part of a transaction.
    Ok(ExitCode::from(if level == Level::Shard { crate::EXIT_UNDERREPLICATED } else { 0 }))
}

/// Exports to a temporary file and renames it, so that `path` never holds an incomplete export.
async fn replace_file(scan: Scan, path: &Path, bar: ProgressBar) -> anyhow::Result<Totals> {
    let partial = path.with_added_extension(format!("{}.partial", std::process::id()));
    let file = File::create(&partial)?;
    let replace = async {
        if let Ok(old) = fs::metadata(path) {
            file.set_permissions(old.permissions())?;
        }
        let totals = export(scan, &file, bar).await?;
        file.sync_all()?;
        fs::rename(&partial, path)?;
        Ok(totals)
    };
    let replaced = tokio::select! {
        replaced = replace => Some(replaced),
        Ok(()) = tokio::signal::ctrl_c() => None,
    };
    let _renamed_on_success = fs::remove_file(&partial);
    replaced.unwrap_or_else(|| Err(crate::manage::wait::interrupted()))
}

async fn export(mut scan: Scan, out: impl Write, bar: ProgressBar) -> anyhow::Result<Totals> {
    let mut out = BufWriter::with_capacity(256 << 10, out);
    let mut totals = Totals { keys: 0, bytes: 0 };
    while let Some(page) = scan.next_page().await? {
        for row in &page.rows {
            Line::new(row, false).write(&mut out)?;
            totals.bytes += (row.key.len() + row.value.len()) as u64;
        }
        totals.keys += page.key_count();
        bar.set_message(count(totals.keys, "key"));
        bar.set_position(totals.bytes);
    }
    out.flush()?;
    Ok(totals)
}
