//! `kvctl watch`: prints the writes to a key, a prefix or a range as JSON lines.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use futures_util::TryStreamExt;
use ringkv::internal::{Detail, ErrorExt};
use ringkv::scan::Row;
use ringkv::watch::{Cursor, Event, Watch};
use ringkv::{Client, Error, ErrorKind, KeyRange, Part};
use ringkv_backup::line::Line;
use ringkv_process::errln;
use ringkv_wire::limits::KEY_BYTES_MAX;
use serde_json::{Value, json};

use crate::EXIT_REFUSED;
use crate::cli::times::parse_duration;
use crate::data::kv::KeyspaceArgs;
use crate::data::notation::{Key, key_parser};
use crate::data::scan::Bounds;

/// Exit code of a watch whose next changes are no longer kept.
const EXIT_COMPACTED: u8 = 7;

pub const EXIT_CODES: &str = "\
Exit codes:
  0    --limit or --for was reached
  1    the keyspace does not record its changes
  2    invalid arguments or cursor, the cluster cannot be reached at the start, or the keyspace was dropped
  7    the changes after the cursor are no longer kept
  130  interrupted with Ctrl-C";

#[derive(Debug, clap::Args)]
pub struct WatchArgs {
    /// The key to watch [default: all keys].
    #[arg(conflicts_with_all = ["prefix", "start", "end"], value_parser = key_parser())]
    key: Option<Key>,
    #[command(flatten)]
    bounds: Bounds,
    /// Watch only the I-th of N equal parts of the hash ring, so that N consumers share the changes.
    #[arg(long, value_name = "I/N", default_value_t)]
    part: Part,
    /// Resume after a cursor that a watch of the same keys and part has printed [default: start now].
    #[arg(long)]
    cursor: Option<Cursor>,
    /// Exit after this many events. With 0, the command only prints a cursor.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Exit after this time, e.g. 30s.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    pub(crate) target: KeyspaceArgs,
}

impl WatchArgs {
    fn range(&self) -> Result<KeyRange, Error> {
        match self.key.as_ref().map(Key::as_bytes) {
            Some(key) if (1..=KEY_BYTES_MAX).contains(&key.len()) => Ok(KeyRange::key(key)),
            Some(key) => Err(Detail::KeySize { bytes: key.len() }.into()),
            None => Ok(self.bounds.range()),
        }
    }
}

/// Runs `kvctl watch`.
pub async fn run(args: WatchArgs) -> anyhow::Result<ExitCode> {
    let (code, error) = match watch(&args.target.connect_strong("watch").await?, &args).await {
        Ok(()) => return Ok(ExitCode::SUCCESS),
        Err(error) if error.kind() == ErrorKind::Compacted => (EXIT_COMPACTED, error),
        Err(error) if let Some(Detail::WatchDisabled(_)) = error.detail() => (EXIT_REFUSED, error),
        Err(error) => return Err(error.into()),
    };
    errln!("kvctl: {error}");
    Ok(ExitCode::from(code))
}

async fn watch(client: &Client, args: &WatchArgs) -> Result<(), Error> {
    let start = client.watch(args.range()?).part(args.part.index(), args.part.count());
    let mut watch = match &args.cursor {
        Some(cursor) => start.resume(cursor).await?,
        None => start.await?,
    };
    print(&[], &watch.cursor());
    let Some(duration) = args.duration else { return follow(&mut watch, args.limit).await };
    tokio::time::timeout(duration, follow(&mut watch, args.limit)).await.unwrap_or_else(|_| {
        print(&[], &watch.cursor());
        Ok(())
    })
}

/// Prints events until there were `limit` of them.
async fn follow(watch: &mut Watch, limit: Option<u64>) -> Result<(), Error> {
    let mut printed = 0;
    while limit.is_none_or(|limit| printed < limit) {
        // A batch could pass the limit, and its cursor would then skip the rest.
        let events = match limit {
            None => watch.next_batch().await?.events,
            Some(_) => Vec::from_iter(watch.try_next().await?),
        };
        print(&events, &watch.cursor());
        printed += events.len() as u64;
    }
    Ok(())
}

fn print(events: &[Event], cursor: &Cursor) {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut lines = events.iter().map(event_json).chain([json!({"type": "cursor", "cursor": cursor.to_string()})]);
    crate::exit_unless_written(lines.try_for_each(|line| writeln!(out, "{line}")).and_then(|()| out.flush()));
}

fn event_json(event: &Event) -> Value {
    let removal = if event.is_expiry { "expire" } else { "delete" };
    let kind = if event.value.is_some() { "put" } else { removal };
    let value = event.value.clone().unwrap_or_default();
    let row = Row { key: event.key.clone(), value, version: event.version, ttl: event.ttl };
    let mut line = json!(Line::detailed(&row, event.value.is_none()));
    line["type"] = json!(kind);
    line["shard"] = json!(event.shard.to_string());
    line
}
