//! Tells the operator what a recovery may lose.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_admin::restores::PROGRESS;
use ringkv_core::recovery::Plan;
use ringkv_wire::ids::{ClusterId, NodeId, ShardId, StoreId};
use ringkv_wire::msg::recovery::{Fate, RecoveryReport};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeInfo};
use serde_json::{Value, json};

use crate::output::{names, or_dash, strings, table, time_text};

/// The last line of a report that the operator has not accepted.
pub const PROPOSED: &str = "Nothing was changed. Make sure that the lost nodes stay stopped, then add --accept-loss.";

/// How far the recovery is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    NotNeeded,
    Proposed,
    Applied,
}

impl State {
    pub fn exit_code(self) -> u8 {
        u8::from(self == State::Proposed)
    }
}

/// An offline or an online recovery.
pub struct Summary<'a> {
    /// The map before the recovery.
    map: &'a ClusterMap,
    /// The new ID of the cluster. An online recovery keeps the ID.
    new_cluster: Option<ClusterId>,
    lost_nodes: BTreeSet<NodeId>,
    fates: BTreeMap<ShardId, Fate>,
    corrupt_stores: BTreeSet<StoreId>,
    corrupt_shards: Vec<ShardId>,
    /// The nodes that are down without counting as lost, and the shards that wait for them.
    silent_nodes: Vec<NodeId>,
    unavailable: Vec<ShardId>,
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
    fn writes_after(&self) -> Option<String> {
        self.complete_until_ms.map(time_text)
    }
}

impl<'a> Summary<'a> {
    pub fn offline(plan: &'a Plan) -> Summary<'a> {
        Summary {
            map: &plan.old,
            new_cluster: Some(plan.map.cluster),
            lost_nodes: plan.old.nodes.iter().map(|node| node.id).filter(|id| !plan.survivors.contains(id)).collect(),
            fates: plan.fates.clone(),
            corrupt_stores: plan.corrupt_stores.clone(),
            corrupt_shards: plan.corrupt_shards.clone(),
            silent_nodes: Vec::new(),
            unavailable: Vec::new(),
        }
    }

    pub fn online(map: &'a ClusterMap, lost: &[NodeId], report: &RecoveryReport) -> Summary<'a> {
        let meta = [ShardId::META].into_iter();
        let others = meta.chain(map.serving_shards().map(|shard| shard.id));
        let intact = others.filter(|id| report.unavailable.binary_search(id).is_err()).map(|id| (id, Fate::Intact));
        let is_lost = |id: &NodeId| lost.contains(id) || map.is_expelled(*id);
        Summary {
            map,
            new_cluster: None,
            lost_nodes: map.nodes.iter().map(|node| node.id).filter(is_lost).collect(),
            fates: intact.chain(report.shards.iter().map(|it| (it.shard, it.fate))).collect(),
            corrupt_stores: report.corrupt_stores.iter().copied().collect(),
            silent_nodes: report.silent_nodes.clone(),
            unavailable: report.unavailable.clone(),
            corrupt_shards: report.shards.iter().filter(|it| it.is_corrupt).map(|it| it.shard).collect(),
        }
    }

    fn losses(&self, keyspace: &KeyspaceInfo) -> Losses {
        let mut losses = Losses::default();
        for (shard, &fate) in self.fates.iter().filter(|(shard, _)| shard.pool() == keyspace.pool) {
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

    fn nodes(&self, is_lost: bool) -> impl Iterator<Item = &NodeInfo> {
        let known = self.map.nodes.iter().filter(|node| !self.silent_nodes.contains(&node.id));
        known.filter(move |node| self.lost_nodes.contains(&node.id) == is_lost)
    }

    /// Describes the shards that wait for nodes which the operator has not named.
    pub fn outage(&self) -> String {
        let is_named = |node: &&NodeInfo| self.lost_nodes.contains(&node.id) && !self.map.is_expelled(node.id);
        let silent = || self.map.nodes.iter().filter(|node| self.silent_nodes.contains(&node.id));
        let arguments = self.map.nodes.iter().filter(is_named).chain(silent()).map(|node| node.id.to_string());
        format!(
            "the shards {} cannot serve while {} do not answer; start those nodes, or if they are gone for good, run \
             `kvctl recover online {}`",
            names(&self.unavailable),
            names(silent().map(NodeInfo::label)),
            Vec::from_iter(arguments).join(" ")
        )
    }

    /// Returns the name of `shard`, with the argument that selects its keys in an import.
    fn with_part(&self, shard: ShardId) -> String {
        let parts = 1u64 << self.map.shard_bits(shard);
        let first = u64::from(self.map.hash_range(shard).start().0);
        format!("{shard} (--part {}/{parts})", ((first * parts) >> 32) + 1)
    }

    fn is_meta_intact(&self) -> bool {
        self.fates.get(&ShardId::META) == Some(&Fate::Intact)
    }

    pub fn json(&self, state: State) -> Value {
        let nodes = |is_lost| Vec::from_iter(self.nodes(is_lost).map(|it| json!({ "id": it.id, "name": it.name })));
        let keyspace = |info: &KeyspaceInfo| {
            let losses = self.losses(info);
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
            "cluster": self.map.cluster.to_string(),
            "new_cluster": self.new_cluster.filter(|_| state != State::NotNeeded).map(|id| id.to_string()),
            "surviving_nodes": nodes(false),
            "lost_nodes": nodes(true),
            "corrupt_stores": strings(&self.corrupt_stores),
            "corrupt_shards": strings(&self.corrupt_shards),
            "silent_nodes": self.silent_nodes,
            "unavailable_shards": strings(&self.unavailable),
            "meta_group_intact": self.is_meta_intact(),
            "keyspaces": Vec::from_iter(self.map.keyspaces.iter().map(keyspace)),
        })
    }

    /// Describes the nodes and the possible losses.
    pub fn text(&self) -> String {
        let list = |is_lost| {
            let all = Vec::from_iter(self.nodes(is_lost).map(|node| format!("{} ({})", node.id, node.name)));
            or_dash((!all.is_empty()).then(|| all.join(", ")))
        };
        let mut keyspaces = table(["keyspace", "intact shards", "salvaged", "lost", "may lose writes after"]);
        for info in &self.map.keyspaces {
            let losses = self.losses(info);
            let counts = [losses.intact, losses.salvaged.len(), losses.lost.len()].map(|count| count.to_string());
            keyspaces.add_row([info.name.clone()].into_iter().chain(counts).chain([or_dash(losses.writes_after())]));
        }
        let head = format!(
            "Recovery of cluster {}\n  surviving nodes  {}\n  lost nodes       {}",
            self.map.cluster,
            list(false),
            list(true)
        );
        [head, keyspaces.trim_fmt(), self.warnings().join("\n")].join("\n\n")
    }

    fn warnings(&self) -> Vec<String> {
        let is_online = self.new_cluster.is_none();
        let mut warnings = vec!["What may be lost:".to_owned()];
        let mut warn = |applies: bool, text: String| warnings.extend(applies.then(|| format!("- {text}")));
        let data_shards = || self.fates.iter().filter(|(shard, _)| **shard != ShardId::META);
        warn(
            data_shards().any(|(_, fate)| matches!(fate, Fate::Salvaged { .. })),
            "A salvaged shard continues from one replica. Acknowledged writes that it lacks are lost, and \
             writes with an unknown outcome may take effect. A transaction that includes it may be torn."
                .into(),
        );
        let lost = data_shards().filter(|(_, fate)| **fate == Fate::Lost);
        let lost = Vec::from_iter(lost.map(|(&shard, _)| self.with_part(shard)));
        warn(
            !lost.is_empty(),
            format!(
                "ALL KEYS of these shards are lost: {}. Stop the prunes of your backups, and refill the shards from \
                 one; see docs/protect/recovery.md.",
                names(lost)
            ),
        );
        warn(!self.unavailable.is_empty(), format!("The recovery is incomplete: {}.", self.outage()));
        warn(
            self.map.keyspaces.iter().any(|keyspace| keyspace.eventual.is_some()),
            "Eventual keyspaces lose the writes that only lost nodes or lost files had.".into(),
        );
        warn(
            self.map.keyspaces.iter().any(|keyspace| keyspace.name.starts_with(PROGRESS)),
            "An unfinished restore cannot go on. Drop its keyspaces, and start it anew.".into(),
        );
        warn(is_online, "If the lost nodes still run behind a partition, all writes that they accept are lost.".into());
        warn(
            is_online && self.map.security.is_some(),
            "The eviction revokes all join tokens and replaces the cluster's CA; run `kvctl tls repin` afterwards."
                .into(),
        );
        warn(
            !self.is_meta_intact(),
            format!(
                "The cluster returns to the map of epoch {}. Later changes of keyspaces, settings and tokens are undone.",
                self.map.epoch
            ),
        );
        let corrupt = &self.corrupt_stores;
        warn(
            !corrupt.is_empty(),
            format!("These corrupt stores start empty, and delete their files: {}.", names(corrupt)),
        );
        warn(
            !self.corrupt_shards.is_empty(),
            format!(
                "These shards have only replicas with corrupt tables: {}. Consider a restore. Otherwise run `kvctl \
                 repair --store DIR` after the recovery, while the node is stopped; see docs/protect/recovery.md.",
                names(&self.corrupt_shards)
            ),
        );
        warnings
    }
}

/// Returns the report of `kvctl recover apply`.
pub fn offline_text(plan: &Plan, state: State) -> String {
    let ending = match state {
        State::NotNeeded => {
            return "The cluster needs no recovery, because every shard can repair itself. Start the surviving nodes."
                .into();
        }
        State::Proposed => PROPOSED.to_owned(),
        State::Applied => format!(
            "This node now belongs to cluster {}. Apply the same surveys to every other survivor, start the \
             nodes, and restart all clients.",
            plan.map.cluster
        ),
    };
    [Summary::offline(plan).text(), ending].join("\n\n")
}
