//! `kvctl cluster`: founds a cluster, and shows and changes its settings.

use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use bytesize::ByteSize;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringkv_admin::Admin;
use ringkv_admin::wait::repeat;
use ringkv_net::Dialer;
use ringkv_net::admin::AdminError;
use ringkv_wire::msg::admin::{Command, InitOptions, SettingsChange};
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, ShardState};
use ringkv_wire::ring::topology::{ClusterSettings, NodeInfo};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::cli::times::parse_duration;
use crate::manage::keyspace::{parse_replicas, parse_shards};
use crate::monitor::scope::{rack_cell, short_table};
use crate::output::{count, print_result, strings};
use crate::security::tls::founding::SecurityArgs;
use crate::security::tls::join;
use crate::{ClusterArgs, EXIT_UNFINISHED, refused};

/// The time limit of the founding command. The founder may wait 30 s for the other nodes.
const INIT_TIMEOUT: Duration = Duration::from_secs(80);
/// The time that the shards of a new cluster have to elect their leaders.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Found a cluster from the nodes that were started with `kvnode --seeds`. Run this once.
    ///
    /// Every seed must answer, and none may belong to a cluster. The command waits up to 15 s (--timeout-ms) for seeds
    /// that are still starting. The seed with the lowest address founds the cluster with all waiting nodes. Nodes that
    /// start later join by themselves. The command returns when every shard has a leader, and prints the nodes.
    ///
    /// For a secured cluster, pass --data-dir or --tls-dir. The command then writes the administrator's credential.
    ///
    /// Exit code: 0 if the cluster is ready, 1 if the command is refused, 2 if a seed cannot be reached, 3 if the
    /// cluster was founded but is not ready after 60 s, 5 if it may or may not have been founded.
    Init {
        /// Wait up to 30 s until this many nodes have contacted the founding seed [default: wait briefly].
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        nodes: Option<u32>,
        /// Replicas per shard of the keyspace `default`, from 1 to 9 [default: 3].
        #[arg(long, value_name = "N", value_parser = parse_replicas)]
        replicas: Option<u8>,
        /// Shards of the keyspace `default`, a power of two. Splits can raise it later [default: from the number of
        /// stores].
        #[arg(long, value_name = "N", value_parser = parse_shards)]
        shards: Option<u32>,
        #[command(flatten)]
        settings: SettingsArgs,
        #[command(flatten)]
        security: SecurityArgs,
    },
    /// Show the settings that apply to all nodes, or change those that are given.
    Settings(SettingsArgs),
    /// Confirm that the nodes' system clocks are right, after `kvctl status` has reported a `clock jump`.
    ///
    /// Nodes ignore a step of over 2 s until it is undone or confirmed. Confirming a step forward expires the keys,
    /// locks and tokens whose time it passes, for good. Without --yes, the command only shows the step.
    ///
    /// Exit code: 0 if all answering nodes follow their clocks, 1 without --yes or if only a minority has jumped, 5 if
    /// a store has not confirmed.
    AcceptClock {
        /// Take the step.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub struct SettingsArgs {
    /// Time for which a node must be down before its replicas are rebuilt elsewhere, from 1s to 1year, e.g. 90s. A
    /// new cluster has 10m.
    #[arg(long, value_name = "DURATION", value_parser = parse_millis)]
    replace_after: Option<u64>,
    /// Bytes per second that one node receives for new replicas: at least 64KiB, e.g. 200MB, or `unlimited`. A new
    /// cluster has `auto`: 8MiB per store of the node, and at least 64MiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    move_rate: Option<u64>,
    /// Whether the cluster splits large shards, and pools that have too few shards for its stores. A new cluster has
    /// `on`.
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    auto_split: Option<bool>,
    /// The mean shard size above which a pool splits by itself: at least 1MiB. A new cluster has 64GiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_split_size)]
    split_size: Option<u64>,
}

impl SettingsArgs {
    fn change(&self) -> SettingsChange {
        SettingsChange {
            replace_after_ms: self.replace_after,
            move_bytes_per_s: self.move_rate,
            paused: None,
            auto_split: self.auto_split,
            split_bytes: self.split_size,
        }
    }
}

fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("expected on or off"),
    }
}

pub fn parse_millis(text: &str) -> Result<u64, String> {
    let duration = parse_duration(text)?;
    u64::try_from(duration.as_millis()).map_err(|_| "the duration is too long".to_owned())
}

/// Parses a rate in bytes per second. `unlimited` is 0.
fn parse_rate(text: &str) -> Result<u64, String> {
    match text.trim_suffix("/s").parse() {
        _ if text == "unlimited" => Ok(0),
        _ if text == "auto" => Ok(ClusterSettings::MOVE_RATE_AUTO),
        Ok(ByteSize(0)) => Err("a rate must not be 0; use `unlimited`, or `kvctl moves pause`".to_owned()),
        Ok(ByteSize(bytes)) => Ok(bytes),
        Err(_) => Err("expected a size such as 64MiB, `auto` or `unlimited`".to_owned()),
    }
}

fn parse_split_size(text: &str) -> Result<u64, String> {
    let size = text.parse().ok().filter(|&size| size >= ByteSize::mib(1));
    size.map(|ByteSize(bytes)| bytes).ok_or_else(|| "expected a size of at least 1MiB, such as 16GiB".to_owned())
}

/// Runs `kvctl cluster`.
pub async fn run(command: ClusterCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    match command {
        ClusterCommand::Init { nodes, replicas, shards, settings, security } => {
            let options = InitOptions { nodes, replicas, shards, settings: settings.change(), admin_token: None };
            init(args, options, &security).await
        }
        ClusterCommand::Settings(settings) => show_or_change(args, settings.change()).await,
        ClusterCommand::AcceptClock { yes } => accept_clock(args, yes).await,
    }
}

async fn accept_clock(args: &ClusterArgs, is_confirmed: bool) -> anyhow::Result<ExitCode> {
    let mut admin = args.connect().await?;
    let steps = admin.clock_steps().await?;
    let step_ms = steps.values().copied().max_by_key(|ms| ms.unsigned_abs()).unwrap_or(0);
    let length = humantime::format_duration(Duration::from_secs(step_ms.unsigned_abs().saturating_add(500) / 1_000));
    let step = format!("{} by {length}", if step_ms > 0 { "forward" } else { "back" });
    if !steps.is_empty() && !is_confirmed {
        let effect = if step_ms > 0 { ", and expire the keys whose TTL is shorter" } else { "" };
        bail!(AdminError::Refused(format!("this would move the cluster's time {step}{effect}; pass --yes to confirm")));
    }
    admin.accept_clock(&steps).await?;
    let text = match steps.is_empty() {
        true => "All nodes that answer already follow their system clocks.".to_owned(),
        false => format!("Moved the cluster's time {step}."),
    };
    print_result(args, json!({"stores": steps.len(), "step_ms": step_ms}), text);
    Ok(ExitCode::SUCCESS)
}

async fn init(args: &ClusterArgs, options: InitOptions, security: &SecurityArgs) -> anyhow::Result<ExitCode> {
    let founder = match security.credential_path() {
        Some(path) => security.found(args, path, options).await?,
        None => found(args, options).await?,
    };
    match finish(&founder, security).await {
        Ok((json, text)) => print_result(args, json, text),
        Err(error) => {
            ringkv_process::errln!("kvctl: the cluster was founded, but is not ready: {error:#}");
            return Ok(ExitCode::from(EXIT_UNFINISHED));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until a new cluster is ready, creates its first join token if it needs one, and returns the command's output.
async fn finish(founder: &ClusterArgs, security: &SecurityArgs) -> anyhow::Result<(Value, String)> {
    let admin = wait_until_ready(founder).await?;
    let (mut json, mut text) = describe_founded(&admin.map);
    let Some((path, credential)) = security.credential_path().zip(founder.credential()?) else {
        return Ok((json, text));
    };
    let path = std::path::absolute(path)?.display().to_string();
    let seeds = founder.seeds.join(",");
    text += &format!(
        "\n\nThe administrator's credential is in {path}. Keep it secret. To use it:\n\n    \
         export RINGKV_SEEDS={seeds} RINGKV_CREDENTIAL_FILE={path}"
    );
    json["credential_file"] = path.into();
    if security.data_dir.is_some() {
        // The default suffices for as many nodes as a shard has replicas.
        let uses = security.join_uses.unwrap_or(u32::from(admin.map.default_replicas()).max(3) - 1);
        let created =
            join::create(&admin, &credential, (join::FIRST_TTL, uses), security.join_token_out.as_deref()).await?;
        let nodes = crate::output::count(uses as usize, "more node");
        text += &match &security.join_token_out {
            Some(file) => format!(
                "\n\nFor 1 hour, {nodes} can join with the token in {}. Start each with `kvnode --tls`, and \
                 either pass\nit --join-token-file, or paste the token into `kvctl node join` on its host.",
                file.display()
            ),
            None => format!(
                "\n\nFor 1 hour, {nodes} can join with the following token. Start each with `kvnode --tls`, and \
                 either set\nRINGKV_JOIN_TOKEN for it, or paste the token into `kvctl node join` on its host.\
                 \n\n    {}",
                created["token"].as_str().unwrap_or_default()
            ),
        };
        json["join"] = created;
    }
    Ok((json, text))
}

/// Founds a cluster on the first seed, and returns the arguments that connect to that seed alone.
pub async fn found(args: &ClusterArgs, options: InitOptions) -> anyhow::Result<ClusterArgs> {
    found_with(&args.dialer()?, args, options).await
}

/// Like [`found`], but connects with `dialer`.
pub async fn found_with(dialer: &Dialer, args: &ClusterArgs, options: InitOptions) -> anyhow::Result<ClusterArgs> {
    let mut seeds = args.seed_addresses()?;
    let deadline = Instant::now() + args.meta_timeout();
    let ask = async |seed| (seed, ringkv_net::admin::await_map(dialer, seed, deadline).await);
    let mut probes: FuturesUnordered<_> = seeds.iter().map(ask).collect();
    while let Some((seed, result)) = probes.next().await {
        match result {
            Err(AdminError::NoCluster(_)) => {}
            // The silent seed may belong to a cluster that the others are about to join.
            Err(error) => bail!("every seed must answer, so start each one or leave it out: {error}"),
            Ok(map) => {
                let id = map.cluster;
                let nodes = count(map.nodes.len(), "node");
                return Err(refused(format!(
                    "{seed} already belongs to the cluster {id} of {nodes}; a cluster is founded only once, and new \
                     nodes join it by themselves with `kvnode --seeds {seed}`"
                )));
            }
        }
    }
    drop(probes);
    // Only one node ever receives the command. After an unknown outcome, a second node would found a second cluster.
    seeds.truncate(1);
    ringkv_net::admin::call(dialer, &seeds, ringkv_net::unique_id(), Command::Init(options), INIT_TIMEOUT).await?;
    Ok(args.at(&seeds[0]))
}

/// Waits until every shard of a new cluster has settled.
pub async fn wait_until_ready(founder: &ClusterArgs) -> anyhow::Result<Admin> {
    let check = async || {
        let admin = founder.connect().await?;
        match admin.map.shards.iter().filter(|shard| shard.state == ShardState::New).count() {
            0 => Ok(admin),
            new => bail!("no leader has reported for {}; see `kvctl status`", count(new, "shard")),
        }
    };
    let interval = founder.connect().await.map_or(POLL_INTERVAL, |admin| admin.poll_interval(POLL_INTERVAL));
    repeat(SETTLE_TIMEOUT, interval, check, Result::is_ok).await
}

fn describe_founded(map: &ClusterMap) -> (Value, String) {
    let mut nodes = Vec::new();
    let mut objects = Vec::new();
    for NodeInfo { id, name, address, rack, weight, stores, .. } in &map.nodes {
        nodes.push(strings([id as &dyn Display, name, address, &rack_cell(rack), weight, stores]));
        objects.push(
            json!({"node": id, "name": name, "address": address, "rack": rack, "weight": weight, "stores": stores}),
        );
    }
    let shards = map.shard_count(DEFAULT_POOL);
    let replicas = map.pool(DEFAULT_POOL).map_or(0, |pool| map.wanted_replicas(pool));
    let text = format!(
        "Founded cluster {}: {}, {} with {} each.\n\n{}",
        map.cluster,
        count(map.nodes.len(), "node"),
        count(shards, "shard"),
        count(replicas.into(), "replica"),
        short_table(["node", "name", "address", "rack", "weight", "stores"], nodes)
    );
    let id = map.cluster.to_string();
    (json!({"cluster": id, "epoch": map.epoch, "shards": shards, "replicas": replicas, "nodes": objects}), text)
}

async fn show_or_change(args: &ClusterArgs, change: SettingsChange) -> anyhow::Result<ExitCode> {
    let admin = args.connect().await?;
    let mut epoch = admin.map.epoch;
    let old = admin.map.settings;
    if change != SettingsChange::default() {
        epoch = admin.apply(Command::Configure(change)).await?;
    }
    let replace_after_ms = change.replace_after_ms.unwrap_or(old.replace_after_ms);
    let rate = change.move_bytes_per_s.unwrap_or(old.move_bytes_per_s);
    let auto_split = change.auto_split.unwrap_or(old.auto_split);
    let split_bytes = change.split_bytes.unwrap_or(old.split_bytes);
    let text = format!(
        "cluster        {}\nreplace-after  {}\nmove-rate      {}\nmoves          {}\nauto-split     {}\n\
         split-size     {}",
        admin.map.cluster,
        humantime::format_duration(Duration::from_millis(replace_after_ms)),
        match rate {
            0 => "unlimited".to_owned(),
            ClusterSettings::MOVE_RATE_AUTO => "auto".to_owned(),
            _ => format!("{}/s", ByteSize(rate)),
        },
        if old.paused { "paused" } else { "not paused" },
        if auto_split { "on" } else { "off" },
        ByteSize(split_bytes),
    );
    let json = json!({
        "cluster": admin.map.cluster.to_string(),
        "epoch": epoch,
        "replace_after_ms": replace_after_ms,
        "move_bytes_per_s": rate,
        "paused": old.paused,
        "auto_split": auto_split,
        "split_bytes": split_bytes,
    });
    print_result(args, json, text);
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_durations_are_parsed() {
        assert_eq!(["64MiB", "2MB/s", "unlimited"].map(parse_rate), [Ok(64 << 20), Ok(2_000_000), Ok(0)]);
        assert_eq!(parse_rate("auto"), Ok(ClusterSettings::MOVE_RATE_AUTO));
        assert!(["0", "0.1B", "-1MiB", "fast", ""].iter().all(|text| parse_rate(text).is_err()));
        assert_eq!(["10m", "1s 500ms"].map(parse_millis), [Ok(600_000), Ok(1_500)]);
        assert!(["10", "-1s", "500000000000y"].iter().all(|text| parse_millis(text).is_err()));
    }
}
