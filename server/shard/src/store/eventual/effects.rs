//! Runs one step of an eventual replica or of the hints, and carries out its output.

use super::{Machine, Token};
use crate::store::env::Env;
use crate::store::handlers::EventualHandler;
use crate::store::handlers::event::Event;
use crate::store::net::{PeerLinks, ReplyTo};
use crate::store::shard_state::ReplicaKey;
use ringkv_core::eventual::{Action, Answer, Peers, Replica, Step};
use ringkv_core::link_health::LinkHealth;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::eventual::log::{OBJECTS, TERM};
use ringkv_wire::eventual::peer::Message;
use ringkv_wire::eventual::request::{OpResult, Reply};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{NodeId, Now, ShardId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::ring::topology::ShardState;
use ringkv_wire::status::Status;

/// An upper bound on the size of a reply without its objects.
const REPLY_OVERHEAD_BYTES: usize = 64 << 10;
/// The capacity that the buffer for outgoing messages keeps.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

struct PeerView<'a> {
    links: &'a PeerLinks,
    env: &'a Env,
}

impl Peers for PeerView<'_> {
    fn health(&self, store: StoreId) -> LinkHealth {
        self.links.health(store)
    }

    fn is_suspected(&self, node: NodeId) -> bool {
        self.env.is_down(node)
    }

    fn undelivered_ns(&self) -> u64 {
        self.env.undelivered_ns
    }

    fn is_lost(&self, store: StoreId) -> bool {
        self.env.lost_peers.contains(&store)
    }
}

impl EventualHandler<'_> {
    /// Runs `step` on the state machine of `shard`. Returns `None` if there is none, or the store has stopped.
    pub(super) fn step_machine<R>(
        &mut self,
        now: Now,
        shard: ShardId,
        step: impl FnOnce(&mut Machine, &mut Step<'_, Token>) -> R,
    ) -> Option<R> {
        let has_room = self.wal.has_room(&self.env.config.limits, 0, false) && !self.env.is_write_stalled();
        let disk = self.wal.disk_room();
        if !self.wal.is_low_on_space() {
            self.eventual.effects.overdrawn_bytes = 0;
        }
        let peer_time_ms = self.env.clock.borrow().peer_time_ms();
        let eventual = &mut self.eventual;
        let replicas = self.shards.eventual.len();
        let state = self.shards.eventual.get_mut(&shard).filter(|_| !eventual.is_stopped)?;
        let key = state.key();
        let leaderless = &mut state.replica;
        let peers = PeerView { links: &self.net.links, env: self.env };
        let random = self.env.host.random();
        let transfers = eventual.transfers;
        let out = &mut eventual.effects;
        let map = &*self.env.map;
        let is_confirmed = self.integrity.lineage.is_confirmed();
        // A Raft group that needs a slow store must not lengthen the waits of a shard without that store.
        let has_slow_owner =
            || map.shard(shard).is_some_and(|it| it.stores().any(|it| self.health.monitor.reports_fault(it)));
        let is_unaffected = self.env.fit_commit_time < self.env.commit_time && !has_slow_owner();
        let commit_time = if is_unaffected { self.env.fit_commit_time } else { self.env.commit_time };
        let mut cx = Step {
            now,
            peer_time_ms,
            random,
            map,
            peers: &peers,
            commit_time,
            replicas,
            transfers,
            has_room,
            disk,
            is_confirmed,
            out,
        };
        eventual.transfers -= usize::from(leaderless.replica().is_some_and(Replica::is_transferring));
        let result = step(&mut leaderless.machine, &mut cx);
        eventual.transfers += usize::from(leaderless.replica().is_some_and(Replica::is_transferring));
        eventual.next_tick_ns = eventual.next_tick_ns.min(leaderless.next_deadline_ns());
        if leaderless.journal().is_dirty() {
            eventual.dirty.insert(shard);
        }
        let is_moving = |_: &u64| self.env.map.shard(shard).is_some_and(|info| info.state == ShardState::Moving);
        if let Some(revision) = leaderless.replica().and_then(Replica::settled_revision).filter(is_moving) {
            self.events.push(Event::EventualSettled { shard, revision });
        }
        // The tree is written before the actions run, because a scan among them must see the writes of this step.
        self.write_tree(key);
        self.queue_entries(key);
        self.run_actions(key);
        Some(result)
    }

    /// Like [`EventualHandler::step_machine`], for a replica.
    pub(super) fn step_replica<R>(
        &mut self,
        now: Now,
        shard: ShardId,
        step: impl FnOnce(&mut Replica<Token>, &mut Step<'_, Token>) -> R,
    ) -> Option<R> {
        self.step_machine(now, shard, |machine, cx| match machine {
            Machine::Replica(replica) => Some(step(replica, cx)),
            Machine::Hints(_) => None,
        })?
    }

    fn write_tree(&mut self, key: ReplicaKey) {
        let effects = &mut self.eventual.effects;
        let mut bytes = 0;
        if let (Some(observer), Some(coordinated)) = (&self.env.observer, &mut effects.coordinated) {
            coordinated.drain(..).for_each(|write| observer.on_eventual_write(key.shard, key.id, &write));
        }
        let tree = &self.shards.eventual[&key.shard].tree;
        for (version, key, value) in effects.writes.drain(..) {
            bytes += key.len() + value.as_ref().map_or(0, |value| value.len());
            match value {
                Some(value) => tree.put(version, OBJECTS, &key, value),
                None => tree.delete(version, OBJECTS, &key),
            }
        }
        if bytes > 0 {
            self.wal.add_unsubmitted(bytes);
            let resume_ns = self.throttle.write.charge(self.env.timing.iteration_start().boot_ns, bytes).unwrap_or(0);
            self.eventual.queues.resume_ns = self.eventual.queues.resume_ns.max(resume_ns);
        }
    }

    fn queue_entries(&mut self, key: ReplicaKey) {
        let shard = key.shard;
        let generation = self.shards.eventual[&key.shard].generation;
        for (index, body) in self.eventual.effects.entries.drain(..) {
            self.wal.space.eventual_bytes += body.len() as u64;
            let kind = EntryKind::Objects;
            let body_crc = ringkv_wire::checksum(&body);
            let entry = Entry { shard, generation, term: TERM, index, log_time_ms: 0, kind, body, body_crc };
            if let Some(observer) = &self.env.observer {
                observer.on_eventual_entry(key.id, &entry);
            }
            self.wal.queue_records([ringkv_storage::wal::Record::Entry(entry)]);
            self.wal.notify_after_sync(key, index);
        }
    }

    /// Adds the open log entries of all replicas to this iteration's WAL batch.
    pub(crate) fn seal_eventual_entries(&mut self) {
        while let Some(shard) = self.eventual.dirty.pop_first() {
            let Some(state) = self.shards.eventual.get_mut(&shard) else { continue };
            let key = state.key();
            match &mut state.replica.machine {
                Machine::Replica(replica) => replica.journal_mut().seal(&mut self.eventual.effects),
                Machine::Hints(hints) => hints.journal_mut().seal(&mut self.eventual.effects),
            }
            self.queue_entries(key);
        }
    }

    fn run_actions(&mut self, key: ReplicaKey) {
        let mut actions = std::mem::take(&mut self.eventual.effects.actions);
        for action in actions.drain(..) {
            match action {
                Action::Send(store, message) => self.send_replication(store, message),
                Action::Reply(token, answer) => self.send_eventual_reply(key.shard, token, answer),
                Action::Scan(scan) => self.start_scan(key, scan),
            }
        }
        self.eventual.effects.actions = actions;
    }

    pub(super) fn send_replication(&mut self, to: StoreId, message: Message) {
        let mut body = std::mem::take(&mut self.eventual.scratch);
        message.encode(&mut body);
        let link = if message.body.is_bulk() { Link::Bulk } else { Link::Append };
        if to == self.env.config.id {
            self.queue_message(to, message, body.len());
        } else if body.len() <= MESSAGE_BYTES_MAX {
            // Only several objects near the limit of a table exceed this. Anti-entropy sends those one by one.
            self.net.links.send_encoded(to, link, Kind::Replication, &body);
        }
        body.clear();
        body.shrink_to(SCRATCH_BYTES_MAX);
        self.eventual.scratch = body;
    }

    /// Returns the header of a successful reply. Its log time is that of the connection's clock.
    pub(super) fn reply_header(&mut self, shard: ShardId, reply_to: ReplyTo) -> StatusHeader {
        let generation = self.shards.eventual.get(&shard).map(|state| state.generation).unwrap_or_default();
        let age_ns = self.env.timing.iteration_start().boot_ns.saturating_sub(self.net.conns.opened_ns(reply_to.conn));
        let log_time_ms = age_ns / 1_000_000 + 1;
        StatusHeader { shard, generation, log_time_ms, ..self.replies().status_header(None, Status::Ok) }
    }

    pub(super) fn send_eventual_reply(&mut self, shard: ShardId, token: Token, answer: Result<Answer, Status>) {
        let Token { reply_to, bytes, writes } = token;
        self.eventual.open_writes -= writes;
        self.eventual.request_bytes.remove(reply_to.tenant, bytes);
        let header = self.reply_header(shard, reply_to);
        let Answer { status, copies, quorum, results, timestamp } = match answer {
            Ok(answer) => answer,
            Err(status) => return self.replies().reject_with(reply_to, StatusHeader { status, ..header }),
        };
        let size = |result: &OpResult| if let OpResult::Found(object) = result { object.len() } else { 0 };
        let read_bytes: usize = results.iter().map(size).sum();
        if read_bytes + REPLY_OVERHEAD_BYTES > MESSAGE_BYTES_MAX {
            return self.replies().reject_with(reply_to, StatusHeader { status: Status::TooLarge, ..header });
        }
        if self.net.conns.is_backlogged_for(&self.env.host, reply_to.conn, read_bytes) {
            return self.replies().reject_with(reply_to, StatusHeader { status: Status::Busy, ..header });
        }
        self.net.release(reply_to);
        self.meter.count_reply(reply_to);
        self.meter.count_keys(reply_to.op, results.len());
        let header = StatusHeader { status, store_us: reply_to.elapsed_us(self.env.host.boot_ns()), ..header };
        if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            let reply =
                Reply { header, copies, quorum, now_ms: self.env.timing.iteration_start().wall_ms, results, timestamp };
            frame::encode_with(Kind::EventualReply, reply_to.id, out, |out| reply.encode(out));
            self.net.conns.count_reply_bytes(reply_to.tenant, read_bytes);
        }
    }
}
