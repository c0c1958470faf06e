//! `kvctl keyspace`: creates, lists, alters and drops keyspaces.

mod eventual;
mod usage;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use ringkv_admin::{Admin, KeyspaceOptions};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::limits::REPLICAS_MAX;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::watch::RETENTION_MS;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use serde::Serialize;
use serde_json::json;

use crate::cli::times::parse_duration;
use crate::output::{count, or_dash, print_result, table, word};
use crate::{ClusterArgs, refused};
use eventual::{Mode, ModeArgs, QuorumArgs};
use usage::{SizeLimit, describe_limit, parse_size_limit};

/// The options of `alter`, of which it needs at least one.
const CHANGES: [&str; 5] = ["replicas", "read_quorum", "write_quorum", "watch", "size_limit"];

#[derive(Debug, clap::Subcommand)]
pub enum KeyspaceCommand {
    /// Create an empty keyspace.
    ///
    /// A keyspace belongs to a pool, which is a set of shards with one mode and one replica count. The keyspace shares
    /// the first pool that has the requested mode and counts, or else gets a new pool.
    ///
    /// Example: kvctl keyspace create carts --mode eventual --resolve set -n 3 -r 2 -w 2
    Create {
        /// 1 to 255 ASCII letters, digits, `_`, `-` and `.`.
        name: String,
        /// Succeed if the keyspace exists with this mode and data type. Of the other options, only --size-limit then
        /// applies.
        #[arg(long)]
        if_absent: bool,
        #[command(flatten)]
        mode: ModeArgs,
        /// Replicas per shard, from 1 to 9 [default: as in the cluster's first pool].
        #[arg(long, short = 'n', value_name = "N", value_parser = parse_replicas)]
        replicas: Option<u8>,
        /// Number of shards, a power of two. Only a strong pool can split them later [default: as in the shared
        /// pool, or else from the number of stores].
        #[arg(long, value_name = "N", value_parser = parse_shards)]
        shards: Option<u32>,
        /// The part of a key that selects its shard. `hash-tag`: the part in {braces} if there is one, as in Redis
        /// Cluster. `whole`: the whole key. `prefix:C`: the part before the first character C. It cannot change later
        /// [default: hash-tag; an eventual keyspace always has `whole`].
        #[arg(long, value_name = "RULE", value_parser = parse_routing)]
        routing: Option<Routing>,
        /// Keep a strong keyspace's changes for this long, from 1s to 365d, so that clients can watch it.
        #[arg(long, value_name = "DURATION", default_value = "off", value_parser = parse_retention)]
        watch: Retention,
        /// Refuse writes that add data while the keyspace is about this large, from 1MiB on [default: the limit that
        /// the name has, if any].
        #[arg(long, value_name = "SIZE", value_parser = parse_size_limit)]
        size_limit: Option<SizeLimit>,
    },
    /// List the keyspaces with their settings, sizes, size limits and request rates.
    List,
    /// Change the replica count, the default R and W, the watch retention or the size limit of a keyspace.
    ///
    /// The cluster adds or removes replicas in the background. The count belongs to the keyspace's pool. If the pool
    /// has other keyspaces, the command names them, and needs --whole-pool. `kvctl plan --keyspace NAME --replicas N`
    /// shows the moves beforehand.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true).args(CHANGES))]
    Alter {
        /// The keyspace.
        name: String,
        /// Replicas per shard, from 1 to 9. A higher count needs that many active nodes.
        #[arg(long, short = 'n', value_name = "N", value_parser = parse_replicas)]
        replicas: Option<u8>,
        /// Also change the replica count of the other keyspaces of the pool.
        #[arg(long, requires = "replicas", conflicts_with = "watch")]
        whole_pool: bool,
        #[command(flatten)]
        quorums: QuorumArgs,
        /// Keep the changes for this long, from 1s to 365d, so that clients can watch the keyspace. `off` ends all
        /// watches and invalidates their cursors.
        #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
        #[arg(conflicts_with_all = ["replicas", "read_quorum", "write_quorum"])]
        watch: Option<Retention>,
        /// Refuse writes that add data while the keyspace is about this large, from 1MiB on, or `off`. The limit
        /// belongs to the name: the keyspace need not exist, and dropping it keeps the limit.
        #[arg(long, value_name = "SIZE", value_parser = parse_size_limit)]
        #[arg(conflicts_with_all = ["replicas", "whole_pool", "read_quorum", "write_quorum", "watch"])]
        size_limit: Option<SizeLimit>,
    },
    /// Delete a keyspace and all its keys. This cannot be undone.
    ///
    /// On a terminal, the command asks for confirmation. Without a terminal, it needs --yes.
    Drop {
        /// The keyspace.
        name: String,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

/// The value of `--watch`: milliseconds, or `None` for `off`.
#[derive(Clone, Copy, Debug)]
pub struct Retention(Option<u64>);

fn parse_retention(text: &str) -> Result<Retention, &'static str> {
    match parse_duration(text).map(|duration| u64::try_from(duration.as_millis())) {
        Ok(Ok(ms)) if RETENTION_MS.contains(&ms) => Ok(Retention(Some(ms))),
        _ if text == "off" => Ok(Retention(None)),
        _ => Err("expected off, or a duration from 1s to 365d, e.g. 1h"),
    }
}

fn retention_label(retention_ms: Option<u64>) -> String {
    const DAY_MS: u64 = 86_400_000;
    match retention_ms {
        None => "off".to_owned(),
        // `humantime` would split this into months of 30.44 days.
        Some(ms) if ms % DAY_MS == 0 => format!("{}d", ms / DAY_MS),
        Some(ms) => humantime::format_duration(Duration::from_millis(ms)).to_string(),
    }
}

/// Parses a replica count.
pub fn parse_replicas(text: &str) -> Result<u8, String> {
    let replicas = text.parse().ok().filter(|replicas| (1..=REPLICAS_MAX).contains(replicas));
    replicas.ok_or_else(|| format!("expected a number from 1 to {REPLICAS_MAX}"))
}

/// Parses a shard count.
pub fn parse_shards(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|shards: &u32| shards.is_power_of_two()).ok_or("expected a power of two, e.g. 64".into())
}

fn parse_routing(text: &str) -> Result<Routing, String> {
    match (text, text.strip_prefix("prefix:").map(str::as_bytes)) {
        ("hash-tag", _) => Ok(Routing::HashTag),
        ("whole", _) => Ok(Routing::Whole),
        (_, Some(&[delimiter])) => Ok(Routing::Prefix(delimiter)),
        _ => Err("expected hash-tag, whole, or prefix:C with one ASCII character C, e.g. prefix:/".to_owned()),
    }
}

fn routing_label(routing: Routing) -> String {
    match routing {
        Routing::HashTag => "hash-tag".to_owned(),
        Routing::Whole => "whole".to_owned(),
        Routing::Prefix(delimiter) => format!("prefix:{}", delimiter.escape_ascii()),
    }
}

/// Returns the names of the other keyspaces in the pool of the keyspace `name`.
pub fn others_in_pool<'m>(map: &'m ClusterMap, name: &str) -> Vec<&'m str> {
    let pool = map.keyspace(name).map(|keyspace| keyspace.pool);
    let others = map.keyspaces.iter().filter(|other| Some(other.pool) == pool && other.name != name);
    others.map(|other| other.name.as_str()).collect()
}

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    id: u32,
    pool: u8,
    mode: Mode,
    resolve: Option<Resolve>,
    replicas: u8,
    /// Fewer than `replicas` while the cluster has too few nodes.
    replicas_now: u8,
    /// R as it is now, if the keyspace is eventual.
    read_quorum: Option<u8>,
    /// Whether R is a majority, and thus follows the replica count.
    read_majority: bool,
    write_quorum: Option<u8>,
    write_majority: bool,
    shards: usize,
    routing: String,
    watch_ms: Option<u64>,
    size_limit_bytes: Option<u64>,
}

impl Row {
    fn find(map: &ClusterMap, name: &str) -> Option<Row> {
        map.keyspace(name).map(|keyspace| Row::new(map, keyspace))
    }

    fn new(map: &ClusterMap, keyspace: &KeyspaceInfo) -> Row {
        let pool = map.pool(keyspace.pool);
        let setting = keyspace.eventual;
        let majority = pool.and_then(|pool| pool.eventual).map(|pool| pool.majority());
        Row {
            name: keyspace.name.clone(),
            id: keyspace.id.0,
            pool: keyspace.pool,
            mode: if setting.is_some() { Mode::Eventual } else { Mode::Strong },
            resolve: setting.map(|setting| setting.resolve),
            replicas: pool.map_or(0, |pool| pool.replicas),
            replicas_now: pool.map_or(0, |pool| map.wanted_replicas(pool)),
            read_quorum: setting.and_then(|setting| setting.read_quorum).or(majority),
            read_majority: setting.is_some_and(|setting| setting.read_quorum.is_none()),
            write_quorum: setting.and_then(|setting| setting.write_quorum).or(majority),
            write_majority: setting.is_some_and(|setting| setting.write_quorum.is_none()),
            shards: map.shard_count(keyspace.pool),
            routing: routing_label(keyspace.routing),
            watch_ms: keyspace.watch.map(|setting| setting.retention_ms),
            size_limit_bytes: map.size_limit(keyspace),
        }
    }
}

fn rows_table(rows: &[Row]) -> String {
    let quorum = |count: Option<u8>, is_majority| or_dash(count) + if is_majority { " (majority)" } else { "" };
    let mut table =
        table(["keyspace", "id", "pool", "mode", "type", "replicas", "R", "W", "shards", "routing", "watch"]);
    for row @ Row { replicas, replicas_now, .. } in rows {
        let replicas = match replicas_now < replicas {
            true => format!("{replicas} ({replicas_now} until more nodes join)"),
            false => replicas.to_string(),
        };
        table.add_row([
            row.name.clone(),
            row.id.to_string(),
            row.pool.to_string(),
            word(row.mode),
            or_dash(row.resolve),
            replicas,
            quorum(row.read_quorum, row.read_majority),
            quorum(row.write_quorum, row.write_majority),
            row.shards.to_string(),
            row.routing.clone(),
            retention_label(row.watch_ms),
        ]);
    }
    table.trim_fmt()
}

/// Runs `kvctl keyspace`.
pub async fn run(command: KeyspaceCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    if matches!(command, KeyspaceCommand::Drop { yes: false, .. }) && !io::stdin().is_terminal() {
        bail!("dropping a keyspace deletes its keys, and there is no terminal to ask for confirmation; pass --yes");
    }
    let eventual = if let KeyspaceCommand::Create { mode, .. } = &command { mode.setting()? } else { None };
    let mut admin = args.connect().await?;
    match command {
        KeyspaceCommand::List => usage::list(&admin, args).await,
        KeyspaceCommand::Create { name, if_absent, replicas, shards, routing, watch, size_limit, .. } => {
            let watch = watch.0.map(Duration::from_millis);
            let size_limit = size_limit.and_then(|limit| limit.0);
            let options = KeyspaceOptions { replicas, shards, routing, watch, eventual, size_limit };
            let created = match if_absent {
                true => admin.create_keyspace_if_absent(&name, options).await?,
                false => Some(admin.create_keyspace(&name, options).await?),
            };
            let (epoch, title) = match created {
                Some(epoch) => (epoch, format!("Created keyspace {name}.")),
                None => (admin.map.epoch, format!("Keyspace {name} exists already.")),
            };
            let row = Row::find(&admin.map, &name);
            let text = format!("{title}{}\n\n{}", describe_limit(&admin.map, &name), rows_table(row.as_slice()));
            print_result(args, json!({"epoch": epoch, "created": created.is_some(), "keyspace": row}), text);
        }
        KeyspaceCommand::Alter { name, size_limit: Some(SizeLimit(bytes)), .. } => {
            usage::set_limit(&mut admin, &name, bytes, args).await?;
        }
        KeyspaceCommand::Alter { name, watch: Some(Retention(retention_ms)), .. } => {
            let epoch = admin.set_watch_retention(&name, retention_ms.map(Duration::from_millis)).await?;
            let text = format!("Set the watch retention of keyspace {name} to {}.", retention_label(retention_ms));
            print_result(args, json!({"epoch": epoch, "watch_ms": retention_ms, "keyspaces": [name]}), text);
        }
        KeyspaceCommand::Alter { name, replicas, whole_pool, quorums, .. } => {
            alter(&mut admin, &name, (replicas, whole_pool), &quorums, args).await?;
        }
        KeyspaceCommand::Drop { name, yes } => {
            if !yes {
                confirm_drop(&admin.map, &name)?;
            }
            let epoch = admin.drop_keyspace(&name).await?;
            let limit = describe_limit(&admin.map, &name);
            let text = format!("Dropped keyspace {name}. The stores free its space in the background.{limit}");
            print_result(args, json!({"epoch": epoch, "dropped": name}), text);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Changes N, or R and W, or all three.
async fn alter(
    admin: &mut Admin,
    name: &str,
    (replicas, whole_pool): (Option<u8>, bool),
    quorums: &QuorumArgs,
    args: &ClusterArgs,
) -> anyhow::Result<()> {
    let set_quorums = quorums.command(&admin.map, name);
    let has_quorums = set_quorums.is_some();
    let resize = replicas.map(|replicas| Command::AlterKeyspace { name: name.into(), replicas, whole_pool });
    let mut commands: Vec<Command> = resize.into_iter().chain(set_quorums).collect();
    // R and W must be at most N after each command.
    if replicas < Row::find(&admin.map, name).map(|row| row.replicas) {
        commands.reverse();
    }
    if commands.len() > 1 {
        // The first command must not take effect if the cluster would refuse the second.
        admin.plan(commands.clone()).await?;
    }
    let mut epoch = 0;
    for command in commands {
        epoch = admin.apply(command).await?;
    }
    let mut json = json!({"epoch": epoch, "keyspaces": [name]});
    let mut parts = Vec::new();
    if let Some(replicas) = replicas {
        let names = [vec![name], others_in_pool(&admin.map, name)].concat();
        let copies = count(replicas.into(), "replica");
        let list = names.join(", ");
        parts.push(format!("Set {copies} per shard for: {list}. `kvctl moves` shows the progress."));
        json["replicas"] = json!(replicas);
        json["keyspaces"] = json!(names);
    }
    if has_quorums {
        // The change is applied, so a failure to describe it must not fail the command.
        let has_map = admin.refresh(epoch).await.is_ok();
        let row = Row::find(&admin.map, name).filter(|_| has_map);
        parts.push(format!("Set R and W of keyspace {name}.\n\n{}", rows_table(row.as_slice())));
        json["keyspace"] = json!(row);
    }
    print_result(args, json, parts.join("\n"));
    Ok(())
}

fn confirm_drop(map: &ClusterMap, name: &str) -> anyhow::Result<()> {
    if map.keyspace(name).is_none() {
        return Err(refused(format!("keyspace {name} does not exist; `kvctl keyspace list` shows those that do")));
    }
    let prompt = format!("This deletes all keys of keyspace {name} for good. Type its name to confirm: ");
    ringkv_process::stream::print_to_stderr(prompt);
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if answer.trim() == name { Ok(()) } else { Err(refused(format!("not confirmed; keyspace {name} is unchanged"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routing_rules_are_shown_as_they_are_written() {
        for text in ["hash-tag", "whole", "prefix::", "prefix:/"] {
            assert_eq!(parse_routing(text).map(routing_label).as_deref(), Ok(text));
        }
        assert!(["prefix", "prefix:", "prefix:é", "tag"].iter().all(|text| parse_routing(text).is_err()));
    }
}
