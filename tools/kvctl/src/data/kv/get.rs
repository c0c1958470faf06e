//! The `get` subcommand, with its read level.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use clap::Args;
use ringkv::ReadLevel;
use ringkv::internal::ClientExt;
use ringkv_wire::value::ttl_to_ms;
use serde_json::json;

use super::eventual::{Flags, Keyspace, ReadFlags, ViaFlag, first_set};
use super::{KeyArgs, not_found, value_json};

/// The arguments of `kvctl get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    #[command(flatten)]
    pub(super) key: KeyArgs,
    /// Consistency of the read: linearizable, read-index, bounded:TIME (at most that old, such as bounded:200ms), or
    /// any (of any age, even without a majority). A follower may serve the last two, and --json then shows the store
    /// and the staleness [default: linearizable].
    #[arg(long, visible_alias = "read-level", value_name = "LEVEL")]
    level: Option<ReadLevel>,
    /// Prefer a replica in this rack, at the levels that a follower may serve.
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    #[command(flatten)]
    read: ReadFlags,
    #[command(flatten)]
    via: ViaFlag,
}

/// Runs `kvctl get`.
pub(super) async fn run(args: GetArgs) -> anyhow::Result<ExitCode> {
    let GetArgs { key: KeyArgs { key, target }, level, rack, read, via } = args;
    let client = target.cluster.client(target.name()?, rack.as_deref()).await?;
    let strong_flag = first_set([("--level", level.is_some()), ("--rack", rack.is_some())]);
    if let Some(keyspace) =
        Keyspace::find(&client, &target, Flags { read, via, ..Flags::default() }, strong_flag).await?
    {
        return keyspace.get(&key).await;
    }
    let map = client.map().await?;
    let level = level.unwrap_or_default();
    if let Some(rack) = rack.filter(|rack| map.nodes.iter().all(|node| node.rack != *rack)) {
        ringkv_process::errln!("kvctl: no node is in rack {rack:?}, so --rack has no effect; see `kvctl node list`");
    }
    let (found, source) = client.get(key).read_level(level).with_source().await?;
    // The source of a stale read matters for an absent key too.
    if target.cluster.json && (found.is_some() || level.allows_stale()) {
        let mut object = found.as_ref().map_or_else(|| json!({ "value": null }), value_json);
        if level.allows_stale() {
            object["store"] = json!(source.store.to_string());
            object["staleness_ms"] = json!(source.staleness.map(ttl_to_ms));
        }
        crate::print_or_exit(object);
    }
    let Some(value) = found else { return Ok(not_found()) };
    if !target.cluster.json {
        print_value(&value, &target.cluster);
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the bytes of a value. A newline is added only on a terminal and in the shell.
pub(super) fn print_value(value: &[u8], cluster: &crate::ClusterArgs) {
    let mut out = io::stdout().lock();
    let end: &[u8] = if out.is_terminal() || cluster.is_in_shell() { b"\n" } else { b"" };
    crate::exit_unless_written(out.write_all(value).and_then(|()| out.write_all(end)).and_then(|()| out.flush()));
}
