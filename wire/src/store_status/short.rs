//! The short report (PROTOCOL.md §6.3): what the checks of health need, in about 5 KB for a store with 12 replicas.
//!
//! Field names are most of a report's size, so the two long lists become rows without names. A replica with any rare
//! field stays an object, so that a later release can add fields without changing the rows.

use super::{FollowerStatus, GossipMember, GossipState, Role, ShardStatus, Stalls, StoreStatus, text};
use crate::address::Address;
use crate::ids::{NodeId, ReplicaId, ShardId, StoreId};
use crate::msg::client::StatusRequest;
use serde::{Deserialize, Serialize};

const COUNTERS: [&str; 5] = ["reads", "writes", "eventual_reads", "eventual_writes", "elections_won"];
const ENGINE_STATISTICS: [&str; 3] = ["runs_max", "debt_bytes", "table_bytes"];

#[derive(Serialize, Deserialize)]
struct ShortReport(StoreStatus, Vec<ReplicaRow>, Vec<MemberRow>);

#[derive(Clone, Serialize, Deserialize)]
struct ReplicaRow(
    #[serde(with = "text")] ShardId,
    ReplicaId,
    Role,
    #[serde(with = "text::nullable")] Option<StoreId>,
    #[serde(with = "text::list")] Vec<StoreId>,
    [u64; 7],
    Vec<FollowerRow>,
);

#[derive(Clone, Serialize, Deserialize)]
struct FollowerRow(#[serde(with = "text")] StoreId, u64, u64);

#[derive(Serialize, Deserialize)]
struct MemberRow(NodeId, Address, u32, GossipState, Option<f64>, Vec<u16>);

impl ReplicaRow {
    /// Returns `None` if a row would lose anything.
    fn new(it: &ShardStatus) -> Option<ReplicaRow> {
        let numbers = [it.term, it.compacted_index, it.applied, it.commit, it.last, it.log_time_ms, it.table_bytes];
        let followers = it.followers.iter().map(|view| FollowerRow(view.store, view.matched, view.silent_ms)).collect();
        let row = ReplicaRow(it.shard, it.replica, it.role, it.leader, it.voters.clone(), numbers, followers);
        (row.clone().expand() == *it).then_some(row)
    }

    fn expand(self) -> ShardStatus {
        let ReplicaRow(shard, replica, role, leader, voters, numbers, followers) = self;
        let [term, compacted_index, applied, commit, last, log_time_ms, table_bytes] = numbers;
        let follower = |FollowerRow(store, matched, silent_ms)| FollowerStatus {
            store,
            matched,
            silent_ms,
            needs_snapshot: false,
        };
        let followers = followers.into_iter().map(follower).collect();
        ShardStatus {
            shard,
            replica,
            role,
            leader,
            voters,
            term,
            compacted_index,
            applied,
            commit,
            last,
            log_time_ms,
            table_bytes,
            followers,
            ..ShardStatus::default()
        }
    }
}

impl MemberRow {
    fn new(it: GossipMember) -> MemberRow {
        MemberRow(it.node, it.address, it.boot, it.state, it.phi, it.failed_stores)
    }

    fn expand(self) -> GossipMember {
        let MemberRow(node, address, boot, state, phi, failed_stores) = self;
        GossipMember { node, address, boot, state, phi, failed_stores }
    }
}

impl StoreStatus {
    /// Returns the JSON text that answers `request` for a whole or a short report.
    ///
    /// A short report has no `wal`, `load` and `hot_keys`, only the recent `stalls`, and only the few `counters` and
    /// `engine` statistics that the checks of health use.
    ///
    /// ```
    /// use ringkv_wire::{msg::client::StatusRequest, store_status::StoreStatus};
    /// let json = StoreStatus { epoch: 7, ..Default::default() }.into_json(StatusRequest::Short);
    /// assert_eq!(StoreStatus::from_json(&json)?.epoch, 7);
    /// # Ok::<(), serde_json::Error>(())
    /// ```
    pub fn into_json(mut self, request: StatusRequest) -> String {
        if request == StatusRequest::Report {
            return serde_json::to_string(&self).unwrap_or_default();
        }
        self.shorten(request);
        let mut replicas = Vec::new();
        for replica in std::mem::take(&mut self.shards) {
            match ReplicaRow::new(&replica) {
                Some(row) => replicas.push(row),
                None => self.shards.push(replica),
            }
        }
        let members = self.gossip.iter_mut().flat_map(|view| view.nodes.drain(..)).map(MemberRow::new).collect();
        serde_json::to_string(&ShortReport(self, replicas, members)).unwrap_or_default()
    }

    /// Parses a whole or a short report.
    ///
    /// # Errors
    /// Fails if a field is missing or invalid. An unknown field is no error.
    pub fn from_json(json: &str) -> serde_json::Result<StoreStatus> {
        if !json.starts_with('[') {
            return serde_json::from_str(json);
        }
        let ShortReport(mut status, replicas, members) = serde_json::from_str(json)?;
        status.shards.extend(replicas.into_iter().map(ReplicaRow::expand));
        if let Some(view) = &mut status.gossip {
            view.nodes.extend(members.into_iter().map(MemberRow::expand));
        }
        Ok(status)
    }

    /// Removes the fields that `request` does not ask for.
    pub fn shorten(&mut self, request: StatusRequest) {
        if request == StatusRequest::Report {
            return;
        }
        self.counters.retain(|name, _| COUNTERS.contains(&name.as_str()));
        self.engine.retain(|name, _| ENGINE_STATISTICS.contains(&name.as_str()));
        self.wal = String::new();
        if request != StatusRequest::Traffic {
            self.load = Vec::new();
            self.hot_keys = Vec::new();
        }
        let recent = |it: Stalls| Stalls { recent: it.recent, is_debug_build: it.is_debug_build, ..Stalls::default() };
        self.stalls = self.stalls.take().map(recent);
        if !request.has_node_fields() {
            self.gossip = None;
            self.host = None;
            self.node_memory = None;
        }
    }
}
