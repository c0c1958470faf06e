//! `kvctl keyspace`: creates, lists, alters and drops keyspaces.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use ringkv::ClusterMap;
use ringkv_wire::limits::REPLICAS_MAX;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::watch::RETENTION_MS;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::KeyspaceInfo;
use serde::Serialize;
use serde_json::json;

use crate::ClusterArgs;
use crate::admin::{Admin, refused};
use crate::output::{count, print_result, table};

#[derive(Debug, clap::Subcommand)]
pub enum KeyspaceCommand {
    /// Create an empty keyspace.
    ///
    /// A keyspace belongs to a pool, which is a set of shards with one replica count. The keyspace shares the first
    /// pool that has the requested counts, or else gets a new pool.
    Create {
        /// 1 to 255 ASCII letters, digits, `_`, `-` and `.`.
        name: String,
        /// Replicas per shard, from 1 to 9 [default: as in the cluster's first pool].
        #[arg(long, value_name = "N", value_parser = parse_replicas)]
        replicas: Option<u8>,
        /// Number of shards, a power of two. It cannot change later [default: as in the shared pool, or else from the
        /// number of stores].
        #[arg(long, value_name = "N", value_parser = parse_shards)]
        shards: Option<u32>,
        /// The part of a key that selects its shard. `hash-tag`: the part in {braces} if there is one, as in Redis
        /// Cluster. `whole`: the whole key. `prefix:C`: the part before the first character C. It cannot change later.
        #[arg(long, value_name = "RULE", default_value = "hash-tag", value_parser = parse_routing)]
        routing: Routing,
        /// Keep the keyspace's changes for this long, from 1s to 365d, so that clients can watch it.
        #[arg(long, value_name = "DURATION", default_value = "off", value_parser = parse_retention)]
        watch: Retention,
    },
    /// List the keyspaces with their pools, replica counts, shard counts, routing rules and watch retentions.
    List,
    /// Change the replica count or the watch retention of a keyspace.
    ///
    /// The cluster adds or removes replicas in the background. The count belongs to the keyspace's pool. If the pool
    /// has other keyspaces, the command names them, and needs --whole-pool. `kvctl plan --keyspace NAME --replicas N`
    /// shows the moves beforehand.
    #[command(group = clap::ArgGroup::new("change").required(true).args(["replicas", "watch"]))]
    Alter {
        /// The keyspace.
        name: String,
        /// Replicas per shard, from 1 to 9. A higher count needs that many active nodes.
        #[arg(long, value_name = "N", value_parser = parse_replicas)]
        replicas: Option<u8>,
        /// Also change the replica count of the other keyspaces of the pool.
        #[arg(long, conflicts_with = "watch")]
        whole_pool: bool,
        /// Keep later changes for this long, from 1s to 365d, so that clients can watch the keyspace. `off` ends all
        /// watches and invalidates their cursors.
        #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
        watch: Option<Retention>,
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
    match humantime::parse_duration(text).map(|duration| u64::try_from(duration.as_millis())) {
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

/// Returns the number of shards of a pool.
pub fn shard_count(map: &ClusterMap, pool: u8) -> usize {
    map.shards.iter().filter(|shard| shard.id.pool() == pool).count()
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
    replicas: u8,
    /// Fewer than `replicas` while the cluster has too few nodes.
    replicas_now: u8,
    shards: usize,
    routing: String,
    watch_ms: Option<u64>,
}

impl Row {
    fn new(map: &ClusterMap, keyspace: &KeyspaceInfo) -> Row {
        let pool = map.pool(keyspace.pool);
        Row {
            name: keyspace.name.clone(),
            id: keyspace.id.0,
            pool: keyspace.pool,
            replicas: pool.map_or(0, |pool| pool.replicas),
            replicas_now: pool.map_or(0, |pool| map.wanted_replicas(pool)),
            shards: shard_count(map, keyspace.pool),
            routing: routing_label(keyspace.routing),
            watch_ms: keyspace.watch.map(|setting| setting.retention_ms),
        }
    }
}

fn rows_table(rows: &[Row]) -> String {
    let mut table = table(["keyspace", "id", "pool", "replicas", "shards", "routing", "watch"]);
    for Row { name, id, pool, replicas, replicas_now, shards, routing, watch_ms } in rows {
        let replicas = match replicas_now < replicas {
            true => format!("{replicas} ({replicas_now} until more nodes join)"),
            false => replicas.to_string(),
        };
        let watch = retention_label(*watch_ms);
        table.add_row([name as &dyn ToString, id, pool, &replicas, shards, routing, &watch].map(ToString::to_string));
    }
    table.trim_fmt()
}

/// Runs `kvctl keyspace`.
pub async fn run(command: KeyspaceCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    if matches!(command, KeyspaceCommand::Drop { yes: false, .. }) && !io::stdin().is_terminal() {
        bail!("dropping a keyspace deletes its keys, and there is no terminal to ask for confirmation; pass --yes");
    }
    let mut admin = Admin::connect(args).await?;
    match command {
        KeyspaceCommand::List => {
            let rows: Vec<Row> = admin.map.keyspaces.iter().map(|keyspace| Row::new(&admin.map, keyspace)).collect();
            print_result(args, json!({"epoch": admin.map.epoch, "keyspaces": rows}), rows_table(&rows));
        }
        KeyspaceCommand::Create { name, replicas, shards, routing, watch: Retention(watch_ms) } => {
            let create =
                Command::CreateKeyspace { name: name.clone(), routing, replicas, shards, watch_ms, eventual: None };
            let epoch = admin.apply(create).await?;
            // The keyspace exists, so a failure to describe it must not fail the command.
            let _best_effort = admin.refresh(epoch).await;
            let row = admin.map.keyspace(&name).map(|keyspace| Row::new(&admin.map, keyspace));
            let text = format!("Created keyspace {name}.\n\n{}", rows_table(row.as_slice()));
            print_result(args, json!({"epoch": epoch, "keyspace": row}), text);
        }
        KeyspaceCommand::Alter { name, replicas: None, watch, .. } => {
            let retention_ms = watch.and_then(|Retention(ms)| ms);
            let epoch = admin.apply(Command::WatchKeyspace { name: name.clone(), retention_ms }).await?;
            let text = format!("Set the watch retention of keyspace {name} to {}.", retention_label(retention_ms));
            print_result(args, json!({"epoch": epoch, "watch_ms": retention_ms, "keyspaces": [name]}), text);
        }
        KeyspaceCommand::Alter { name, replicas: Some(replicas), whole_pool, .. } => {
            let epoch = admin.apply(Command::AlterKeyspace { name: name.clone(), replicas, whole_pool }).await?;
            let names = [vec![name.as_str()], others_in_pool(&admin.map, &name)].concat();
            let text = format!(
                "Set {} per shard for: {}. `kvctl moves` shows the progress.",
                count(replicas.into(), "replica"),
                names.join(", ")
            );
            print_result(args, json!({"epoch": epoch, "replicas": replicas, "keyspaces": names}), text);
        }
        KeyspaceCommand::Drop { name, yes } => {
            if !yes {
                confirm_drop(&admin.map, &name)?;
            }
            let epoch = admin.apply(Command::DropKeyspace { name: name.clone() }).await?;
            let text = format!("Dropped keyspace {name}. The stores free its space in the background.");
            print_result(args, json!({"epoch": epoch, "dropped": name}), text);
        }
    }
    Ok(ExitCode::SUCCESS)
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
