//! A store's search for the meta leader, and the schedule of its reports, as a pure state machine.
//!
//! Every report is answered with the meta leader, as far as the receiver knows it. A store whose report the leader has
//! not confirmed tries other stores. A new leader also announces itself.

use crate::meta::{report_interval_ns, sizes_interval_ns};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, ShardState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Time after which an unconfirmed report is repeated, ns.
const RETRY_NS: u64 = 500_000_000;
/// The number of unconfirmed reports after which the meta leader may have moved without the store's knowledge.
const LOST_AFTER_MISSES: usize = 10;
/// The number of further unconfirmed reports for which another store's word on the meta leader holds.
const NAMED_MISSES: usize = 20;

/// Decides when and to whom one store reports. The first report is due at once.
#[derive(Debug, Default)]
pub struct Reporter {
    /// The store that last claimed to be the meta leader.
    leader: Option<StoreId>,
    /// The meta leader according to another store. It gets the next report.
    hint: Option<StoreId>,
    /// The number of periods of [`RETRY_NS`] in which the leader has confirmed no report.
    misses: usize,
    /// The meta leader that another store has named while this one had lost it, and `misses` at that time.
    named: Option<(StoreId, usize)>,
    /// Time of the next regular or repeated report, boot ns.
    next_report_ns: u64,
    /// Whether the store's state has changed since the last report.
    has_news: bool,
    /// Whether the meta leader has confirmed, since the store opened, that no replica remains to be rebuilt.
    pub is_redundant: bool,
    /// The last time at which the cluster may have had undelivered eventual writes, boot ns.
    pub undelivered_ns: u64,
    /// The revisions that groups led by this store have reached.
    settled: BTreeMap<ShardId, u64>,
    /// The time from which a report may carry the sizes of the keyspaces again, boot ns.
    next_sizes_ns: Option<u64>,
    /// A map from a peer that may be a copy, which will not send it again. It counts only if the leader is lost.
    pub deferred_map: Option<Arc<ClusterMap>>,
}

impl Reporter {
    /// Returns the store that last claimed to be the meta leader.
    pub fn leader(&self) -> Option<StoreId> {
        self.leader
    }

    /// Returns whether the store can expect new maps from its meta leader.
    pub fn has_leader(&self) -> bool {
        self.misses <= LOST_AFTER_MISSES
    }

    /// Returns the meta leader if it confirms the reports of other stores, but not those of this one.
    pub fn unreachable_leader(&self) -> Option<StoreId> {
        self.named.filter(|&(_, misses)| self.misses <= misses + NAMED_MISSES).map(|(leader, _)| leader)
    }

    /// Returns whether the report to `to` should carry the sizes of the keyspaces that have a limit.
    ///
    /// Each new map causes a report of every store, so a large cluster sends the sizes at a pace of their own.
    pub fn takes_sizes(&mut self, now_ns: u64, map: &ClusterMap, to: StoreId, random: impl Fn() -> u64) -> bool {
        let interval_ns = sizes_interval_ns(map);
        if interval_ns < RETRY_NS {
            return true;
        }
        let due_ns = self.next_sizes_ns.get_or_insert_with(|| now_ns + random() % interval_ns);
        let is_due = now_ns >= *due_ns && self.leader == Some(to);
        if is_due {
            *due_ns = now_ns + interval_ns / 2 + random() % interval_ns;
        }
        is_due
    }

    /// Makes a report due now.
    pub fn report_now(&mut self) {
        self.has_news = true;
    }

    /// Records that the group of `shard` has committed the wanted replicas of `revision` as its voters.
    pub fn on_settled(&mut self, shard: ShardId, revision: u64) {
        self.has_news |= self.settled.insert(shard, revision) != Some(revision);
    }

    /// Returns the revisions that were reached, and forgets those that `map` shows as settled or has replaced.
    pub fn settled(&mut self, map: &ClusterMap) -> Vec<(ShardId, u64)> {
        self.settled.retain(|&shard, &mut revision| {
            map.shard(shard).is_some_and(|info| info.revision == revision && info.state != ShardState::Settled)
        });
        self.settled.iter().map(|(&shard, &revision)| (shard, revision)).collect()
    }

    /// Returns the time at which [`Reporter::tick`] is due, boot ns.
    pub fn next_report_ns(&self) -> u64 {
        self.next_report_ns
    }

    /// Returns the stores to which the caller sends a report now. Call it after each input too.
    ///
    /// `is_large` tells whether `map` is that of a [large cluster](crate::spreading::is_large).
    pub fn tick(&mut self, now_ns: u64, map: &ClusterMap, is_large: bool, random: impl Fn() -> u64) -> Vec<StoreId> {
        let is_due = now_ns >= self.next_report_ns;
        if !std::mem::take(&mut self.has_news) && !is_due {
            return Vec::new();
        }
        // The known leader gets every report, so a slow reply costs nothing. Other stores are asked in addition.
        let is_searching = self.leader.is_none() || self.misses > 0;
        if is_due {
            self.next_report_ns = now_ns + RETRY_NS;
            self.misses += 1;
            if !self.has_leader() {
                self.undelivered_ns = now_ns;
            }
        }
        let candidate = if is_searching && is_due { self.next_candidate(map, is_large, random) } else { None };
        self.leader.into_iter().chain(candidate.filter(|&candidate| Some(candidate) != self.leader)).collect()
    }

    /// Returns a store that may be the meta leader or know it. The map may be so old that all of its meta replicas are
    /// gone, so every second candidate is a random node.
    fn next_candidate(&mut self, map: &ClusterMap, is_large: bool, random: impl Fn() -> u64) -> Option<StoreId> {
        let meta = map.shard(ShardId::META)?;
        // Each candidate costs a connection, and in a large cluster a new leader tells only the meta replicas.
        if self.has_leader() && is_large {
            let is_other = |store: &StoreId| Some(*store) != self.leader;
            let others = Vec::from_iter(meta.stores().filter(is_other));
            let next_in_rotation = others.get(self.misses % others.len().max(1)).copied();
            return self.hint.take().filter(is_other).or(next_in_rotation);
        }
        self.hint.take().or_else(|| {
            if self.misses % 2 == 1 {
                return meta.stores().nth(self.misses / 2 % meta.replicas.len().max(1));
            }
            let node = map.nodes.get(random() as usize % map.nodes.len().max(1))?;
            node.store_ids().nth(random() as usize % usize::from(node.stores.max(1)))
        })
    }

    /// Returns the meta leader if it has confirmed a recent report. The store names it to those who ask.
    pub fn confirmed_leader(&self) -> Option<StoreId> {
        self.leader.filter(|_| self.misses <= 1)
    }

    /// Takes the `leader` that the store `from` has named. Returns whether `from` is a new meta leader.
    pub fn on_leader_hint(&mut self, now_ns: u64, map: &ClusterMap, from: StoreId, leader: Option<StoreId>) -> bool {
        if leader != Some(from) {
            self.hint = leader;
            if let Some(leader) = leader.filter(|_| !self.has_leader()) {
                self.named = Some((leader, self.misses));
            }
            self.leader.take_if(|known| *known == from);
            return false;
        }
        let is_new = self.leader.replace(from) != leader;
        self.has_news |= is_new;
        self.named = None;
        self.deferred_map = None;
        self.misses = 0;
        self.next_report_ns = now_ns + report_interval_ns(map);
        is_new
    }
}
