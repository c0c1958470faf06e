//! Runs the transactions of the shards that the store leads. See `docs/design/transactions.md`.
//!
//! The protocol is in [`ringkv_core::transaction`]. This module carries its messages, proposes its records, and ends
//! its state with the leadership. `requests` admits the transactions of clients, `parts` admits the parts that
//! coordinators send, `turns` reserves keys, and `waits` holds back the plain requests that meet a lock or a turn.

mod parts;
mod requests;
mod turns;
mod waits;

pub(super) use parts::TaskKind;
pub(crate) use parts::TransactionTaskResult;
pub(super) use waits::Waiting;

use crate::store::handlers::{RaftHandler, TransactionHandler};
use crate::store::net::ReplyTo;
use crate::store::shard_state::{ReplicaKey, Slot};
use ringkv_core::effects::ReadState;
use ringkv_core::link_health::LinkHealth;
use ringkv_core::raft::Input;
use ringkv_core::share::Shares;
use ringkv_core::transaction::{Counts, OldestLock, Origin, Reply, Route, Routes, Usage};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::msg::heartbeat::Priority;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::Record;
use ringkv_wire::transaction::peer::{Body, Message, Vote};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A message of at least this size travels alone over the bulk link. Smaller ones share frames up to this size.
const FRAME_BYTES: usize = 64 << 10;
/// The delay after Raft has refused an entry, ns.
const PROPOSAL_RETRY_NS: u64 = 10_000_000;
/// The age from which a client learns that its transaction still runs, ns.
const SLOW_NS: u64 = 200_000_000;

/// The age from which a stuck lock is logged, ns. An election of its coordinator normally ends it earlier.
const LOGGED_LOCK_NS: u64 = 3_000_000_000;

pub(super) type Leader = ringkv_core::transaction::Leader<ReplyTo, Waiting>;

struct ShardLeader {
    key: ReplicaKey,
    term: u64,
    core: Leader,
    /// The index of the last entry that this leader has proposed, or 0.
    last_index: u64,
    /// The index of its entry before that one, or 0.
    previous_index: u64,
    next_proposal_ns: u64,
    /// The votes that wait for a ReadIndex round, by its token. See [`is_early_failure`].
    unconfirmed_votes: BTreeMap<u64, Vec<Message>>,
}

/// Returns whether `message` is the vote of a part that has failed without an entry. Its leader has read the key under
/// a lease, which a pause of its machine may have outdated.
fn is_early_failure(message: &Message) -> bool {
    matches!(&message.body, Body::Vote(Vote::Evaluated(result)) if result.index == 0)
}

impl ShardLeader {
    fn belongs_to(&self, key: ReplicaKey, term: u64) -> bool {
        self.key == key && self.term == term
    }

    /// While two entries are unapplied, further records wait for the older one, and then share an entry.
    fn may_propose(&self, now: Now, applied: u64) -> bool {
        applied >= self.previous_index && now.boot_ns >= self.next_proposal_ns
    }
}

/// A message with the store that has delivered it, which may be a relay or this store itself.
struct Received {
    peer: StoreId,
    message: Message,
}

/// The transactions of a store.
#[derive(Default)]
pub(crate) struct Transactions {
    /// A leader without an item here has no locks, once [`RaftHandler::check_locks_known`] has succeeded in its term.
    leaders: BTreeMap<ShardId, ShardLeader>,
    /// The leaders of earlier terms, whose clients have no reply yet.
    ended: Vec<ShardLeader>,
    /// The shards whose leaders may have work.
    touched: BTreeSet<ShardId>,
    /// The messages of this iteration.
    inbox: VecDeque<Received>,
    confirmed_votes: VecDeque<Message>,
    /// The encoded messages of this iteration, by receiver.
    outbox: BTreeMap<StoreId, Vec<u8>>,
    routes: Routes,
    /// The shards whose stuck lock has been logged.
    logged: BTreeSet<ShardId>,
    /// A lower bound on the deadlines of all leaders, boot ns.
    due_ns: u64,
    /// The memory of the tasks that read keys and ranges.
    pub(super) task_bytes: Shares<KeyspaceId>,
}

impl Transactions {
    /// Returns whether [`TransactionHandler::run_transactions`] has input.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.touched.is_empty() || !self.inbox.is_empty() || !self.ended.is_empty() || !self.confirmed_votes.is_empty()
    }

    /// Returns the time of the next timeout, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        if self.leaders.is_empty() { u64::MAX } else { self.due_ns }
    }

    /// Releases or drops the votes that have waited for a ReadIndex round. The coordinator repeats a dropped part.
    pub(super) fn on_round_ended(&mut self, shard: ShardId, round: &ReadState) {
        let votes = self.leaders.get_mut(&shard).and_then(|leader| leader.unconfirmed_votes.remove(&round.token));
        self.confirmed_votes.extend(votes.filter(|_| round.index.is_ok()).into_iter().flatten());
    }

    /// Queues the messages of a frame from `peer`.
    pub(crate) fn receive(&mut self, peer: StoreId, messages: Vec<Message>) {
        self.inbox.extend(messages.into_iter().map(|message| Received { peer, message }));
    }

    #[inline]
    pub(super) fn leader(&self, shard: ShardId) -> Option<&Leader> {
        self.leaders.get(&shard).map(|leader| &leader.core)
    }

    /// Returns the leader that the replica `key` has in `term`, and schedules the handling of its output.
    pub(super) fn leader_mut(&mut self, key: ReplicaKey, term: u64) -> Option<&mut Leader> {
        let leader = self.leaders.get_mut(&key.shard).filter(|leader| leader.belongs_to(key, term))?;
        self.touched.insert(key.shard);
        Some(&mut leader.core)
    }

    /// Returns the number of running transactions, open commits, parts and requests that wait for a lock.
    pub(crate) fn len(&self) -> usize {
        self.leaders.values().map(|leader| leader.core.coordinator.len() + leader.core.participant.len()).sum()
    }

    fn coordinator_usage(&self) -> Usage {
        self.leaders.values().map(|leader| leader.core.coordinator.usage()).sum()
    }

    fn participant_usage(&self) -> Usage {
        let of_leaders: Usage = self.leaders.values().map(|leader| leader.core.participant.usage()).sum();
        of_leaders.with_shared(self.task_bytes.total())
    }

    /// Returns the oldest lock of `shard`, if this store leads it.
    pub(crate) fn oldest_lock(&self, now_ns: u64, shard: ShardId) -> Option<OldestLock> {
        self.leader(shard)?.participant.oldest_lock(now_ns)
    }

    /// Logs the shards that have begun, or have ceased, to have a lock that is stuck for long.
    pub(crate) fn log_stuck_locks(&mut self, now: Now, store: StoreId, map: &ClusterMap) {
        let mut ended = std::mem::take(&mut self.logged);
        for (&shard, leader) in &self.leaders {
            let lock = leader.core.participant.oldest_lock(now.boot_ns);
            let Some(lock) = lock.filter(|lock| lock.is_stuck && lock.age_ns >= LOGGED_LOCK_NS) else { continue };
            if let Some(coordinator) = map.shard_at(shard.pool(), lock.home).filter(|_| !ended.remove(&shard)) {
                tracing::warn!(
                    "store {store} has held a lock for {} s in shard {shard} for a transaction of shard {}, and \
                     refuses its keys until that shard decides; see `kvctl status`",
                    lock.age_ns / 1_000_000_000,
                    coordinator.id
                );
            }
            self.logged.insert(shard);
        }
        ended.iter().for_each(|shard| tracing::info!("store {store} no longer has a stuck lock in shard {shard}"));
    }

    /// Returns whether a transaction, or a request that waits for one, may outlast its client's attempt timeout.
    pub(crate) fn has_slow_request(&self, now: Now) -> bool {
        let starts = self.leaders.values().filter_map(|leader| leader.core.coordinator.oldest_start_ns());
        let waits = self.leaders.values().filter_map(|leader| leader.core.participant.oldest_request_ns());
        starts.chain(waits).min().is_some_and(|start_ns| now.boot_ns >= start_ns + SLOW_NS)
    }
}

impl RaftHandler<'_> {
    /// Checks that the leader in `slot` knows all locks of its log. The replica must be able to serve.
    ///
    /// # Errors
    /// `Busy` while the log has an unapplied entry of an earlier leader that may take or release locks.
    #[inline]
    pub(super) fn check_locks_known(&mut self, now: Now, slot: Slot) -> Result<(), Status> {
        if self.shards[slot].replica.knows_locks() { Ok(()) } else { self.take_over_locks(now, slot) }
    }

    #[cold]
    fn take_over_locks(&mut self, now: Now, slot: Slot) -> Result<(), Status> {
        let shard = self.shards[slot].shard;
        let replica = &mut self.shards[slot].replica;
        let mut unapplied = (replica.applied + 1..=replica.raft.last_index()).map(|index| replica.raft.entry(index));
        // An entry that is not in memory may be of any kind.
        let may_change_locks = unapplied.any(|entry| entry.is_none_or(|entry| entry.kind == EntryKind::Transactions));
        if may_change_locks {
            return Err(Status::Busy);
        }
        replica.locks_term = replica.term();
        let transactions = &mut self.consensus.transactions;
        transactions.ended.extend(transactions.leaders.remove(&shard));
        if !replica.transactions.is_empty() {
            self.transaction_leader(now, slot)?;
        }
        Ok(())
    }

    /// Like [`Self::check_locks_known`], and returns the leader's state, which it creates if necessary.
    pub(super) fn transaction_leader(&mut self, now: Now, slot: Slot) -> Result<&mut Leader, Status> {
        self.check_locks_known(now, slot)?;
        let key = self.shards[slot].key();
        let replica = &self.shards[slot].replica;
        let Transactions { leaders, touched, .. } = &mut self.consensus.transactions;
        touched.insert(key.shard);
        let leader = leaders.entry(key.shard).or_insert_with(|| {
            let core = Leader::new(now.boot_ns, key.shard, replica.term(), &replica.transactions);
            ShardLeader {
                key,
                term: replica.term(),
                core,
                last_index: 0,
                previous_index: 0,
                next_proposal_ns: 0,
                unconfirmed_votes: BTreeMap::new(),
            }
        });
        debug_assert_eq!(leader.term, replica.term(), "the locks of an earlier term must not be used");
        Ok(&mut leader.core)
    }

    /// Lets a new leader go on with the parts and commit records of its shard, even if no request arrives.
    #[inline]
    pub(super) fn resume_transactions(&mut self, now: Now, slot: Slot) {
        let state = &self.shards[slot];
        let has_open_transactions = !state.replica.transactions.is_empty();
        if has_open_transactions && self.shards.check_leader(self.env, slot).is_ok() {
            _ = self.check_locks_known(now, slot);
        }
    }
}

impl TransactionHandler<'_> {
    /// Handles the messages, the applied records and the timeouts of transactions.
    #[inline]
    pub(crate) fn run_transactions(&mut self, now: Now) {
        let transactions = &self.consensus.transactions;
        if transactions.has_work() || now.boot_ns >= transactions.next_deadline_ns() {
            self.run_leaders(now);
        }
    }

    fn run_leaders(&mut self, now: Now) {
        let Transactions { leaders, touched, due_ns, .. } = &mut self.consensus.transactions;
        if now.boot_ns >= *due_ns {
            *due_ns = u64::MAX;
            touched.extend(leaders.keys());
        }
        while self.consensus.transactions.has_work() {
            // All messages come first, so that their records share entries.
            if let Some(leader) = self.consensus.transactions.ended.pop() {
                self.end_leader(now, leader);
            } else if let Some(vote) = self.consensus.transactions.confirmed_votes.pop_front() {
                self.send(now, vote);
            } else if let Some(Received { peer, message }) = self.consensus.transactions.inbox.pop_front() {
                self.on_received(now, peer, message);
            } else if let Some(shard) = self.consensus.transactions.touched.pop_first() {
                self.advance(now, shard);
            }
        }
        for (peer, body) in std::mem::take(&mut self.consensus.transactions.outbox) {
            debug_assert!((1..FRAME_BYTES).contains(&body.len()), "the outbox must keep no empty or full frame");
            self.net.links.send_encoded(peer, Link::Append, Kind::Transaction, &body);
        }
    }

    /// Returns the slot of `shard` if this store leads it and can serve it.
    fn serving_slot(&self, shard: ShardId) -> Option<Slot> {
        self.shards.check_leader(self.env, self.shards.slot(shard)?).ok()
    }

    /// Handles the messages that concern relays, and passes on the others with the route back to their sender.
    fn on_received(&mut self, now: Now, peer: StoreId, message: Message) {
        match message.body {
            Body::NoLink { to } => {
                let route = Route { store: to, relay: Some(peer) };
                self.consensus.transactions.routes.on_no_link(now.boot_ns, route);
            }
            Body::Relay { to, body } => {
                // The sender only guesses the leader, which may be the relay itself.
                if self.serving_slot(message.to).is_none() {
                    if self.net.links.health(to).is_usable() {
                        return self.send_to(to, Message { body: Body::Relayed { from: peer, body }, ..message });
                    }
                    self.net.links.keep_probing(to);
                    let Message { from, to: shard, id, .. } = message;
                    self.send_to(peer, Message { from: shard, to: from, id, body: Body::NoLink { to } });
                }
                // A relay that cannot forward the message still answers it with the leader that it knows.
                self.on_message(now, Route::direct(peer), Message { body: *body, ..message });
            }
            Body::Relayed { from, body } => {
                let back = Route { store: from, relay: Some(peer) };
                self.on_message(now, back, Message { body: *body, ..message });
            }
            _ => self.on_message(now, Route::direct(peer), message),
        }
    }

    fn on_message(&mut self, now: Now, back: Route, message: Message) {
        let routes = &mut self.consensus.transactions.routes;
        match message.body {
            Body::Redirect { leader } => routes.on_redirect(message.from, back.store, leader),
            // A leader that steps down still aborts its attempts.
            Body::Resolve { commit_index: 0 } => routes.on_abort(message.from, back),
            _ => routes.on_heard(message.from, back, &message.body),
        }
        // A leader that does not know its locks may not know a decision either, so it answers like a follower.
        let serving = self.serving_slot(message.to);
        let Some(slot) = serving.filter(|&slot| self.raft().check_locks_known(now, slot).is_ok()) else {
            if message.body.awaits_reply() {
                let leader = self.shards.slot(message.to).and_then(|slot| self.shards[slot].replica.leader_hint());
                self.send_on(back, message.reply(Body::Redirect { leader }));
            }
            return;
        };
        if let Body::Prepare { .. } = message.body {
            return self.on_prepare(now, slot, message, false);
        }
        _ = self.raft().transaction_leader(now, slot);
        let replica = &self.shards[slot].replica;
        if let Some(leader) = self.consensus.transactions.leaders.get_mut(&message.to) {
            let is_current = replica.applied_term == replica.term();
            leader.core.on_message(now.boot_ns, &self.env.map, &replica.transactions, is_current, message);
        }
    }

    /// Takes the next steps of the leader of `shard`.
    fn advance(&mut self, now: Now, shard: ShardId) {
        let slot = self.serving_slot(shard);
        let Transactions { leaders, ended, .. } = &mut self.consensus.transactions;
        let Some(leader) = leaders.get_mut(&shard) else { return };
        let leads = |&slot: &Slot| leader.belongs_to(self.shards[slot].key(), self.shards[slot].replica.term());
        let Some(slot) = slot.filter(leads) else {
            // The replica may serve again in the same term, and must then take over its locks anew.
            if let Some(slot) = self.shards.slot(shard) {
                self.shards[slot].replica.locks_term = 0;
            }
            return ended.extend(leaders.remove(&shard));
        };
        leader.core.tick(now.boot_ns, &self.env.map, self.env.commit_time);
        self.carry_out(now, shard);
        // The participant must learn of the end of its own shard's attempt before it gives that attempt a lock.
        if !self.consensus.transactions.inbox.is_empty() {
            self.consensus.transactions.touched.insert(shard);
            return;
        }
        // Each proposed entry may release locks, so the waiters get another look after it.
        loop {
            self.release_waiters(now, slot);
            self.grant_locks(now, slot);
            if !self.propose_records(now, slot) {
                break;
            }
        }
        self.grant_turns(now, slot);
        self.carry_out(now, shard);
        let Transactions { leaders, due_ns, .. } = &mut self.consensus.transactions;
        match leaders.get(&shard) {
            Some(leader) if leader.core.has_ended(now.boot_ns) && leader.unconfirmed_votes.is_empty() => {
                _ = leaders.remove(&shard)
            }
            Some(leader) => *due_ns = leader.core.next_deadline_ns().min(*due_ns),
            None => {}
        }
    }

    /// Proposes one entry of queued records. Returns whether it did.
    fn propose_records(&mut self, now: Now, slot: Slot) -> bool {
        let shard = self.shards[slot].shard;
        let applied = self.shards[slot].replica.applied;
        let Some(leader) = self.consensus.transactions.leaders.get_mut(&shard) else { return false };
        let records = if leader.may_propose(now, applied) { leader.core.next_entry() } else { &[] };
        if records.is_empty() {
            return false;
        }
        let count = records.len();
        let body = Record::encode_entry(records);
        let bytes = body.len();
        // A write that was checked before a part took its locks must precede that part in the log.
        self.writes().propose_open_entry(now, slot);
        let is_proposed = self.raft().propose_internal(now, slot, EntryKind::Transactions, body);
        let Some(leader) = self.consensus.transactions.leaders.get_mut(&shard) else { return false };
        if is_proposed {
            leader.core.on_proposed(count);
            leader.previous_index = leader.last_index;
            leader.last_index = self.shards[slot].replica.raft.last_index();
            debug_assert!(leader.last_index > leader.previous_index, "records must enter the log in their order");
            self.consensus.proposed_bytes += bytes;
            self.wal.add_unsubmitted(bytes);
            self.counters.transaction_entries += 1;
        } else {
            leader.next_proposal_ns = now.boot_ns + PROPOSAL_RETRY_NS;
        }
        is_proposed
    }

    /// Carries out the output of the leader of `shard`.
    fn carry_out(&mut self, now: Now, shard: ShardId) {
        if let Some(leader) = self.consensus.transactions.leaders.get_mut(&shard) {
            let mut output = PendingOutput::from(&mut leader.core);
            for scan in std::mem::take(&mut leader.core.out.scans) {
                self.start_scan(now, shard, scan);
            }
            let votes = Vec::from_iter(output.messages.extract_if(.., |message| is_early_failure(message)));
            if !votes.is_empty() {
                self.confirm_votes(now, shard, votes);
            }
            self.send_output(now, shard, output);
        }
    }

    fn confirm_votes(&mut self, now: Now, shard: ShardId, votes: Vec<Message>) {
        let token = self.consensus.new_token();
        if let Some((slot, leader)) = self.shards.slot(shard).zip(self.consensus.transactions.leaders.get_mut(&shard)) {
            leader.unconfirmed_votes.insert(token, votes);
            self.raft().step(slot, now, Input::Read { token, read_index: true });
        }
    }

    fn end_leader(&mut self, now: Now, mut leader: ShardLeader) {
        let slot = self.shards.slot(leader.key.shard);
        for waiting in leader.core.step_down() {
            if let Waiting::Turn(read) = &waiting {
                self.net.conns.add_in_flight(read.reply_to.conn, 1);
            }
            self.replies().reject_for(slot, waiting.reply_to(), Status::NotLeader);
        }
        self.send_output(now, leader.key.shard, PendingOutput::from(&mut leader.core));
    }

    fn send_output(&mut self, now: Now, shard: ShardId, output: PendingOutput) {
        let PendingOutput { messages, replies, counts } = output;
        self.counters.transactions_committed += counts.committed;
        self.counters.transactions_failed += counts.failed;
        self.counters.transaction_conflicts += counts.conflicts;
        self.counters.transactions_abandoned += counts.abandoned;
        messages.into_iter().for_each(|message| self.send(now, message));
        let slot = self.shards.slot(shard);
        for Reply { reply_to, result } in replies {
            match result {
                Ok(outcome) => self.replies().send_outcome(slot, reply_to, &outcome),
                Err(status) => self.replies().reject_for(slot, reply_to, status),
            }
        }
    }

    /// Sends `message` to the presumed leader of its shard.
    fn send(&mut self, now: Now, message: Message) {
        let me = self.env.config.id;
        let links = &self.net.links;
        let leader_hint = self.shards.slot(message.to).and_then(|slot| self.shards[slot].replica.leader_hint());
        let routes = &mut self.consensus.transactions.routes;
        // A slow relay delivers seconds late. That looks like a silent leader, and would keep the messages on relays.
        // An unable store may be slow too. A store that shares no shard with this one is judged by its siblings.
        let is_slow = |store: StoreId| {
            let is_peer = links.peers().contains(&store);
            let node = StoreId { store: 0, ..store }..=StoreId { store: u16::MAX, ..store };
            let mut known = self.env.unfit_peers.range(if is_peer { store..=store } else { node });
            known.any(|(_, it)| matches!(it.priority, Priority::Slow | Priority::Unable))
        };
        let health = |store| match links.health(store) {
            LinkHealth::Up if is_slow(store) => LinkHealth::Suspect,
            health => health,
        };
        let route = if leader_hint == Some(me) {
            Some(Route::direct(me))
        } else {
            let origin = Origin { store: me, leader_hint };
            routes.pick(now.boot_ns, self.env.commit_time, &self.env.map, &message, origin, health)
        };
        self.counters.transaction_messages += u64::from(message.from != message.to);
        // The protocol tolerates the loss of any message.
        let Some(route) = route else { return };
        let lacks_link = route.store != me && !self.net.links.health(route.store).is_usable();
        if lacks_link {
            // The links to the other replicas may be suspect too, and a relay needs one of them.
            let replicas = self.env.map.shard(message.to).into_iter().flat_map(|info| info.stores());
            replicas.chain([route.store]).for_each(|store| self.net.links.keep_probing(store));
        }
        self.send_on(route, message);
    }

    fn send_on(&mut self, Route { store: to, relay }: Route, message: Message) {
        match relay {
            Some(relay) => {
                self.send_to(relay, Message { body: Body::Relay { to, body: Box::new(message.body) }, ..message })
            }
            None => self.send_to(to, message),
        }
    }

    fn send_to(&mut self, peer: StoreId, message: Message) {
        let Transactions { inbox, outbox, .. } = &mut self.consensus.transactions;
        if peer == self.env.config.id {
            return inbox.push_back(Received { peer, message });
        }
        let body = outbox.entry(peer).or_default();
        let start = body.len();
        message.encode(body);
        // A large message must not delay the Raft entries on the append link.
        if body.len() - start >= FRAME_BYTES {
            self.net.links.send_encoded(peer, Link::Bulk, Kind::Transaction, &body[start..]);
            body.truncate(start);
        }
        if body.len() >= FRAME_BYTES {
            self.net.links.send_encoded(peer, Link::Append, Kind::Transaction, body);
            body.clear();
        }
        if body.is_empty() {
            outbox.remove(&peer);
        }
    }
}

/// The output of a leader that needs no leadership.
struct PendingOutput {
    messages: Vec<Message>,
    replies: Vec<Reply<ReplyTo>>,
    counts: Counts,
}

impl From<&mut Leader> for PendingOutput {
    fn from(leader: &mut Leader) -> PendingOutput {
        let out = &mut leader.out;
        let messages = std::mem::take(&mut out.messages);
        let replies = std::mem::take(&mut out.replies);
        PendingOutput { messages, replies, counts: std::mem::take(&mut out.counts) }
    }
}
