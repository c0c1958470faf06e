//! Coordinates writes, with a sloppy quorum (Dynamo §4.5, §4.6).
//!
//! The coordinator logs the resulting objects first, and replicates them only when they are durable. An owner that
//! seems down gets its copy through a hint on another node. Anti-entropy delivers whatever is lost here.

use super::objects::{Stored, Written};
use super::quorum::{Quorum, Target, count};
use super::{ClientRequest, Replica};
use crate::commit_time::Timeout;
use crate::eventual::object::apply;
use crate::eventual::precedence::Precedence;
use crate::eventual::step::{Action, Answer, Coordinated, Local, Step};
use crate::link_health::LinkHealth;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::object::{Object, ObjectKey, ms_of};
use ringkv_wire::eventual::peer::{Body, HINT_HOLDER, Objects};
use ringkv_wire::eventual::request::{Attempt, Attempts, OpResult, Operations, Update};
use ringkv_wire::ids::{MemberId, NodeId, StoreId};
use ringkv_wire::limits::{CLOCK_SKEW_MS_MAX, VALUE_BYTES_MAX};
use ringkv_wire::packer::Packer;
use ringkv_wire::ring::topology::{NodeState, ReplicaRole};
use ringkv_wire::status::Status;

/// Time without an answer after which an owner or a hint holder counts as down for one write.
const HINT_AFTER: Timeout = Timeout { min_ms: 250, commits: 3 };
/// The wait for owners that respond. On slow disks, they may first have to finish a flush.
const LIVE_OWNER_WAIT: Timeout = Timeout { commits: 16, ..HINT_AFTER };
/// The size of the logged and the refused objects after which the further updates of a request are refused as busy.
const REQUEST_BYTES: usize = 4 << 20;

/// A request whose updates are logged, and that waits for W copies.
#[derive(Debug)]
pub(super) struct PendingWrite<T> {
    pub token: T,
    results: Vec<OpResult>,
    /// The timestamp for the reply.
    timestamp: Option<u64>,
    objects: Objects,
    /// The log entry that holds the last of the objects.
    index: u64,
    quorum: u8,
    /// W as the request or its keyspace names it.
    wanted: Option<u8>,
    /// The revision for which `quorum` and `targets` hold.
    revision: u64,
    is_strict: bool,
    wait: super::QuorumWait,
    /// The time at which the objects became durable here, boot ns.
    durable_ns: Option<u64>,
    role: ReplicaRole,
    targets: Vec<Target>,
    hints: Vec<SentHint>,
}

#[derive(Debug)]
struct SentHint {
    owner: MemberId,
    holder: StoreId,
    /// The time at which another holder is tried, boot ns. `None` once this holder has stored the hint.
    expires_ns: Option<u64>,
}

impl<T> PendingWrite<T> {
    fn copies(&self) -> u8 {
        let is_hinted = |owner| self.hints.iter().any(|hint| hint.owner == owner && hint.expires_ns.is_none());
        let has_copy = |target: &&Target| target.has_counted || (!self.is_strict && is_hinted(target.member));
        count(self.targets.iter().filter(has_copy).map(|target| target.role).chain([self.role]))
    }
}

/// Returns the highest timestamp of `objects` that is not from a wrong clock, or 0.
fn newest_timestamp(objects: &Objects, now_ms: u64) -> u64 {
    let timestamps = objects.iter().flat_map(|(_, object)| &object.items).map(|item| item.timestamp);
    timestamps.filter(|&timestamp| ms_of(timestamp) <= now_ms.saturating_add(CLOCK_SKEW_MS_MAX)).max().unwrap_or(0)
}

impl<T> Replica<T> {
    pub(super) fn start_write(
        &mut self,
        cx: &mut Step<'_, T>,
        ClientRequest { token, request, keys, wait, validity_ns }: ClientRequest<T>,
        locals: Vec<Local>,
        (resolve, Quorum { wanted, size: quorum }): (Resolve, Quorum),
    ) {
        let Operations::Update(updates) = request.operations else { return };
        if validity_ns.is_some_and(|validity_ns| self.markers.is_late(cx.now.boot_ns, &validity_ns, &locals)) {
            cx.out.counters.late_requests_refused += 1;
            return cx.out.actions.push(Action::Reply(token, Err(Status::Expired)));
        }
        let has_stamps = resolve == Resolve::Lww && request.attempts.as_ref().is_some_and(Attempts::has_stamps);
        let mut attempts = request.attempts.unwrap_or_default().each.into_iter();
        let mut written = Written::new(keys.len());
        let mut work_bytes = 0;
        let mut results = Vec::with_capacity(keys.len());
        let count = keys.len();
        for ((key, (_, update)), local) in keys.into_iter().zip(updates).zip(locals) {
            if work_bytes >= REQUEST_BYTES {
                break;
            }
            self.merkle.prefetch(key.as_bytes());
            let old = written.current(&key, local);
            let old_bytes = old.iter().flatten().map(|old| old.bytes.len()).sum::<usize>();
            let attempt = attempts.next().unwrap_or_default();
            results.push(
                match old.and_then(|old| self.write(cx, &key, old, (update, attempt, resolve), &mut written.packer)) {
                    Ok((dot, new)) => {
                        work_bytes += key.as_bytes().len() + new.bytes.len();
                        written.insert(key, new.object);
                        OpResult::Written(dot)
                    }
                    Err(status) => {
                        // A refused update logs nothing, but has copied its object.
                        work_bytes += old_bytes;
                        cx.out.counters.objects_full += u64::from(status == Status::ObjectFull);
                        OpResult::Failed(status)
                    }
                },
            );
        }
        results.resize(count, OpResult::Failed(Status::Busy));
        if written.objects.is_empty() {
            let answer = Answer { status: Status::Ok, copies: 0, quorum, results, timestamp: None };
            return cx.out.actions.push(Action::Reply(token, Ok(answer)));
        }
        let (role, targets) = self.targets();
        let id = self.new_id();
        let write = PendingWrite {
            token,
            results,
            timestamp: has_stamps.then(|| newest_timestamp(&written.objects, cx.now.wall_ms)),
            objects: written.objects,
            index: self.journal.last_index(),
            quorum,
            wanted,
            revision: self.membership.revision,
            is_strict: request.is_strict,
            wait,
            durable_ns: None,
            role,
            targets,
            hints: Vec::new(),
        };
        self.writes.insert(id, write);
    }

    /// Validates and logs one update of a client.
    fn write(
        &mut self,
        cx: &mut Step<'_, T>,
        key: &ObjectKey,
        old: Option<Stored>,
        (update, attempt, resolve): (Update, Attempt, Resolve),
        packer: &mut Packer,
    ) -> Result<(Dot, Stored), Status> {
        if update.resolve() != resolve {
            return Err(Status::WrongMode);
        }
        if update.context().is_some_and(|context| !context.belongs_to(cx.map.cluster, key.keyspace(), key.key())) {
            return Err(Status::BadContext);
        }
        if cx.map.is_full(key.keyspace()) && update.adds_data() {
            return Err(Status::OverLimit);
        }
        let precedence = match resolve {
            Resolve::Lww => Precedence::of_assignment(old.as_ref().map(|old| &old.object), &attempt, cx.now.wall_ms)?,
            _ => Precedence { is_removed: self.removed.covers(&attempt), ..Precedence::default() },
        };
        let is_absent = || old.as_ref().is_none_or(|old| old.object.is_tombstone());
        let creates_key = resolve == Resolve::Lww && update.adds_data() && !precedence.is_removed && is_absent();
        if creates_key && precedence.may_miss_a_delete(self.state().timestamp, cx.now.wall_ms) {
            return Err(Status::RetryUnsafe);
        }
        let written = self.log_write(cx, key, old, (update, attempt, precedence), packer)?;
        cx.out.counters.eventual_writes += 1;
        Ok(written)
    }

    /// Applies `update` with `precedence` under a new dot, and logs the result.
    pub(super) fn log_write(
        &mut self,
        cx: &mut Step<'_, T>,
        key: &ObjectKey,
        old: Option<Stored>,
        (update, attempt, precedence): (Update, Attempt, Precedence),
        packer: &mut Packer,
    ) -> Result<(Dot, Stored), Status> {
        debug_assert_eq!(self.check_serving(), Ok(()), "only an established owner may make a write");
        let empty = Object::new(update.resolve());
        let before = old.as_ref().map_or(&empty, |old| &old.object);
        let dot = self.next_dot(cx, &before.clock);
        let new = apply(before, (&update, &attempt), dot, precedence, &self.state().seen)?;
        let new = Stored::new_in(self.without_settled_markers(new), packer);
        cx.out.counters.attempts_cancelled +=
            new.object.markers.iter().filter(|marker| marker.dot == dot).count() as u64;
        if new.bytes.len() > VALUE_BYTES_MAX {
            return Err(Status::ObjectFull);
        }
        self.store(cx, key, old.as_ref(), Some(&new));
        self.journal.state_mut().seen.add(dot);
        if let Some(coordinated) = &mut cx.out.coordinated {
            let key = key.clone();
            let before = old.map(|old| old.object);
            let after = new.object.clone();
            coordinated.push(Coordinated { key, update, attempt, dot, before, after, now_ms: cx.now.wall_ms });
        }
        Ok((dot, new))
    }

    /// Starts to replicate the writes that have just become durable.
    pub(super) fn replicate_durable_writes(&mut self, cx: &mut Step<'_, T>) {
        let waiting = self.writes.iter().rev().take_while(|(_, write)| write.durable_ns.is_none());
        let durable = waiting.filter(|(_, write)| write.index <= self.journal.durable_index());
        for id in durable.map(|(&id, _)| id).collect::<Vec<_>>().into_iter().rev() {
            self.writes.entry(id).and_modify(|write| write.durable_ns = Some(cx.now.boot_ns));
            self.advance_write(cx, id);
        }
    }

    pub(super) fn tick_writes(&mut self, cx: &mut Step<'_, T>) {
        for id in self.writes.keys().copied().collect::<Vec<_>>() {
            self.advance_write(cx, id);
        }
    }

    /// Sends the messages that are due, and answers the client at W copies or at the deadline.
    fn advance_write(&mut self, cx: &mut Step<'_, T>, id: u64) {
        let Some(durable_ns) = self.writes.get(&id).and_then(|write| write.durable_ns) else { return };
        let Some(mut write) = self.writes.remove(&id) else { return };
        assert!(write.index <= self.journal.durable_index(), "a dot must be durable before it leaves the store");
        // The owners that know of the change no longer count for the old quorum.
        if write.is_strict
            && write.revision <= self.membership.stale_revision
            && self.check_serving().is_ok()
            && let Some(quorum) = self.overlapping_size(cx.map, write.wanted)
        {
            let (role, targets) = self.targets();
            write = PendingWrite { quorum, revision: self.membership.revision, role, targets, ..write };
        }
        let now_ns = cx.now.boot_ns;
        let copies = write.copies();
        let is_late = copies < write.quorum && now_ns >= durable_ns + HINT_AFTER.ns(cx.commit_time);
        // A write that has its quorum needs no further replies.
        let reply_id = if copies < write.quorum { id } else { 0 };
        for at in 0..write.targets.len() {
            let target = &mut write.targets[at];
            let owner = target.member;
            let needs_hint = !target.has_counted && target.role != ReplicaRole::Joining;
            if (copies < write.quorum || target.due_ns == 0) && target.take_due(cx) {
                cx.out.actions.push(self.message((owner, reply_id), Body::Replicate(write.objects.clone())));
            }
            if needs_hint && (is_late || !cx.is_live(owner.store)) {
                self.send_hint(cx, (owner, id), &mut write);
            }
        }
        // A slow local disk must not use up the time of the other nodes.
        let live = || {
            write.targets.iter().filter(|target| target.role != ReplicaRole::Joining && cx.is_live(target.member.store))
        };
        let wait = || if live().count() + 1 >= write.quorum.into() { LIVE_OWNER_WAIT } else { HINT_AFTER };
        if copies < write.quorum
            && now_ns < write.wait.end_ns(cx.commit_time).max(durable_ns + wait().ns(cx.commit_time))
        {
            self.writes.insert(id, write);
            return;
        }
        let PendingWrite { token, results, quorum, timestamp, .. } = write;
        // The other owners have ceased to count for a removed one. The client repeats the write at one of them.
        if copies < quorum && !self.is_listed() {
            return cx.out.actions.push(Action::Reply(token, Err(Status::Unknown)));
        }
        let status = if copies < quorum { Status::Underreplicated } else { Status::Ok };
        let written = || results.iter().filter(|result| matches!(result, OpResult::Written(_))).count() as u64;
        cx.out.counters.writes_underreplicated += if copies < quorum { written() } else { 0 };
        cx.out.actions.push(Action::Reply(token, Ok(Answer { status, copies, quorum, results, timestamp })));
    }

    /// Sends a hint for `owner` to a node that has no copy of the write, unless such a hint is stored or on its way.
    fn send_hint(&self, cx: &mut Step<'_, T>, (owner, id): (MemberId, u64), write: &mut PendingWrite<T>) {
        let is_open = |hint: &SentHint| hint.owner == owner && hint.expires_ns.is_none_or(|at| cx.now.boot_ns < at);
        if write.hints.iter().any(is_open) {
            return;
        }
        let is_taken = |node: NodeId| {
            node == self.me.store.node
                || write.targets.iter().any(|target| target.member.store.node == node)
                || write.hints.iter().any(|hint| hint.holder.node == node)
        };
        // Each shard starts at another node and store, so that the hints for one node spread over the cluster.
        let nodes = &cx.map.nodes;
        let offset = self.shard.range_index() as usize;
        let nodes = nodes.iter().cycle().skip(offset % nodes.len().max(1)).take(nodes.len());
        let candidates = nodes.filter(|node| node.state == NodeState::Active && node.weight > 0 && !is_taken(node.id));
        let stores = candidates.filter_map(|node| node.store_ids().nth(offset % usize::from(node.stores.max(1))));
        let may_work =
            |&store: &StoreId| cx.peers.health(store) != LinkHealth::Down && !cx.peers.is_suspected(store.node);
        let best = stores.clone().find(|&store| cx.is_live(store));
        let Some(holder) = best.or_else(|| stores.clone().find(may_work)) else { return };
        write.hints.push(SentHint { owner, holder, expires_ns: Some(cx.now.boot_ns + HINT_AFTER.ns(cx.commit_time)) });
        let to = MemberId { store: holder, replica: HINT_HOLDER };
        cx.out.actions.push(self.message((to, id), Body::Hint { owner, objects: write.objects.clone() }));
    }

    pub(super) fn on_stored(
        &mut self,
        cx: &mut Step<'_, T>,
        (from, id): (MemberId, u64),
        counts: bool,
        stale_revision: u64,
    ) {
        let Some(write) = self.writes.get_mut(&id) else { return };
        if from.replica == HINT_HOLDER {
            write.hints.iter_mut().filter(|hint| hint.holder == from.store).for_each(|hint| hint.expires_ns = None);
        } else if let Some(target) = write.targets.iter_mut().find(|target| target.member == from) {
            // The present owners may have pulled from the sender before it got this write.
            let is_stale = write.is_strict && write.revision <= stale_revision;
            target.has_counted |= counts && !is_stale;
            // A newcomer may count soon.
            target.on_refused(cx);
        }
        self.advance_write(cx, id);
    }

    pub(super) fn on_write_refused(&mut self, cx: &mut Step<'_, T>, from: MemberId, id: u64) {
        let Some(write) = self.writes.get_mut(&id) else { return };
        write.targets.iter_mut().filter(|target| target.member == from).for_each(|target| target.on_refused(cx));
        for hint in write.hints.iter_mut().filter(|hint| hint.holder == from.store) {
            hint.expires_ns = hint.expires_ns.map(|_| 0);
        }
        self.advance_write(cx, id);
    }
}
