//! Finds the meta leader, and sends it this store's reports.
//!
//! Every report is answered with the meta leader, as far as the receiver knows it. A store whose report the leader has
//! not confirmed tries other stores. A new leader also announces itself.

use crate::store::handlers::ClusterHandler;
use ringkv_core::meta::report_interval_ns;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::meta::{MetaMessage, StoreReport};
use ringkv_wire::ring::topology::ShardState;
use std::collections::BTreeMap;

/// Time after which an unconfirmed report is repeated, ns.
const RETRY_NS: u64 = 500_000_000;
/// The number of unconfirmed reports after which the meta leader may have moved without the store's knowledge.
const LOST_AFTER_MISSES: usize = 10;
/// The number of further unconfirmed reports for which another store's word on the meta leader holds.
const NAMED_MISSES: usize = 20;

#[derive(Default)]
pub(crate) struct Reporter {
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
    pub(crate) is_redundant: bool,
    /// The revisions that groups led by this store have reached.
    settled: BTreeMap<ShardId, u64>,
}

impl Reporter {
    pub(super) fn leader(&self) -> Option<StoreId> {
        self.leader
    }

    /// Returns whether the store can expect new maps from its meta leader.
    pub(super) fn has_leader(&self) -> bool {
        self.misses <= LOST_AFTER_MISSES
    }

    /// Returns the meta leader if it confirms the reports of other stores, but not those of this one.
    pub(crate) fn unreachable_leader(&self) -> Option<StoreId> {
        self.named.filter(|&(_, misses)| self.misses <= misses + NAMED_MISSES).map(|(leader, _)| leader)
    }

    pub(crate) fn report_now(&mut self) {
        self.has_news = true;
    }

    /// Records that the group of `shard` has committed the wanted replicas of `revision` as its voters.
    pub(crate) fn on_settled(&mut self, shard: ShardId, revision: u64) {
        self.has_news |= self.settled.insert(shard, revision) != Some(revision);
    }
}

impl ClusterHandler<'_> {
    /// Sends a report if one is due. Returns the time of the next one, boot ns.
    pub(super) fn report_tick(&mut self, now: Now) -> u64 {
        let reporter = &mut self.cluster.reporter;
        let is_due = now.boot_ns >= reporter.next_report_ns;
        if !std::mem::take(&mut reporter.has_news) && !is_due {
            return reporter.next_report_ns;
        }
        // The known leader gets every report, so a slow reply costs nothing. Other stores are asked in addition.
        let is_searching = reporter.leader.is_none() || reporter.misses > 0;
        let leader = reporter.leader;
        if is_due {
            reporter.next_report_ns = now.boot_ns + RETRY_NS;
            reporter.misses += 1;
        }
        let candidate = if is_searching && is_due { self.next_candidate() } else { None };
        let report = self.build_report();
        for to in leader.into_iter().chain(candidate.filter(|&candidate| Some(candidate) != leader)) {
            self.send_meta(to, MetaMessage::Report(report.clone()));
        }
        self.cluster.reporter.next_report_ns
    }

    /// Returns a store that may be the meta leader or know it. The map may be so old that all of its meta replicas are
    /// gone, so every second candidate is a random node.
    fn next_candidate(&mut self) -> Option<StoreId> {
        let meta = self.env.map.shard(ShardId::META)?;
        let misses = self.cluster.reporter.misses;
        self.cluster.reporter.hint.take().or_else(|| {
            if misses % 2 == 1 {
                return meta.stores().nth(misses / 2 % meta.replicas.len().max(1));
            }
            let node = self.env.map.nodes.get(self.env.host.random() as usize % self.env.map.nodes.len().max(1))?;
            node.store_ids().nth(self.env.host.random() as usize % usize::from(node.stores.max(1)))
        })
    }

    /// Returns the size of the tables that belong neither to a listed replica nor to the hints.
    fn unlisted_bytes(&self) -> u64 {
        let map = &self.env.map;
        let is_listed = |shard| map.shard(shard).is_some_and(|info| map.replica_on(info, self.env.config.id).is_some());
        let kept = self.shards.trees().filter(|state| state.shard == ShardId::HINTS || is_listed(state.shard));
        self.env.engine.stats().table_bytes.saturating_sub(kept.map(|state| state.tree.table_bytes()).sum())
    }

    fn build_report(&mut self) -> StoreReport {
        let map = &self.env.map;
        self.cluster.reporter.settled.retain(|&shard, &mut revision| {
            map.shard(shard).is_some_and(|info| info.revision == revision && info.state != ShardState::Settled)
        });
        let listed = map.node(self.env.config.id.node).map(|node| node.profile());
        let led = self.shards.iter().filter(|state| state.replica.is_leader());
        let incoming = self.shards.iter().filter_map(|state| {
            let (received, total) = self.snapshots.incoming_progress(state.key())?;
            Some((state.shard, received, total))
        });
        let mut report = StoreReport {
            epoch: map.epoch,
            profile: (listed.as_ref() != Some(&self.env.config.profile)).then(|| self.env.config.profile.clone()),
            reset_token: self.env.reset_token,
            settled: self.cluster.reporter.settled.iter().map(|(&shard, &revision)| (shard, revision)).collect(),
            sizes: led
                .map(|state| (state.shard, state.tree.table_bytes() + state.tree.memtable_bytes() as u64))
                .collect(),
            keyspace_sizes: if self.env.is_serving() { self.shards.limited_sizes(map) } else { Vec::new() },
            incoming: incoming.collect(),
            damaged: self.integrity.lineage.record().stopped().collect(),
            doubts_map: self.integrity.doubts(map),
            doubts_ids: self.integrity.lineage.doubts_ids(),
            has_undelivered: false,
            free_bytes: self.wal.spare_bytes(self.env),
            space: self.wal.space_report(self.env, self.unlisted_bytes()),
            awaits_redundancy: !self.cluster.reporter.is_redundant,
            is_unreliable: self.env.is_unreliable()
                || self.health.monitor.needs_replacement(map.settings.replace_after_ms),
            rewriting: self.shards.rewriting_shards(self.env, self.wal.lacks_space(self.env)),
        };
        if self.env.is_serving() {
            self.shards.add_eventual_to_report(&mut report);
        }
        report
    }

    /// Passes a report to the controller if this store is the meta leader, and names the leader in any case.
    pub(super) fn on_report(&mut self, now: Now, from: StoreId, report: StoreReport) {
        self.compare_epochs(from, report.epoch);
        let me = self.env.config.id;
        let leader = match self.controller() {
            Some(controller) => {
                controller.on_report(now, from, report);
                self.cluster.wake();
                Some(me)
            }
            None => {
                let reporter = &self.cluster.reporter;
                reporter.leader.filter(|&leader| leader != me && reporter.misses <= 1)
            }
        };
        self.send_meta(from, MetaMessage::Leader(leader));
    }

    pub(super) fn on_leader_hint(&mut self, now: Now, from: StoreId, leader: Option<StoreId>) {
        let reporter = &mut self.cluster.reporter;
        if leader != Some(from) {
            reporter.hint = leader;
            if let Some(leader) = leader.filter(|_| !reporter.has_leader()) {
                reporter.named = Some((leader, reporter.misses));
            }
            reporter.leader.take_if(|known| *known == from);
            return;
        }
        if reporter.leader.replace(from) != leader {
            reporter.has_news = true;
            self.cluster.forwards.resend_now();
            self.cluster.next_tick_ns = 0;
        }
        reporter.named = None;
        reporter.misses = 0;
        reporter.next_report_ns = now.boot_ns + report_interval_ns(&self.env.map);
    }
}
