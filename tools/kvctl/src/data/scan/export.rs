//! `kvctl export`.

use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use bytesize::ByteSize;
use clap::Args;
use indicatif::ProgressBar;
use ringkv::ReadLevel;
use ringkv::scan::Scan;
use ringkv_backup::export::pin;
use ringkv_backup::line::Line;
use ringkv_backup::manifest::Level;
use ringkv_files::{Output, Replacement};
use ringkv_process::errln;
use serde_json::json;

use super::{RangeArgs, RowTimes, progress_bar};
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
    let client = &range.target.connect().await?;
    let pinned = match args.live || range.level != ReadLevel::default() {
        true => None,
        false if args.require_snapshot => Some((range.require_snapshot(client).await?, Level::Snapshot)),
        false => pin(client, range.target.name()?, range.part, &TerminalReporter::without_bar()).await?,
    };
    let times = &RowTimes::new(client, pinned.is_some());
    let Some((snapshot, level)) = pinned else {
        return write(&args, range.start_scan(client).await?, times, Level::Scan).await;
    };
    let scan = snapshot.scan(range.bounds.range());
    let written = write(&args, range.configure(scan), times, level).await;
    let _ends_with_its_lease = snapshot.release().await;
    written
}

async fn write(args: &ExportArgs, scan: Scan, times: &RowTimes, level: Level) -> anyhow::Result<ExitCode> {
    let cluster = &args.range.target.cluster;
    let is_stdout = args.file == Path::new("-");
    let name = if is_stdout { "standard output".to_owned() } else { args.file.display().to_string() };
    let output = (!is_stdout).then(|| Output::open(&args.file)).transpose();
    let output = output.with_context(|| format!("cannot write the export to {name}"))?;
    let is_file = matches!(output, Some(Output::File(_)));
    let bar = match is_stdout && io::stdout().is_terminal() {
        true => ProgressBar::hidden(),
        false => progress_bar(None, "{spinner} exported {msg}, {bytes} ({bytes_per_sec})"),
    };
    let exported = match output {
        None => export(scan, times, io::stdout(), bar).await,
        Some(Output::Stream(stream)) => export(scan, times, stream, bar).await,
        Some(Output::File(replacement)) => replace_file(scan, times, replacement, bar).await,
    };
    let Totals { keys, bytes } = exported.with_context(|| format!("cannot complete the export to {name}"))?;
    let json = json!({ "keys": keys, "bytes": bytes, "level": level });
    let text = format!("exported {} with {}", count(keys, "key"), ByteSize(bytes));
    // Any target but a regular file may be standard output, which must have only the lines.
    match (is_file, cluster.json) {
        (true, _) => print_result(cluster, json, text),
        (false, true) => errln!("{json}"),
        (false, false) => errln!("kvctl: {text}"),
    }
    // An export that has not got its snapshot may hold only a part of a transaction.
    Ok(ExitCode::from(if level == Level::Shard { crate::EXIT_UNDERREPLICATED } else { 0 }))
}

/// Completes `replacement`, or deletes it after an error or Ctrl-C, so that the file never holds an incomplete export.
async fn replace_file(
    scan: Scan,
    times: &RowTimes,
    replacement: Replacement,
    bar: ProgressBar,
) -> anyhow::Result<Totals> {
    let totals = tokio::select! {
        exported = export(scan, times, replacement.file(), bar) => exported?,
        Ok(()) = tokio::signal::ctrl_c() => return Err(crate::manage::wait::interrupted()),
    };
    replacement.finish()?;
    Ok(totals)
}

async fn export(mut scan: Scan, times: &RowTimes, out: impl Write, bar: ProgressBar) -> anyhow::Result<Totals> {
    let mut out = BufWriter::with_capacity(256 << 10, out);
    let mut totals = Totals { keys: 0, bytes: 0 };
    while let Some(page) = scan.next_page().await? {
        let read_at = times.snapshot_at.unwrap_or_else(Instant::now);
        for row in &page.rows {
            Line::new(row, false).with_expiry(&times.clock, read_at).await?.write(&mut out)?;
            totals.bytes += (row.key.len() + row.value.len()) as u64;
        }
        totals.keys += page.key_count();
        bar.set_message(count(totals.keys, "key"));
        bar.set_position(totals.bytes);
    }
    out.flush()?;
    Ok(totals)
}
