//! Tells the operator what a recovery may lose.

use std::time::{Duration, SystemTime};

use ringkv_core::recovery::{Fate, Plan};
use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::topology::{KeyspaceInfo, NodeInfo};
use serde_json::{Value, json};

use crate::output::{names, or_dash, table};

/// The latest time that can be printed, which is the end of the year 9999, ms.
const TIME_MAX_MS: u64 = 253_402_300_799_000;

/// How far the recovery of this node is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    NotNeeded,
    Proposed,
    Applied,
}

/// The shards of one keyspace, by their fates.
#[derive(Default)]
struct Losses {
    intact: usize,
    salvaged: Vec<String>,
    lost: Vec<String>,
    /// The earliest end of a salvaged log, as Unix time in ms.
    complete_until_ms: Option<u64>,
}

impl Losses {
    fn of(plan: &Plan, keyspace: &KeyspaceInfo) -> Losses {
        let mut losses = Losses::default();
        for (shard, &fate) in plan.fates.iter().filter(|(shard, _)| shard.pool() == keyspace.pool) {
            match fate {
                Fate::Intact => losses.intact += 1,
                Fate::Lost => losses.lost.push(shard.to_string()),
                Fate::Salvaged { log_time_ms } => {
                    losses.salvaged.push(shard.to_string());
                    losses.complete_until_ms = losses.complete_until_ms.into_iter().chain(log_time_ms).min();
                }
            }
        }
        losses
    }

    fn writes_after(&self) -> Option<String> {
        let time = |ms: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(ms.min(TIME_MAX_MS));
        self.complete_until_ms.map(|ms| humantime::format_rfc3339_seconds(time(ms)).to_string())
    }
}

fn nodes(plan: &Plan, survives: bool) -> impl Iterator<Item = &NodeInfo> {
    plan.old.nodes.iter().filter(move |node| plan.survivors.contains(&node.id) == survives)
}

fn is_meta_intact(plan: &Plan) -> bool {
    plan.fates.get(&ShardId::META) == Some(&Fate::Intact)
}

pub fn json(plan: &Plan, state: State) -> Value {
    let nodes =
        |survives| Vec::from_iter(nodes(plan, survives).map(|node| json!({ "id": node.id, "name": node.name })));
    let keyspace = |info: &KeyspaceInfo| {
        let losses = Losses::of(plan, info);
        json!({
            "name": info.name,
            "intact_shards": losses.intact,
            "salvaged_shards": losses.salvaged,
            "lost_shards": losses.lost,
            "may_lose_writes_after": losses.writes_after(),
        })
    };
    json!({
        "needed": state != State::NotNeeded,
        "applied": state == State::Applied,
        "cluster": plan.old.cluster.to_string(),
        "new_cluster": (state != State::NotNeeded).then(|| plan.map.cluster.to_string()),
        "surviving_nodes": nodes(true),
        "lost_nodes": nodes(false),
        "corrupt_stores": Vec::from_iter(plan.corrupt_stores.iter().map(ToString::to_string)),
        "corrupt_shards": Vec::from_iter(plan.corrupt_shards.iter().map(ToString::to_string)),
        "meta_group_intact": is_meta_intact(plan),
        "keyspaces": Vec::from_iter(plan.old.keyspaces.iter().map(keyspace)),
    })
}

pub fn text(plan: &Plan, state: State) -> String {
    if state == State::NotNeeded {
        return "The cluster needs no recovery, because every shard can repair itself. Start the surviving nodes."
            .into();
    }
    let ending = match state {
        State::Applied => format!(
            "This node now belongs to cluster {}. Apply the same surveys to every other survivor, start the \
             nodes, and restart all clients.",
            plan.map.cluster
        ),
        _ => "Nothing was changed. Make sure that the lost nodes stay stopped, then add --accept-loss.".into(),
    };
    [losses(plan), ending].join("\n\n")
}

/// Describes the nodes and the possible losses of the plan.
pub fn losses(plan: &Plan) -> String {
    let list = |survives| {
        let all = Vec::from_iter(nodes(plan, survives).map(|node| format!("{} ({})", node.id, node.name)));
        or_dash((!all.is_empty()).then(|| all.join(", ")))
    };
    let mut keyspaces = table(["keyspace", "intact shards", "salvaged", "lost", "may lose writes after"]);
    for info in &plan.old.keyspaces {
        let losses = Losses::of(plan, info);
        let counts = [losses.intact, losses.salvaged.len(), losses.lost.len()].map(|count| count.to_string());
        keyspaces.add_row([info.name.clone()].into_iter().chain(counts).chain([or_dash(losses.writes_after())]));
    }
    let head = format!(
        "Recovery of cluster {}\n  surviving nodes  {}\n  lost nodes       {}",
        plan.old.cluster,
        list(true),
        list(false)
    );
    [head, keyspaces.trim_fmt(), warnings(plan).join("\n")].join("\n\n")
}

fn warnings(plan: &Plan) -> Vec<String> {
    let mut warnings = vec!["What may be lost:".to_owned()];
    let mut warn = |applies: bool, text: String| warnings.extend(applies.then(|| format!("- {text}")));
    let data_shards = || plan.fates.iter().filter(|(shard, _)| **shard != ShardId::META);
    warn(
        data_shards().any(|(_, fate)| matches!(fate, Fate::Salvaged { .. })),
        "A salvaged shard continues from one replica. Acknowledged writes that had not reached it are lost, and writes \
         with an unknown outcome may take effect."
            .into(),
    );
    let lost = Vec::from_iter(data_shards().filter(|(_, fate)| **fate == Fate::Lost).map(|(shard, _)| shard));
    warn(!lost.is_empty(), format!("ALL KEYS of these shards are lost, so consider a restore: {}.", names(lost)));
    warn(
        plan.old.keyspaces.iter().any(|keyspace| keyspace.eventual.is_some()),
        "Eventual keyspaces lose the writes that only lost nodes had.".into(),
    );
    warn(
        !is_meta_intact(plan),
        format!(
            "The cluster returns to the map of epoch {}. Later changes of keyspaces, settings and tokens are undone.",
            plan.old.epoch
        ),
    );
    let corrupt = &plan.corrupt_stores;
    warn(!corrupt.is_empty(), format!("These corrupt stores start empty, and delete their files: {}.", names(corrupt)));
    warn(
        !plan.corrupt_shards.is_empty(),
        format!(
            "These shards have only replicas with corrupt tables: {}. Consider a restore. Otherwise run `kvctl repair \
             --store DIR` after the recovery, before you start the nodes; see docs/protect/recovery.md.",
            names(&plan.corrupt_shards)
        ),
    );
    warnings
}
