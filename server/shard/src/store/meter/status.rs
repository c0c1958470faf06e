//! Status reporting: the JSON reply to a status request, and the views, counters and digests behind
//! [`StoreHandle`](crate::handle::StoreHandle).

use crate::counters::{self, CounterMap};
use crate::digest::{self, DigestFuture};
use crate::handle::{ShardView, StoreQueues, StoreView};
use crate::store::Store;
use crate::store::net::ReplyTo;
use crate::store::shard_state::INTERNAL_KEYSPACE;
use ringkv_core::raft::{PeerStatus, ProgressState};
use ringkv_wire::access::Right;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{MemberId, ShardId};
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::ring::size_limits::may_see_usage;
use ringkv_wire::ring::topology::KeyspaceInfo;
use ringkv_wire::status::Status;
use ringkv_wire::store_status::{FollowerStatus, LockStatus, ShardStatus, StoreStatus, Usage, named_counters};

impl Store {
    pub(in crate::store) fn view(&self) -> StoreView {
        let shards = self.shards.iter().map(|state| {
            let status = state.replica.status();
            ShardView {
                shard: state.shard,
                generation: state.generation,
                replica: state.replica.id(),
                role: status.role,
                term: status.term,
                leader: status.leader,
                commit: status.commit,
                applied: status.max_applied,
                state_index: status.applied,
                last_index: status.last_index,
                log_time_ms: status.log_time_ms,
                session_bytes: status.session_bytes,
                raft_bytes: status.raft_bytes,
                prepared_parts: state.replica.transactions().part_count(),
                commit_records: state.replica.transactions().commit_count(),
                is_corrupt: status.corruption.is_some(),
                is_discarded: state.replica.has_discarded_tree(),
                lacks_space: state.replica.lacks_space_for_tree(),
            }
        });
        StoreView {
            id: self.env.config.id,
            wall_ms: self.env.timing.iteration_start().wall_ms,
            map: self.env.map.clone(),
            awaiting_reset: self.env.is_awaiting_reset(),
            has_diverged: self.integrity.lineage.record().stopped().next().is_some() || !self.integrity.kept.is_empty(),
            failed: self.env.failed.is_some(),
            memtable_bytes: self.env.engine.memtable_bytes(),
            queues: self.queue_depths(),
            shards: shards.collect(),
            eventual: self.shards.eventual_status(self.env.host.now()),
        }
    }

    fn queue_depths(&self) -> StoreQueues {
        let (in_flight_requests, unsent_bytes) = self.net.conns.max_queue_depths(&self.env.host);
        StoreQueues {
            in_flight_requests,
            unsent_bytes,
            disk_reads: self.disk_reads.tasks.total(),
            wal_batches: self.wal.batches_in_flight(),
            snapshots: self.snapshots.len(),
            pins: self.pins.len(),
            transactions: self.consensus.transactions.len(),
            holds: self.consensus.holds.len(),
            wal_bytes: self.wal.storage.stats().bytes,
        }
    }

    /// Starts a digest of the shard's current state.
    pub(in crate::store) fn digest(&self, shard: ShardId) -> Option<DigestFuture> {
        let state = &self.shards[self.shards.slot(shard)?];
        // A failed store may have replaced a tree without updating the replica's applied index.
        let meta = state.replica.digest_meta().filter(|_| self.env.failed.is_none())?;
        Some(digest::digest(&state.tree, INTERNAL_KEYSPACE, meta))
    }

    /// Returns the counters of the store, its WAL and its replicas.
    pub(in crate::store) fn all_counters(&self) -> CounterMap {
        let rafts = self.shards.iter().map(|state| state.replica.counters());
        let mut all = counters::named(&self.counters, &self.wal.storage.stats(), rafts);
        self.meter.kept_counters().iter().for_each(|(name, count)| *all.entry(name).or_default() += count);
        all.extend(self.eventual.counters().named());
        all.extend(self.env.context.as_ref().map(|context| ("log_lines_dropped", context.dropped_log_lines())));
        all
    }

    pub(in crate::store) fn on_status_request(&mut self, reply_to: ReplyTo, request: &[u8]) {
        let shows_keys = self.net.conns.principal(reply_to.conn).is_some_and(|sender| sender.has(Right::Read));
        let request = StatusRequest::decode(request);
        let json = if request == StatusRequest::Clock {
            self.env.now().wall_ms.to_string()
        } else if request == StatusRequest::Usage {
            let Some(sender) = self.net.conns.principal(reply_to.conn) else { return };
            let map = &self.env.map;
            let is_visible = |info: &KeyspaceInfo| may_see_usage(sender.token(), &info.name);
            self.background.sizes.want_all();
            let loads = self.meter.keyspace_loads().rates(self.env.host.boot_ns());
            let loads = loads.filter(|load| map.keyspace_by_id(load.keyspace).is_some_and(is_visible)).collect();
            serde_json::to_string(&Usage { loads, ..self.shards.usage(map, is_visible) }).unwrap_or_default()
        } else {
            self.status_report(request, shows_keys).into_json(request)
        };
        let mut body = Vec::new();
        self.replies().status_header(None, Status::Ok).encode(0, &mut body);
        body.extend_from_slice(json.as_bytes());
        if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            frame::encode(Kind::StatusReply, reply_to.id, &body, out);
        }
    }

    fn lock_status(&self, now_ns: u64, shard: ShardId) -> Option<LockStatus> {
        let lock = self.consensus.transactions.oldest_lock(now_ns, shard)?;
        let coordinator = self.env.map.shard_at(shard.pool(), lock.home).map(|info| info.id);
        Some(LockStatus { age_ms: lock.age_ns / 1_000_000, coordinator, is_stuck: lock.is_stuck })
    }

    fn status_report(&mut self, request: StatusRequest, shows_keys: bool) -> StoreStatus {
        let now_ns = self.env.host.boot_ns();
        let stores = |members: &[MemberId]| members.iter().map(|member| member.store).collect();
        let follower = |peer: PeerStatus| FollowerStatus {
            store: peer.member.store,
            matched: peer.matched,
            silent_ms: now_ns.saturating_sub(peer.last_contact_ns) / 1_000_000,
            needs_snapshot: peer.state == ProgressState::Snapshot,
        };
        let shards = self.shards.iter().map(|state| {
            let status = state.replica.status();
            let config = state.replica.config();
            ShardStatus {
                shard: state.shard,
                replica: state.replica.id(),
                voters: stores(&config.voters),
                outgoing: stores(&config.outgoing),
                learners: stores(&config.learners),
                table_bytes: state.tree.levels().table_bytes(),
                role: status.role,
                term: status.term,
                leader: status.leader,
                commit: status.commit,
                applied: status.applied,
                last: status.last_index,
                compacted_index: status.compacted_index,
                corruption: status.corruption.map(|e| e.to_string()),
                log_time_ms: status.log_time_ms,
                awaits_first_commit: state.replica.awaits_first_commit(),
                rebuilding: state.replica.is_rebuilding(),
                followers: state.replica.followers().into_iter().map(follower).collect(),
                prepared_parts: state.replica.transactions().part_count(),
                commit_records: state.replica.transactions().commit_count(),
                oldest_lock: self.lock_status(now_ns, state.shard).filter(|_| state.replica.is_leader()),
            }
        });
        let engine = self.env.engine.stats();
        let eventual = self.shards.eventual_status(self.env.host.now());
        let node = self.env.context.clone().filter(|_| request.has_node_fields());
        StoreStatus {
            store: self.env.config.id,
            node: self.env.config.id.node,
            epoch: self.env.map.epoch,
            awaiting_reset: self.env.is_awaiting_reset(),
            failed: self.env.failed.as_ref().map(|e| e.to_string()),
            disk_full: self.wal.lacks_space(&self.env),
            spare_bytes: self.wal.spare_bytes(&self.env),
            disk: self.disk_use(),
            clock_step_ms: self.env.clock.borrow().step_ms(),
            conditions: self.health.conditions.standing().to_vec(),
            connections: self.net.conns.len(),
            unlinked_peers: self.net.links.unlinked(),
            memtable_bytes: engine.memtable_bytes,
            pins: self.pins.usage(&self.env),
            memory_budget_bytes: self.env.config.limits.memory_bytes(),
            node_memory: node.as_ref().and_then(|context| context.memory_status()),
            wal: format!("{:?}", self.wal.storage.stats()),
            engine: named_counters(engine.named()),
            counters: named_counters(self.all_counters()),
            gossip: node.as_ref().and_then(|context| context.gossip_status()),
            host: node.as_ref().and_then(|context| context.host_status()),
            shards: shards.collect(),
            ..self.measured_status(now_ns, eventual, shows_keys)
        }
    }
}
