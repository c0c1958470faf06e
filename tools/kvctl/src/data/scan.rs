//! The subcommands that read or write many keys: `scan`, `export` and `import`.

mod export;
mod import;

use std::io::{self, BufWriter, Write};
use std::process::ExitCode;
use std::time::Instant;

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use ringkv::scan::{Row, Scan, ScanToken};
use ringkv::snapshot::Snapshot;
use ringkv::{Client, KeyRange, Part, ReadLevel};
use ringkv_backup::clock::Clock;
use ringkv_backup::export::require_snapshot;
use ringkv_backup::line::Line;
use ringkv_process::errln;
use serde_json::json;

use crate::cli::words::key_word;
use crate::data::kv::KeyspaceArgs;
use crate::data::notation::{Key, key_parser};
use crate::output::{progress_bar, write_escaped};
use crate::{ClusterArgs, exit_unless_written};

/// The subcommands that work on many keys.
#[derive(Debug, Subcommand)]
pub enum ScanCommand {
    /// Print the keys of a range or with a prefix, in ascending order, with their values.
    ///
    /// Each line has a key, a tab and the value. Backslashes, control characters and bytes that are not UTF-8 are
    /// escaped. With --json, each line is an object that also has the version and the TTL.
    /// An eventual keyspace has no key order, and a line for each sibling or element.
    ///
    /// All commands accept a key as it is printed here, and `put --format escaped` accepts the value.
    ///
    /// Exit code: 0 even if no key matches, 2 if the arguments are invalid or the scan failed.
    Scan(ScanArgs),
    /// Write keys with their values and expiries as JSON lines, which `import` reads.
    ///
    /// A strong keyspace is read from a snapshot. If none can be taken, the command says so, and reads each shard at an
    /// instant of its own.
    ///
    /// Exit code: 0 if the export is complete, 2 if it failed, 8 if it is complete but got no snapshot, 9 if the token
    /// lacks a grant. A file is replaced only by a complete export.
    Export(export::ExportArgs),
    /// Set the keys of a file of JSON lines, as `export` writes it. Existing keys are overwritten.
    #[command(after_help = import::HELP)]
    Import(import::ImportArgs),
}

/// The arguments that bound a range of keys.
#[derive(Debug, Args)]
pub struct Bounds {
    /// Only the keys that start with this text, or with the parts of this tuple.
    #[arg(long, conflicts_with_all = ["start", "end"], value_parser = key_parser())]
    pub prefix: Option<Key>,
    /// Only the keys from this one on.
    #[arg(long, value_name = "KEY", value_parser = key_parser())]
    start: Option<Key>,
    /// Only the keys before this one.
    #[arg(long, value_name = "KEY", value_parser = key_parser())]
    end: Option<Key>,
}

/// The arguments that select the keys of a scan.
#[derive(Debug, Args)]
struct RangeArgs {
    #[command(flatten)]
    bounds: Bounds,
    /// Read only the I-th of N equal parts of the hash ring, so that N processes share the work. Each part that
    /// takes a snapshot has an instant of its own.
    #[arg(long, value_name = "I/N", default_value_t)]
    part: Part,
    /// Read one shard after the other, instead of in key order. This is cheaper with many shards.
    #[arg(long)]
    unordered: bool,
    /// Consistency of each page: linearizable, read-index, bounded:TIME or any, as for `kvctl get`.
    #[arg(long, default_value_t, value_name = "LEVEL")]
    level: ReadLevel,
    #[command(flatten)]
    target: KeyspaceArgs,
}

/// The arguments of `kvctl scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    /// Stop after this many keys, and print a token for --resume to standard error if more may follow.
    #[arg(long, value_name = "KEYS")]
    limit: Option<u64>,
    /// Continue an earlier scan with the same keyspace, range, part and order.
    #[arg(long, value_name = "TOKEN")]
    resume: Option<ScanToken>,
    /// Read the keys of one instant. This pauses the writes of the keyspace's pool briefly.
    #[arg(long, conflicts_with_all = ["resume", "level"])]
    snapshot: bool,
    /// Print the keys in descending order.
    #[arg(long)]
    reverse: bool,
    /// Leave out the values.
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys.
    #[arg(long)]
    count: bool,
    #[command(flatten)]
    range: RangeArgs,
}

impl ScanCommand {
    /// Returns the connection options.
    pub(crate) fn cluster_args(&self) -> &ClusterArgs {
        match self {
            ScanCommand::Scan(ScanArgs { range, .. }) | ScanCommand::Export(export::ExportArgs { range, .. }) => {
                &range.target.cluster
            }
            ScanCommand::Import(args) => &args.target.cluster,
        }
    }

    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            ScanCommand::Scan(args) => scan(args).await,
            ScanCommand::Export(args) => export::run(args).await,
            ScanCommand::Import(args) => import::run(args).await,
        }
    }
}

impl Bounds {
    /// Returns the name of an option whose value is empty, as from an unset variable.
    pub fn empty_option(&self) -> Option<&'static str> {
        let options = [("--prefix", &self.prefix), ("--start", &self.start), ("--end", &self.end)];
        options.into_iter().find_map(|(name, key)| key.as_ref()?.as_bytes().is_empty().then_some(name))
    }

    /// Returns the range, which has all keys if no bound is given.
    pub fn range(&self) -> KeyRange {
        let start = self.start.as_ref().map_or(&[][..], |start| start.as_bytes());
        match (&self.prefix, &self.end) {
            (Some(prefix), _) => prefix.as_prefix(),
            (None, Some(end)) => KeyRange::new(start, end.as_bytes()),
            (None, None) => KeyRange::starting_at(start),
        }
    }
}

/// What a scan needs to tell when its keys expire.
struct RowTimes {
    clock: Clock,
    /// The TTLs of a snapshot count from its instant, and those of a live scan from the read of each page.
    snapshot_at: Option<Instant>,
}

impl RowTimes {
    /// With `has_snapshot`, the caller must just have taken that.
    fn new(client: &Client, has_snapshot: bool) -> RowTimes {
        RowTimes { clock: Clock::new(client), snapshot_at: has_snapshot.then(Instant::now) }
    }
}

impl RangeArgs {
    async fn start_scan(&self, client: &Client) -> anyhow::Result<Scan> {
        Ok(self.configure(ringkv::internal::scan_any_mode(client, self.bounds.range()).await?))
    }

    async fn require_snapshot(&self, client: &Client) -> anyhow::Result<Snapshot> {
        require_snapshot(client, self.target.name()?, self.part).await
    }

    fn configure(&self, scan: Scan) -> Scan {
        let scan = scan.part(self.part.index(), self.part.count());
        let scan = if self.level == ReadLevel::default() { scan } else { scan.read_level(self.level) };
        if self.unordered { scan.unordered() } else { scan }
    }
}

async fn scan(args: ScanArgs) -> anyhow::Result<ExitCode> {
    let client = &args.range.target.connect().await?;
    let printed = if args.snapshot {
        let snapshot = args.range.require_snapshot(client).await?;
        let printed = print_rows(&args, client, args.range.configure(snapshot.scan(args.range.bounds.range()))).await;
        snapshot.release().await?;
        printed
    } else {
        print_rows(&args, client, args.range.start_scan(client).await?).await
    };
    exit_unless_written(printed?);
    Ok(ExitCode::SUCCESS)
}

/// Prints the rows of `scan`. The inner error is that of standard output.
async fn print_rows(args: &ScanArgs, client: &Client, scan: Scan) -> anyhow::Result<io::Result<()>> {
    let is_json = args.range.target.cluster.json;
    let times = RowTimes::new(client, args.snapshot);
    let mut token = args.resume.clone();
    let mut scan = scan.limit(args.limit.unwrap_or(u64::MAX));
    if args.keys_only || args.count {
        scan = scan.keys_only();
    }
    if args.reverse {
        scan = scan.reverse();
    }
    if let Some(token) = token.take() {
        scan = scan.resume(token);
    }
    let bar = if args.count { progress_bar(None, "{spinner} {human_pos} keys") } else { ProgressBar::hidden() };
    let mut out = BufWriter::new(io::stdout());
    let mut keys = 0;
    let ended = loop {
        let page = match scan.next_page().await {
            Ok(Some(page)) => page,
            ended => break ended,
        };
        if !args.count {
            let read_at = times.snapshot_at.unwrap_or_else(Instant::now);
            for row in &page.rows {
                let written = if is_json {
                    Line::detailed(row, args.keys_only).with_expiry(&times.clock, read_at).await?.write(&mut out)
                } else {
                    write_row(row, args.keys_only, &mut out)
                };
                if written.is_err() {
                    return Ok(written);
                }
            }
            if let Err(error) = out.flush() {
                return Ok(Err(error));
            }
        }
        keys += page.key_count() as u64;
        token = page.resume_token();
        bar.set_position(keys);
    };
    drop(bar);
    if args.count && ended.is_ok() {
        crate::print_or_exit(if is_json { json!({ "keys": keys }) } else { json!(keys) });
    }
    match token.filter(|_| Some(keys) == args.limit || (ended.is_err() && !args.count)) {
        // The snapshot ends with this process.
        Some(_) if args.snapshot => {}
        Some(token) if is_json => errln!("{}", json!({ "resume": token.to_string() })),
        Some(token) => errln!("kvctl: more keys may follow; continue with --resume {token}"),
        None => {}
    }
    ended?;
    Ok(Ok(()))
}

fn write_row(row: &Row, keys_only: bool, out: &mut impl Write) -> io::Result<()> {
    out.write_all(key_word(&row.key).as_bytes())?;
    if !keys_only {
        out.write_all(b"\t")?;
        write_escaped(&row.value, out)?;
    }
    out.write_all(b"\n")
}
