//! The stores' latest reports, and the health of the nodes that follows from them.

use super::replicas::{has_failed, has_majority, shards_of, with_role};
use super::roll_call::RollCall;
use super::room::Room;
use super::splits::sizes::ShardSizes;
use ringkv_wire::ids::{MemberId, NodeId, Now, ShardId, StoreId};
use ringkv_wire::msg::meta::{SpaceReport, StoreReport};
use ringkv_wire::msg::recovery::Description;
use ringkv_wire::ring::topology::{
    ClusterMap, NodeInfo, NodeProfile, NodeState, ReplicaInfo, ReplicaRole, ShardInfo, ShardState,
};
use std::collections::{BTreeMap, BTreeSet};

/// A store is *silent* when it has missed this many reports.
const MISSED_REPORTS_MAX: u64 = 3;
/// A description of a store's replicas is valid for this many times the time after which a store is silent.
const DESCRIPTION_TIMEOUTS: u64 = 3;
/// An unfit store is *stuck* after this many times the time after which a store is silent, unless it makes progress.
const STUCK_TIMEOUTS: u64 = 4;
/// A store counts as unfit for this many such times after it was stuck. Its fault may not show without the move.
const AVOIDED_TIMEOUTS: u64 = 10;
/// Only this many bytes between two reports count as progress. A slower transfer cannot be what makes a store unfit.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// Returns the interval between two reports of one store, ns: 1 s, and up to 5 s in a cluster of thousands of stores.
pub fn report_interval_ns(map: &ClusterMap) -> u64 {
    let stores: u64 = map.nodes.iter().map(|node| u64::from(node.stores)).sum();
    stores.clamp(1000, 5000) * 1_000_000
}

/// The health of the nodes at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Health {
    /// Whether every store has either reported to this leader or had the time to do so, also after a reset.
    pub is_complete: bool,
    /// The nodes with a store that does not serve now and has not failed yet, except for superseded nodes.
    pub down: BTreeSet<NodeId>,
    /// The nodes whose stores are all silent.
    pub silent: BTreeSet<NodeId>,
    /// The nodes that have been silent for `replace_after`, and that gossip calls down.
    pub dead: BTreeSet<NodeId>,
    /// The stores that have not served for `replace_after`, although their node has been reporting, and those that
    /// keep failing.
    pub failed: BTreeSet<StoreId>,
    /// The nodes with a store that reports, but to which the meta leader cannot connect. They receive no replicas.
    pub unreachable: BTreeSet<NodeId>,
    /// The nodes with a store that is unreachable or unfit, or was stuck. They receive only what no other can take.
    pub unfit: BTreeSet<NodeId>,
    /// The stores that are silent, unfit or lack the newest map, and have long made no progress.
    pub stuck: BTreeSet<StoreId>,
    /// Each fit store with each peer that it has not reached for `replace_after`.
    pub lost_links: BTreeSet<(StoreId, StoreId)>,
    /// The draining nodes that are silent and that gossip calls down. The operator does not want to wait for them.
    pub abandoned: BTreeSet<NodeId>,
    /// The replicas that their stores report as damaged or diverged.
    pub damaged: BTreeSet<(ShardId, MemberId)>,
    /// The nodes that hold no undelivered eventual writes, and can receive none.
    pub delivered: BTreeSet<NodeId>,
    /// The nodes whose disks are above the high watermark.
    pub crowded: BTreeSet<NodeId>,
    /// The nodes that have lacked the space for writes for some seconds.
    pub full: BTreeSet<NodeId>,
    /// A number that rises regularly while a node lacks room for some replica. A plan then depends on every size.
    pub space_period: Option<u64>,
}

impl Health {
    /// Returns whether `node` may hold an eventual write that no other node has, and that it can still deliver. A node
    /// that is removed or evicted is shut out, so only an operator's `--force` may do either in that case.
    pub fn may_have_undelivered(&self, map: &ClusterMap, node: NodeId) -> bool {
        map.has_eventual_pool() && !map.is_expelled(node) && !self.delivered.contains(&node)
    }

    /// Returns whether the move of `shard` should give up its destination `joining`, because that is stuck or
    /// because of disk space.
    ///
    /// A move usually waits for a destination that is down. A shard has only one move at a time, so that wait would
    /// keep its replica on a node that is filling up.
    pub fn needs_other_destination(&self, map: &ClusterMap, shard: &ShardInfo, joining: &ReplicaInfo) -> bool {
        if self.has_better_destination(map, shard, joining) {
            return true;
        }
        let node = joining.store.node;
        let is_absent = self.is_complete && self.down.contains(&node);
        let is_urgent = shard.previous().any(|replica| self.crowded.contains(&replica.store.node));
        shard.id != ShardId::META && (self.full.contains(&node) || (is_absent && is_urgent))
    }

    /// Returns whether `joining` is stuck, and a sound node could take its place. Without one, the move would only
    /// start again.
    pub fn has_better_destination(&self, map: &ClusterMap, shard: &ShardInfo, joining: &ReplicaInfo) -> bool {
        let can_receive = |info: &NodeInfo| {
            let has_problem = [&self.down, &self.unfit, &self.crowded].iter().any(|nodes| nodes.contains(&info.id));
            let is_taken = shard.wanted().any(|replica| replica.store.node == info.id);
            info.state == NodeState::Active && info.weight > 0 && !has_problem && !is_taken
        };
        self.stuck.contains(&joining.store) && map.nodes.iter().any(can_receive)
    }

    /// Returns whether `owner` leaves the eventual `shard`, and an owner that must pull from it cannot reach it.
    pub fn is_cut_off(&self, shard: &ShardInfo, owner: &ReplicaInfo) -> bool {
        let has_newcomer = shard.replicas.iter().any(|it| it.role == ReplicaRole::Joining);
        let mut successors = shard.wanted().filter(|it| !has_newcomer || it.role == ReplicaRole::Joining);
        owner.role == ReplicaRole::Leaving && successors.any(|it| self.lost_links.contains(&(it.store, owner.store)))
    }

    pub fn is_damaged(&self, shard: &ShardInfo, replica: &ReplicaInfo) -> bool {
        self.damaged.contains(&(shard.id, replica.member()))
    }
}

/// What the controller knows about one node. Times are in boot ns.
#[derive(Debug, Default)]
struct NodeRecord {
    /// The time of the node's last report or, if there was none, the time since which it is expected.
    heard_ns: u64,
    /// The time since which the node has been reporting without a gap. Its stores need time to open after a restart.
    up_since_ns: u64,
    /// The time until which the node is taken to run at the address in the map.
    listed_until_ns: u64,
    /// The last time at which a move began to wait for the node.
    awaited_ns: u64,
    /// The number of its stores in the map.
    stores: u16,
    /// The highest epoch that the node has reported.
    epoch: u64,
    /// The node's profile, if its last report said that the map's is outdated.
    profile: Option<NodeProfile>,
    /// The first epoch known to this leader since which the node has had no replicas and has not been active.
    retired_epoch: Option<u64>,
}

/// What the controller knows about one store. Times are in boot ns.
#[derive(Debug, Default)]
pub(super) struct StoreRecord {
    pub heard_ns: u64,
    /// The time of the last report that did not ask for a reset.
    served_ns: Option<u64>,
    /// The time of the first report with the current reset token.
    pub reset_requested_ns: u64,
    /// The time and the epoch of the last reset that this leader has proposed.
    pub last_reset: Option<(u64, u64)>,
    /// The time since which the store has waited for the confirmation that the cluster is redundant.
    waiting_since_ns: Option<u64>,
    /// The last time at which the store made progress or was given a replica. It catches up while the store is sound.
    advanced_ns: u64,
    /// Whether the last report showed a fault or an outdated map.
    was_faulty: bool,
    /// The time until which the store counts as unfit, because it was stuck or was being replaced.
    avoided_until_ns: u64,
    /// The time since which all reports have said that the store lacks space.
    pub full_since_ns: Option<u64>,
    pub report: StoreReport,
}

impl StoreRecord {
    fn is_stuck(&self, now: Now, timeout_ns: u64) -> bool {
        now.boot_ns > self.advanced_ns + STUCK_TIMEOUTS * timeout_ns
    }
}

#[derive(Debug, Default)]
pub(super) struct Reports {
    nodes: BTreeMap<NodeId, NodeRecord>,
    pub stores: BTreeMap<StoreId, StoreRecord>,
    pub room: Room,
    pub roll_call: RollCall,
    /// The replicas of the stores that a recent plan of a recovery has needed.
    pub descriptions: BTreeMap<StoreId, Description>,
    /// Whether a report or a map since the last pass may lead to a change that [`Health`] does not show.
    pub has_news: bool,
    pub sizes: ShardSizes,
    /// The highest revision that each Raft group is known to have reached.
    settled: BTreeMap<ShardId, u64>,
    /// The revisions in which the eventual replicas of each store have completed their parts.
    settled_replicas: BTreeMap<StoreId, Vec<(ShardId, u64)>>,
    /// The time after which a store is silent, ns.
    timeout_ns: u64,
}

impl Reports {
    pub fn new(map: &ClusterMap, now: Now) -> Reports {
        let mut reports = Reports::default();
        reports.follow(map, now);
        reports
    }

    /// Starts to expect the new nodes of `map`, and forgets the nodes and shards that it no longer lists.
    pub fn follow(&mut self, map: &ClusterMap, now: Now) {
        self.timeout_ns = MISSED_REPORTS_MAX * report_interval_ns(map);
        self.nodes.retain(|&node, _| map.node(node).is_some());
        let is_member = |node| map.node(node).is_some() && !map.is_expelled(node);
        self.stores.retain(|store, _| is_member(store.node));
        self.settled_replicas.retain(|store, _| is_member(store.node));
        self.has_news = true;
        self.sizes.recount(map);
        self.room.follow(map);
        self.settled.retain(|&shard, _| map.shard(shard).is_some_and(|shard| shard.state != ShardState::Settled));
        for shard in map.shards.iter().filter(|shard| shard.revision == map.epoch) {
            for replica in shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Joining) {
                // Only a stuck store gets new time, or each further move would prolong the wait of the earlier ones.
                if let Some(store) = self.stores.get_mut(&replica.store).filter(|it| it.is_stuck(now, self.timeout_ns))
                {
                    store.advanced_ns = now.boot_ns;
                }
                self.nodes.entry(replica.store.node).and_modify(|node| node.awaited_ns = now.boot_ns);
            }
        }
        for node in &map.nodes {
            let is_host = map.replica_count(node.id) > 0;
            let expected = NodeRecord { heard_ns: now.boot_ns, up_since_ns: now.boot_ns, ..NodeRecord::default() };
            // No peer refuses the copy of a node without replicas, so the original gets time to report first.
            let listed_until_ns = if is_host { 0 } else { now.boot_ns + self.timeout_ns };
            let record = self.nodes.entry(node.id).or_insert(NodeRecord { listed_until_ns, ..expected });
            // Added stores open only now, and must not count as failed for the time before.
            if std::mem::replace(&mut record.stores, node.stores) < node.stores {
                record.up_since_ns = now.boot_ns;
            }
            let is_retired = node.state != NodeState::Active && !is_host;
            record.retired_epoch = is_retired.then(|| record.retired_epoch.unwrap_or(map.epoch));
        }
    }

    pub fn record(&mut self, map: &ClusterMap, now: Now, from: StoreId, mut report: StoreReport) {
        let is_member = map.address(from).is_some() && !map.is_expelled(from.node);
        let is_relayed = |node: &&NodeInfo| {
            node.id != from.node && report.profile.as_ref().is_some_and(|it| it.incarnation == node.incarnation)
        };
        let moved = report.profile.as_ref().and_then(|_| map.nodes.iter().find(is_relayed));
        let subject = moved.map_or(from.node, |node| node.id);
        let Some(node) = self.nodes.get_mut(&subject).filter(|_| is_member) else { return };
        // A node cannot move while it still reports from its address. The sender must be a copy.
        let listed = map.node(subject).map(|info| &info.address);
        if report.profile.as_ref().is_none_or(|profile| Some(&profile.address) == listed) {
            node.listed_until_ns = now.boot_ns + self.timeout_ns / 2;
        } else if now.boot_ns < node.listed_until_ns {
            return;
        }
        self.has_news |= node.profile != report.profile;
        node.profile = report.profile.take();
        // A report that passes on the new address of another node tells nothing else.
        if subject != from.node {
            return;
        }
        if now.boot_ns > node.heard_ns + self.timeout_ns {
            node.up_since_ns = now.boot_ns;
        }
        self.roll_call.on_report(from);
        node.heard_ns = now.boot_ns;
        node.epoch = node.epoch.max(report.epoch);
        let change_log_sizes = BTreeMap::from_iter(report.change_log_sizes.drain(..));
        for (shard, bytes) in report.sizes.drain(..).filter(|&(shard, _)| map.shard(shard).is_some()) {
            let log_bytes = change_log_sizes.get(&shard).copied().unwrap_or(0);
            self.has_news |= self.sizes.record(shard, bytes, log_bytes, map.settings.split_bytes);
        }
        self.record_settled(map, from, std::mem::take(&mut report.settled));
        report.damaged.retain(|&(shard, _)| map.shard(shard).is_some());
        report.incoming.retain(|&(shard, ..)| map.shard(shard).is_some());
        report.rewriting.retain(|&shard| map.shard(shard).is_some());
        let is_cut_from_group = !report.is_unfit && report.lost_peers.iter().any(|&it| self.cannot_join(map, from, it));
        let store = self.stores.entry(from).or_default();
        let was_silent = now.boot_ns > store.heard_ns + self.timeout_ns;
        self.has_news |= was_silent || has_news(&store.report, &report);
        if report.reset_token.is_none() {
            store.served_ns = Some(now.boot_ns);
        } else if report.reset_token != store.report.reset_token {
            store.reset_requested_ns = now.boot_ns;
        }
        store.waiting_since_ns = report.awaits_redundancy.then(|| store.waiting_since_ns.unwrap_or(now.boot_ns));
        report.is_unfit |= report.is_unreachable;
        // A store without peers cannot judge itself, but a hung disk or a stalled link keeps new maps from it.
        let is_sound = !report.is_unfit && (report.epoch >= map.epoch || report.epoch > store.report.epoch);
        let received_bytes = |it: &StoreReport| it.incoming.iter().fold(0, |sum: u64, it| sum.saturating_add(it.1));
        let is_receiving = received_bytes(&report).abs_diff(received_bytes(&store.report)) >= PROGRESS_BYTES_MIN;
        // A store that receives nothing does not know the meta leader, and reaches it only now and then.
        let was_faulty = std::mem::replace(&mut store.was_faulty, report.is_unfit || report.epoch < map.epoch);
        let may_have_restarted = was_silent && !was_faulty;
        if is_cut_from_group && !is_receiving {
            store.advanced_ns = 0;
        } else if may_have_restarted || is_receiving {
            store.advanced_ns = now.boot_ns;
        } else if is_sound {
            // A very slow disk has sound moments between its stalls. Each cancels only as much of the time before.
            let interval_ns = now.boot_ns.saturating_sub(store.heard_ns);
            let earliest_ns = now.boot_ns.saturating_sub(STUCK_TIMEOUTS * self.timeout_ns);
            store.advanced_ns = now.boot_ns.min(store.advanced_ns.max(earliest_ns) + 2 * interval_ns);
        }
        if store.is_stuck(now, self.timeout_ns) || report.is_unreliable {
            store.avoided_until_ns = now.boot_ns + AVOIDED_TIMEOUTS * self.timeout_ns;
        }
        let is_full = report.space.is_some_and(|space| space.is_full);
        store.full_since_ns = is_full.then(|| store.full_since_ns.unwrap_or(now.boot_ns));
        store.heard_ns = now.boot_ns;
        store.report = report;
    }

    pub fn record_settled(&mut self, map: &ClusterMap, store: StoreId, mut settled: Vec<(ShardId, u64)>) {
        if map.address(store).is_none() || map.is_expelled(store.node) {
            return;
        }
        settled.retain(|&(shard, revision)| map.shard(shard).is_some_and(|it| it.revision == revision));
        // A leader speaks for its Raft group. An eventual replica speaks only for itself.
        for (shard, revision) in settled.extract_if(.., |(shard, _)| map.eventual_pool(*shard).is_none()) {
            self.has_news |= self.settled.insert(shard, revision) != Some(revision);
        }
        let known = self.settled_replicas.remove(&store).unwrap_or_default();
        self.has_news |= known != settled;
        self.settled_replicas.extend((!settled.is_empty()).then_some((store, settled)));
    }

    /// Returns whether `store` is joining a Raft group of `peer`, which is fit but does not reach it. If `peer` leads,
    /// the move never ends.
    fn cannot_join(&self, map: &ClusterMap, store: StoreId, peer: StoreId) -> bool {
        let is_cut =
            self.stores.get(&peer).is_some_and(|it| !it.report.is_unfit && it.report.lost_peers.contains(&store));
        let is_joining = |shard: &ShardInfo| with_role(shard, ReplicaRole::Joining).is_some_and(|it| it.store == store);
        is_cut && map.shards_on(peer).any(|shard| is_joining(shard) && map.eventual_pool(shard.id).is_none())
    }

    pub fn sizes(&self) -> &BTreeMap<ShardId, u64> {
        &self.sizes.bytes
    }

    pub fn begin_pass(&mut self, map: &ClusterMap) {
        self.has_news = false;
        self.sizes.recount(map);
        self.measure_room(map);
    }

    pub fn awaits_reset(&self, now: Now) -> bool {
        self.stores.values().any(|store| store.report.reset_token.is_some() && self.is_reporting(store, now))
    }

    /// Returns the disk space according to each store that is in touch whenever its node is, in the order of the IDs.
    pub fn spaces(&self) -> impl Iterator<Item = (StoreId, SpaceReport)> {
        self.stores.iter().filter_map(|(&store, record)| {
            let is_recent = record.heard_ns + self.timeout_ns >= self.nodes.get(&store.node)?.heard_ns;
            Some((store, record.report.space.filter(|_| is_recent)?))
        })
    }

    /// Fills in the fields of `health` that concern disk space.
    pub fn judge_space(&mut self, map: &ClusterMap, now: Now, health: &mut Health) {
        let mut room = std::mem::take(&mut self.room);
        room.judge(map, self, now, health);
        self.room = room;
    }

    /// Updates [`Room::disks`] for a plan. Call it after [`Reports::judge_space`].
    pub fn measure_room(&mut self, map: &ClusterMap) {
        let mut room = std::mem::take(&mut self.room);
        room.measure(map, self);
        self.room = room;
    }

    /// Returns the waiting stores to which the cluster's redundancy can now be confirmed.
    ///
    /// Each replica that could be rebuilt elsewhere must have served since the store began to wait. A machine that was
    /// destroyed just before its successor started would otherwise still count. After a change of an eventual shard's
    /// owners, they must also have pulled from each other, or the loss of one more would leave no read quorum.
    pub fn confirm_redundancy(&mut self, map: &ClusterMap, health: &Health) -> Vec<StoreId> {
        let is_waiting = |record: &StoreRecord| record.report.awaits_redundancy;
        if !health.is_complete || !self.stores.values().any(is_waiting) {
            return Vec::new();
        }
        let is_up = |node: NodeId| !health.down.contains(&node);
        let is_host = |node: &&NodeInfo| node.state == NodeState::Active && node.weight > 0 && is_up(node.id);
        let hosts = Vec::from_iter(map.nodes.iter().filter(is_host));
        let wanted_by_pool = BTreeMap::from_iter(map.pools.iter().map(|pool| (pool.id, map.wanted_replicas(pool))));
        let mut confirmed_ns = u64::MAX;
        for shard in &map.shards {
            let is_intact = |replica: &&ReplicaInfo| !map.is_lost(replica) && !health.is_damaged(shard, replica);
            let live = || shard.previous().filter(is_intact).filter(|replica| is_up(replica.store.node));
            let needed = if map.eventual_pool(shard.id).is_some() { 1 } else { shard.previous().count() / 2 + 1 };
            let is_destination = |node: &NodeInfo| live().all(|replica| replica.store.node != node.id);
            if live().count() >= needed && hosts.iter().copied().any(is_destination) {
                let served_ns = |it: &ReplicaInfo| self.stores.get(&it.store).filter(|_| is_intact(&it))?.served_ns;
                let wanted = wanted_by_pool.get(&shard.id.pool()).copied().unwrap_or(0);
                let is_whole = shard.id == ShardId::META || live().count() >= wanted.into();
                let times = shard.previous().map(|replica| served_ns(replica).filter(|_| is_whole).unwrap_or(0));
                confirmed_ns = times.fold(confirmed_ns, u64::min);
            }
            let mut unspread = map.past_owners(shard.id).iter().flat_map(|past| &past.members);
            if unspread.any(|&member| !shard.has_removed(member)) && live().count() == shard.replicas.len() {
                return Vec::new();
            }
        }
        let confirmed = self.stores.iter_mut().filter_map(|(&store, record)| {
            // The store asks again with its next report, so the shards are not examined at each poll.
            let has_asked = std::mem::take(&mut record.report.awaits_redundancy);
            record.waiting_since_ns.take_if(|since_ns| has_asked && *since_ns <= confirmed_ns).map(|_| store)
        });
        confirmed.collect()
    }

    /// Returns the profile that `node` wants the map to have, if it differs.
    pub fn profile(&self, node: NodeId) -> Option<&NodeProfile> {
        self.nodes.get(&node)?.profile.as_ref()
    }

    /// Returns the highest epoch that `node` has reported to this leader.
    pub fn epoch_of(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |node| node.epoch)
    }

    /// Returns the time from which all of `nodes` count as silent. A replica may have heard from them until then.
    pub fn silent_from_ns<'a>(&self, nodes: impl Iterator<Item = &'a NodeInfo>) -> u64 {
        let records = nodes.filter_map(|node| self.nodes.get(&node.id));
        records.map(|node| node.heard_ns + self.timeout_ns).max().unwrap_or(0)
    }

    pub fn drop_old_descriptions(&mut self, now: Now) {
        let oldest_ns = now.boot_ns.saturating_sub(DESCRIPTION_TIMEOUTS * self.timeout_ns);
        self.descriptions.retain(|_, description| (oldest_ns..=now.boot_ns).contains(&description.ticket.issued_ns));
    }

    pub fn is_reporting(&self, store: &StoreRecord, now: Now) -> bool {
        now.boot_ns <= store.heard_ns + self.timeout_ns
    }

    /// Returns whether `store` serves, according to a report that arrived at `since_ns` or later.
    pub fn is_serving(&self, store: StoreId, now: Now, since_ns: u64) -> bool {
        self.stores.get(&store).is_some_and(|record| {
            record.report.reset_token.is_none() && record.heard_ns >= since_ns && self.is_reporting(record, now)
        })
    }

    /// Returns whether the replica on `store` has completed its part in the current revision of the eventual `shard`.
    pub fn has_settled(&self, store: StoreId, shard: &ShardInfo) -> bool {
        self.settled_replicas.get(&store).is_some_and(|settled| settled.contains(&(shard.id, shard.revision)))
    }

    /// Returns whether the Raft group of `shard` is known to have committed the shard's current revision.
    pub fn has_group_settled(&self, shard: &ShardInfo) -> bool {
        self.settled.get(&shard.id) == Some(&shard.revision)
    }

    /// Returns whether each store of a node had nothing to deliver when it knew that it would receive no more writes.
    fn has_delivered(&self, info: &NodeInfo, node: &NodeRecord) -> bool {
        let Some(epoch) = node.retired_epoch else { return false };
        let is_empty = |report: &StoreReport| !report.has_undelivered && report.reset_token.is_none();
        let report = |store| self.stores.get(&store).map(|record| &record.report);
        info.store_ids().all(|store| report(store).is_some_and(|report| report.epoch >= epoch && is_empty(report)))
    }

    /// Returns whether a store has undelivered eventual writes, or may not know that it is no owner any more.
    pub fn may_have_undelivered(&self, map: &ClusterMap, health: &Health) -> bool {
        let eventual = map.pools.iter().filter(|pool| pool.eventual.is_some()).flat_map(|pool| shards_of(map, pool.id));
        let changed_epoch = eventual.map(|shard| shard.revision).max().unwrap_or(0);
        let is_superseded = |node: &NodeId| health.silent.contains(node) && !health.down.contains(node);
        let mut members = self.stores.iter().filter(|(store, _)| !is_superseded(&store.node));
        let has_unknown = health.down.iter().any(|&node| self.epoch_of(node) == 0);
        has_unknown || members.any(|(_, it)| it.report.has_undelivered || it.report.epoch < changed_epoch)
    }

    /// Returns the highest epoch of a map that its store doubts, or 0.
    pub fn doubted_epoch(&self) -> u64 {
        self.stores.values().filter(|it| it.report.doubts_map).map(|it| it.report.epoch).max().unwrap_or(0)
    }

    /// Returns an epoch that all reporting stores have reached.
    pub fn lowest_live_epoch(&self, now: Now) -> u64 {
        let live = self.stores.iter().filter(|(id, it)| self.is_reporting(it, now) && !self.roll_call.is_missing(**id));
        live.map(|(_, store)| store.report.epoch).min().unwrap_or(0)
    }

    pub fn health(&self, map: &ClusterMap, now: Now, is_down: &dyn Fn(NodeId) -> bool) -> Health {
        let elapsed = |since_ns: u64| now.boot_ns.saturating_sub(since_ns);
        let replace_after_ns = map.settings.replace_after_ms.saturating_mul(1_000_000).max(self.timeout_ns);
        let mut health = Health { is_complete: true, ..Health::default() };
        for (&store, record) in &self.stores {
            if self.is_reporting(record, now) {
                let is_unfit = record.report.is_unfit || now.boot_ns < record.avoided_until_ns;
                health.failed.extend(record.report.is_unreliable.then_some(store));
                health.unreachable.extend(record.report.is_unreachable.then_some(store.node));
                health.unfit.extend(is_unfit.then_some(store.node));
                let lost_peers = record.report.lost_peers.iter().filter(|_| !is_unfit);
                health.lost_links.extend(lost_peers.map(|&peer| (store, peer)));
                health.stuck.extend(record.is_stuck(now, self.timeout_ns).then_some(store));
            }
            let damaged = record.report.damaged.iter();
            health.damaged.extend(damaged.map(|&(shard, replica)| (shard, MemberId { store, replica })));
        }
        for (info, node) in map.nodes.iter().filter_map(|info| Some((info, self.nodes.get(&info.id)?))) {
            health.delivered.extend(self.has_delivered(info, node).then_some(info.id));
            let is_superseded = info.state == NodeState::Replaced && node.retired_epoch.is_some();
            if is_superseded {
                let has_returned = node.epoch > 0 && elapsed(node.heard_ns) <= self.timeout_ns;
                health.silent.extend((!has_returned).then_some(info.id));
                continue;
            }
            if elapsed(node.heard_ns) > self.timeout_ns || info.state == NodeState::Evicted {
                health.silent.insert(info.id);
                health.down.insert(info.id);
                let is_overdue = elapsed(node.heard_ns) > replace_after_ns;
                health.dead.extend((is_overdue && is_down(info.id)).then_some(info.id));
                let is_stuck = is_overdue && elapsed(node.awaited_ns) > self.timeout_ns;
                health.stuck.extend(info.store_ids().filter(|_| is_stuck));
                health.abandoned.extend((info.state == NodeState::Draining && is_down(info.id)).then_some(info.id));
                continue;
            }
            // The first report of a node arrives before the link to it is open.
            health.is_complete &= !health.unreachable.contains(&info.id) || elapsed(node.up_since_ns) > self.timeout_ns;
            for store in info.store_ids().filter(|&store| !self.is_serving(store, now, 0)) {
                let record = self.stores.get(&store);
                let since_ns = record.and_then(|record| record.served_ns).unwrap_or(0).max(node.up_since_ns);
                health.is_complete &= record.is_some() || elapsed(since_ns) > self.timeout_ns;
                // A store that was just reset is about to serve. Its replicas would otherwise be rebuilt elsewhere,
                // and then move back for balance.
                let reset_ns = record.and_then(|record| record.last_reset).map(|(at_ns, _)| at_ns);
                health.is_complete &= reset_ns.is_none_or(|at_ns| elapsed(at_ns) > self.timeout_ns);
                // The stores of a node that has just stopped fall silent at slightly different times.
                if node.heard_ns.saturating_sub(since_ns) > replace_after_ns {
                    health.failed.insert(store);
                } else {
                    health.down.insert(info.id);
                }
            }
        }
        // No replica must move to a node that has missed a roll call. It either reports or is silent within seconds.
        let is_late = |store: StoreId| self.roll_call.is_missing(store) && self.is_serving(store, now, 0);
        health.is_complete &= !self.stores.keys().copied().any(is_late);
        // A store that keeps failing still votes. It stays until the shards that need its vote are repaired.
        for (&store, _) in self.stores.iter().filter(|(_, it)| it.report.is_unreliable && !it.report.is_unfit) {
            let works = |replica: &ReplicaInfo| !has_failed(map, &health, replica);
            let needs_vote = |shard: &ShardInfo| {
                !has_majority(shard.previous(), works)
                    && has_majority(shard.previous(), |it| it.store == store || works(it))
            };
            if map.shards_on(store).any(needs_vote) {
                health.failed.remove(&store);
            }
        }
        health
    }

    /// Finishes each move whose Raft group has reached the shard's current revision. Only this unlists a Raft replica.
    pub fn settle(&self, map: &mut ClusterMap) {
        for (&shard, &revision) in &self.settled {
            let Some(shard) = map.shard_index(shard).map(|at| &mut map.shards[at]) else { continue };
            // A late report of the last move must not end a split.
            if shard.revision == revision && shard.is_serving() {
                finish_move(shard);
            }
        }
    }
}

/// Returns whether the `new` report of a store needs a pass. Sizes and the progress of transfers do not.
fn has_news(old: &StoreReport, new: &StoreReport) -> bool {
    let has_progressed = old.epoch != new.epoch || old.rewriting != new.rewriting || old.pulls != new.pulls;
    has_progressed || old.reset_token != new.reset_token || new.awaits_redundancy
}

/// Settles `shard` on its wanted replicas.
pub(super) fn finish_move(shard: &mut ShardInfo) {
    shard.state = ShardState::Settled;
    shard.replicas.retain(|replica| replica.role != ReplicaRole::Leaving);
    shard.replicas.iter_mut().for_each(|replica| replica.role = ReplicaRole::Staying);
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::ClusterId;

    #[test]
    fn store_that_is_mostly_unfit_becomes_stuck_and_a_sound_report_ends_that() {
        let profile = |id| NodeInfo::new(NodeId(id), format!("kv-{id}:7400").parse().unwrap(), 1).profile();
        let map = super::super::found(ClusterId([7; 16]), &[1, 2, 3].map(profile), &Default::default()).unwrap();
        let store = map.shards[0].replicas[0].store;
        let stuck_seconds = |is_unfit: fn(u64) -> bool| {
            let at = |second: u64| Now { boot_ns: (100 + second) * 1_000_000_000, wall_ms: 0 };
            let mut reports = Reports::new(&map, at(0));
            let is_stuck = |&second: &u64| {
                let report = StoreReport { epoch: map.epoch, is_unfit: is_unfit(second), ..StoreReport::default() };
                reports.record(&map, at(second), store, report);
                reports.health(&map, at(second), &|_| false).stuck.contains(&store)
            };
            Vec::from_iter((0..100).filter(is_stuck))
        };
        assert_eq!(stuck_seconds(|second| second % 10 != 0).first(), Some(&15));
        assert_eq!(stuck_seconds(|second| second % 10 < 4), [0; 0]);
        assert_eq!(stuck_seconds(|second| second < 90).last(), Some(&89));
    }

    #[test]
    fn new_moves_do_not_keep_an_unfit_store_from_becoming_stuck() {
        let profile = |id| NodeInfo::new(NodeId(id), format!("kv-{id}:7400").parse().unwrap(), 1).profile();
        let mut map = super::super::found(ClusterId([7; 16]), &[1, 2, 3].map(profile), &Default::default()).unwrap();
        map.shards[0].replicas[0].role = ReplicaRole::Joining;
        map.shards[0].revision = map.epoch;
        let store = map.shards[0].replicas[0].store;
        let at = |second: u64| Now { boot_ns: (100 + second) * 1_000_000_000, wall_ms: 0 };
        let mut reports = Reports::new(&map, at(0));
        let is_stuck = |&second: &u64| {
            let report = StoreReport { epoch: map.epoch, is_unfit: true, ..StoreReport::default() };
            reports.record(&map, at(second), store, report);
            if second % 5 == 0 {
                reports.follow(&map, at(second));
            }
            reports.health(&map, at(second), &|_| false).stuck.contains(&store)
        };
        assert_eq!(Vec::from_iter((0..30).filter(is_stuck)), [13, 14, 28, 29], "a stuck store gets time for a move");
    }

    #[test]
    fn joining_store_is_stuck_once_it_and_a_fit_voter_have_lost_each_other() {
        let profile = |id| NodeInfo::new(NodeId(id), format!("kv-{id}:7400").parse().unwrap(), 1).profile();
        let mut map = super::super::found(ClusterId([7; 16]), &[1, 2, 3].map(profile), &Default::default()).unwrap();
        map.shards[0].replicas[0].role = ReplicaRole::Joining;
        let [joining, voter] = [0, 1].map(|at| map.shards[0].replicas[at].store);
        let now = Now { boot_ns: 100_000_000_000, wall_ms: 0 };
        for is_unfit in [false, true] {
            let mut reports = Reports::new(&map, now);
            let lost = |peer| StoreReport { epoch: map.epoch, lost_peers: vec![peer], ..StoreReport::default() };
            reports.record(&map, now, voter, StoreReport { is_unfit, ..lost(joining) });
            reports.record(&map, now, joining, lost(voter));
            assert_eq!(reports.health(&map, now, &|_| false).stuck.contains(&joining), !is_unfit);
        }
    }
}
