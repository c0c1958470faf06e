//! Builds this store's reports, and sends them as the [`Reporter`](ringkv_core::reporter::Reporter) decides.

use crate::store::handlers::ClusterHandler;
use ringkv_core::link_health::LinkHealth;
use ringkv_core::meta::report_interval_ns;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::msg::admin::Ticket;
use ringkv_wire::msg::meta::{ClockReading, MetaMessage, StoreReport};
use ringkv_wire::msg::recovery::Description;
use ringkv_wire::protocol::Feature;

impl ClusterHandler<'_> {
    /// Sends a report if one is due. Returns the time of the next one, boot ns.
    pub(super) fn report_tick(&mut self, now: Now) -> u64 {
        let is_large = self.cluster.maps.spreading.is_large();
        for to in self.cluster.reporter.tick(now.boot_ns, &self.env.map, is_large, || self.env.host.random()) {
            let report = self.build_report(now, to);
            self.send_meta(to, MetaMessage::Report(report));
        }
        if !self.cluster.reporter.has_leader()
            && let Some(map) = self.cluster.reporter.deferred_map.take()
        {
            self.offer_map(map);
        }
        self.cluster.reporter.next_report_ns()
    }

    /// Returns the size of the tables that belong neither to a listed replica nor to the hints.
    fn unlisted_bytes(&self) -> u64 {
        let map = &self.env.map;
        let is_listed = |shard| map.shard(shard).is_some_and(|info| map.replica_on(info, self.env.config.id).is_some());
        let kept = self.shards.trees().filter(|state| state.shard == ShardId::HINTS || is_listed(state.shard));
        self.env.engine.stats().table_bytes.saturating_sub(kept.map(|state| state.tree.levels().table_bytes()).sum())
    }

    fn build_report(&mut self, now: Now, to: StoreId) -> StoreReport {
        let map = &self.env.map;
        let takes_sizes = self.cluster.reporter.takes_sizes(now.boot_ns, map, to, || self.env.host.random());
        let settled = self.cluster.reporter.settled(map);
        let listed = map.node(self.env.config.id.node).map(|node| node.profile());
        let led = || self.shards.iter().filter(|state| state.replica.is_leader());
        let change_log_sizes = led().filter_map(|state| {
            let sizes = state.tree.estimator().table_bytes_by_keyspace();
            let bytes: u64 = sizes.range(KeyspaceId::CHANGE_LOGS..).map(|(_, bytes)| bytes).sum();
            (bytes > 0).then_some((state.shard, bytes))
        });
        let incoming = self.shards.iter().filter_map(|state| {
            let awaited = state.replica.has_discarded_tree().then_some((0, 0));
            let (received, total) = self.snapshots.incoming_progress(state.key()).or(awaited)?;
            Some((state.shard, received, total))
        });
        let mut report = StoreReport {
            epoch: map.epoch,
            profile: (listed.as_ref() != Some(&self.env.config.profile)).then(|| self.env.config.profile.clone()),
            reset_token: self.env.reset_token,
            settled,
            change_log_sizes: change_log_sizes.collect(),
            sizes: led()
                .map(|state| (state.shard, state.tree.levels().table_bytes() + state.tree.memtables().bytes() as u64))
                .collect(),
            keyspace_sizes: if takes_sizes && self.env.is_serving() {
                self.shards.limited_sizes(map)
            } else {
                Vec::new()
            },
            incoming: incoming.collect(),
            damaged: self.integrity.lineage.record().stopped().collect(),
            doubts_map: self.integrity.doubts(map),
            doubts_ids: self.integrity.lineage.doubts_ids(),
            has_undelivered: false,
            pulls: None,
            space: self.wal.space_report(self.env, self.unlisted_bytes()),
            awaits_redundancy: !self.cluster.reporter.is_redundant,
            is_unreliable: self.env.is_unreliable()
                || self.health.monitor.needs_replacement(map.settings.replace_after_ms),
            is_unfit: self.health.monitor.has_fault(),
            lost_peers: self.env.lost_peers.clone(),
            is_unreachable: false,
            rewriting: self.shards.rewriting_shards(self.env, self.wal.lacks_space(self.env)),
            clock: Some(ClockReading { boot_ns: now.boot_ns, wall_ms: now.wall_ms }),
        };
        if self.env.is_serving() {
            self.shards.add_eventual_to_report(map, &mut report);
        }
        report
    }

    /// Answers the meta leader, which plans a recovery. A store that is out of service does not know its replicas.
    pub(super) fn describe_replicas(&mut self, now: Now, to: StoreId, ticket: Ticket) {
        if !self.env.is_serving() {
            return;
        }
        let replicas = self.shards.iter().map(|state| state.replica.describe()).collect();
        // The leader may be on a node that only this store can reach.
        let led = self.shards.iter().filter(|state| state.replica.has_live_leader(now.boot_ns));
        let leading = led.map(|state| state.shard).collect();
        self.send_meta(to, MetaMessage::Replicas(Description { ticket, epoch: self.env.map.epoch, replicas, leading }));
    }

    /// Passes a report to the controller if this store is the meta leader, and names the leader in any case.
    pub(super) fn on_report(&mut self, now: Now, from: StoreId, mut report: StoreReport) {
        self.compare_epochs(from, report.epoch);
        let me = self.env.config.id;
        // A store with a wrong address can still report. In a large cluster, the reply needs no link to it.
        report.is_unreachable = match self.net.links.health(from) {
            LinkHealth::Down => true,
            LinkHealth::Untried => from != me && !self.net.links.is_one_of_many(from),
            LinkHealth::Up | LinkHealth::Suspect => false,
        };
        let leader = match self.controller() {
            Some(controller) => {
                let clock = report.clock;
                controller.on_report(now, from, report);
                if controller.may_have_undelivered() && self.env.map.has_feature(Feature::MetaNotices) {
                    self.send_meta(from, MetaMessage::Undelivered);
                }
                if let Some(reading) = clock.filter(|_| self.env.map.address(from).is_some()) {
                    self.compare_clocks(now, from, reading);
                }
                self.cluster.wake();
                Some(me)
            }
            None => {
                let leader = self.cluster.reporter.confirmed_leader().filter(|&leader| leader != me);
                if let Some(leader) = leader.filter(|_| from.node != me.node) {
                    self.relay_report(leader, from, report);
                }
                leader
            }
        };
        self.send_meta(from, MetaMessage::Leader(leader));
    }

    /// Passes on a new address or the finished moves of `from`, which may have no link to the meta `leader`.
    fn relay_report(&mut self, leader: StoreId, from: StoreId, report: StoreReport) {
        let map = &self.env.map;
        let profile = report.profile.filter(|it| Some(&it.address) != map.address(from));
        if profile.is_some() {
            let relayed = StoreReport { epoch: map.epoch, profile, ..StoreReport::default() };
            self.send_meta(leader, MetaMessage::Report(relayed));
        } else if !report.settled.is_empty() && report.epoch == map.epoch && map.has_feature(Feature::MetaNotices) {
            self.send_meta(leader, MetaMessage::Settled(from, report.settled));
        }
    }

    /// Records the clock in a report, and sends the time of most nodes to the stores that differ from it.
    fn compare_clocks(&mut self, now: Now, from: StoreId, reading: ClockReading) {
        self.cluster.time.on_report(now, from, reading);
        // The count of the majority visits each node, which is too much for every report of a large cluster.
        if !self.cluster.time.has_differing() {
            return;
        }
        let map = &self.env.map;
        let members = map.nodes.iter().map(|node| node.id).collect();
        for (to, reading) in self.cluster.time.take_corrections(now, &members, report_interval_ns(map)) {
            self.send_meta(to, MetaMessage::Time(reading));
        }
    }

    pub(super) fn on_leader_hint(&mut self, now: Now, from: StoreId, leader: Option<StoreId>) {
        if self.cluster.reporter.on_leader_hint(now.boot_ns, &self.env.map, from, leader) {
            self.cluster.forwards.resend_now();
            self.cluster.wake();
        }
    }
}
