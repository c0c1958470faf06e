//! One replica of an eventual shard.
//!
//! - `write` and `read` coordinate client requests, and `quorum` counts the replicas that have answered.
//! - `markers` refuses late updates, and decides when a cancellation can be forgotten.
//! - `removed` keeps a retry from bringing back a removed sibling or element.
//! - `scan` returns all objects to a client, page by page.
//! - `objects` stores and merges objects.
//! - `damage` finds and records lost data, and salvages what is left.
//! - `pull` is anti-entropy, and `source` is its other side.
//! - `membership` follows the cluster map, and takes a replica through a move.
//! - `purge` removes tombstones and the objects of dropped keyspaces, and `expiry` tells it when values may go.

mod damage;
mod expiry;
mod markers;
mod membership;
mod objects;
mod pull;
mod purge;
mod quorum;
mod read;
mod removed;
mod scan;
mod source;
mod write;

pub use self::read::SoleRead;

use self::expiry::Expiries;
use self::markers::Markers;
use self::membership::Membership;
use self::pull::Puller;
use self::purge::Purge;
use self::read::PendingRead;
use self::removed::Removed;
use self::scan::PendingPage;
use self::source::Source;
use self::write::PendingWrite;
use super::journal::Journal;
use super::merkle::MerkleTree;
use super::step::{Action, Local, Rows, ScanPurpose, Step};
use crate::commit_time::{CommitTime, Timeout};
use bytes::Bytes;
use ringkv_wire::eventual::clock::Actor;
use ringkv_wire::eventual::log::{Change, Checkpoint, Phase, ReplicaState};
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::eventual::peer::{Body, Message};
use ringkv_wire::eventual::request::{Operations, Request};
use ringkv_wire::eventual::status::ReplicaStatus;
use ringkv_wire::ids::{KeyspaceId, MemberId, Now, Position, ShardId, StoreId};
use ringkv_wire::limits::{MERKLE_LEAVES, QUORUM_WAIT_MS};
use ringkv_wire::packer::Packer;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::ops::Range;

/// Interval at which waiting requests are checked for resends and timeouts, ns.
const REQUEST_TICK_NS: u64 = 20_000_000;
/// The wait for a quorum on a slow cluster. A write needs two WAL writes in a row, and each may wait for an earlier
/// one.
const QUORUM_WAIT_COMMITS: u64 = 6;

/// The time for which a coordinator waits for other nodes.
#[derive(Clone, Copy, Debug)]
struct QuorumWait {
    start_ns: u64,
    timeout: Timeout,
    commit_time: CommitTime,
}

impl QuorumWait {
    /// Returns its end, boot ns. A wait that began on a slow cluster ends sooner once the `commit_time` has fallen.
    fn end_ns(self, commit_time: CommitTime) -> u64 {
        self.start_ns + self.timeout.ns(commit_time.min(self.commit_time))
    }
}

/// A client's request with the keys that it needs.
#[derive(Debug)]
pub struct ClientRequest<T> {
    /// Identifies the request in its [`Action::Reply`].
    pub token: T,
    request: Request,
    keys: Vec<ObjectKey>,
    wait: QuorumWait,
    /// From the earliest time at which the request may have been sent to its expiry, boot ns.
    validity_ns: Option<Range<u64>>,
}

impl<T> ClientRequest<T> {
    /// Hashes the keys of a request that has arrived at `now`, on a connection that opened at the boot time
    /// `opened_ns`.
    pub fn new(token: T, request: Request, now: Now, opened_ns: u64, commit_time: CommitTime) -> ClientRequest<T> {
        let key_of = |count| {
            let mut packer = Packer::new(count);
            move |key: &Bytes| ObjectKey::new_in(request.keyspace, key, &mut packer)
        };
        let keys = match &request.operations {
            Operations::Get(keys) | Operations::Inspect(keys) => keys.iter().map(key_of(keys.len())).collect(),
            Operations::Update(updates) => updates.iter().map(|(name, _)| name).map(key_of(updates.len())).collect(),
            Operations::Scan(_) => Vec::new(),
        };
        let min_ms = QUORUM_WAIT_MS.min(u64::from(request.header.deadline_ms) / 2);
        let timeout = Timeout { min_ms, commits: QUORUM_WAIT_COMMITS };
        let boot_ns = |ms: u64| opened_ns.saturating_add(ms.saturating_mul(1_000_000));
        let validity_ns = request.attempts.as_ref().map(|it| boot_ns(it.sent_ms)..boot_ns(it.expiry_ms));
        ClientRequest {
            token,
            request,
            keys,
            validity_ns,
            wait: QuorumWait { start_ns: now.boot_ns, timeout, commit_time },
        }
    }
}

/// A request or a message for [`Replica::step`].
#[derive(Debug)]
pub enum Input<T> {
    /// A client's request.
    Client(ClientRequest<T>),
    /// A message from a store.
    Peer(StoreId, Message),
}

impl<T> Input<T> {
    /// Returns the key at `position` among those that the step reads.
    pub fn key(&self, position: usize) -> Option<&ObjectKey> {
        match self {
            Input::Client(client) => client.keys.get(position),
            Input::Peer(_, message) => match &message.body {
                Body::Replicate(objects) | Body::Page { objects, .. } => objects.get(position).map(|(key, _)| key),
                Body::Compare(keys) => keys.get(position).map(|(key, _)| key),
                _ => None,
            },
        }
    }

    /// Returns whether a client wants to store a value, which a full disk refuses. For the objects of a peer, only the
    /// merge can tell whether they add data.
    pub fn adds_data(&self) -> bool {
        let Input::Client(client) = self else { return false };
        let Operations::Update(updates) = &client.request.operations else { return false };
        updates.iter().any(|(_, update)| update.adds_data())
    }

    /// Returns whether the step may add objects to the log. Such a step should wait while the store is overloaded.
    pub fn adds_objects(&self) -> bool {
        match self {
            Input::Client(client) => matches!(client.request.operations, Operations::Update(_)),
            Input::Peer(_, message) => match &message.body {
                Body::Replicate(objects) | Body::Page { objects, .. } | Body::Hint { objects, .. } => {
                    !objects.is_empty()
                }
                _ => false,
            },
        }
    }
}

/// One replica of an eventual shard. `T` identifies a client's request.
///
/// The caller builds the replica with [`Replica::recover`] and [`Replica::replay`], and then calls
/// [`Replica::follow_map`]. After each batch of steps it seals the [`Journal`], and appends the entries to the log.
#[derive(Debug)]
pub struct Replica<T> {
    shard: ShardId,
    me: MemberId,
    journal: Journal<T>,
    merkle: MerkleTree,
    /// Whether the tree has a table that is known to be corrupt.
    is_corrupt: bool,
    /// The actor with which the replica was recovered. It is `None` until the replica has made a dot.
    first_actor: Option<Actor>,
    membership: Membership,
    /// The requests that wait for other nodes, by the ID of their messages.
    writes: BTreeMap<u64, PendingWrite<T>>,
    reads: BTreeMap<u64, PendingRead<T>>,
    /// The scan requests that wait for the disk.
    pages: BTreeMap<u64, PendingPage<T>>,
    /// The ID that was issued last. It starts at a random value, so a reply from before a restart matches nothing.
    last_id: u64,
    /// Time of the next check of `writes` and `reads`, boot ns.
    requests_due_ns: u64,
    puller: Puller,
    source: Source,
    purge: Purge,
    markers: Markers,
    removed: Removed,
    expiries: Expiries,
    /// The change of each keyspace's keys and objects since the recovery, bytes.
    growth: BTreeMap<KeyspaceId, i64>,
}

impl<T> Replica<T> {
    /// Returns the checkpoint of a new replica. A founder of its shard has nothing to copy.
    pub fn first_checkpoint(actor: Actor, is_founder: bool) -> Checkpoint {
        let phase = if is_founder { Phase::Established } else { Phase::Copying };
        Checkpoint { state: ReplicaState { actor, phase, ..ReplicaState::default() }, leaves: Vec::new() }
    }

    /// Builds the replica `me` of the shard with the inclusive `hash_range`, from its checkpoint at log index `index`.
    pub fn recover(
        (shard, me): (ShardId, MemberId),
        hash_range: (Position, Position),
        (checkpoint, index): (Checkpoint, u64),
        random: u64,
    ) -> Replica<T> {
        let mut merkle = MerkleTree::new(hash_range);
        let mut purge = Purge::new();
        for (leaf, hash, has_tombstone) in checkpoint.leaves {
            let leaf = leaf % MERKLE_LEAVES as u16;
            merkle.toggle(leaf, hash);
            purge.on_change(leaf, has_tombstone);
        }
        Replica {
            shard,
            me,
            journal: Journal::new(checkpoint.state, index),
            merkle,
            is_corrupt: false,
            first_actor: None,
            membership: Membership::default(),
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
            pages: BTreeMap::new(),
            last_id: random >> 1,
            requests_due_ns: u64::MAX,
            puller: Puller::new(random),
            source: Source::default(),
            purge,
            markers: Markers::default(),
            removed: Removed::default(),
            expiries: Expiries::default(),
            growth: BTreeMap::new(),
        }
    }

    /// Applies the next log entry during recovery. The caller writes the changes to the tree.
    pub fn replay(&mut self, state: ReplicaState, changes: &[Change]) {
        self.journal = Journal::new(state, self.journal.last_index() + 1);
        changes.iter().for_each(|change| self.index_change(change));
    }

    /// Returns the record that a flush at the journal's last index must write.
    pub fn checkpoint(&self) -> Checkpoint {
        let is_marked = |leaf| self.purge.is_marked(leaf) || self.expiries.has(leaf);
        let leaves = (0..MERKLE_LEAVES as u16).map(|leaf| (leaf, self.merkle.leaf(leaf), is_marked(leaf)));
        let leaves = leaves.filter(|&(_, hash, is_marked)| hash != 0 || is_marked).collect();
        Checkpoint { state: self.state().clone(), leaves }
    }

    /// Returns the replica's identity.
    pub fn id(&self) -> MemberId {
        self.me
    }

    /// Returns the bytes by which the keys and objects of `keyspace` have grown since the recovery.
    pub fn growth(&self, keyspace: KeyspaceId) -> i64 {
        self.growth.get(&keyspace).copied().unwrap_or(0)
    }

    /// Returns the log.
    pub fn journal(&self) -> &Journal<T> {
        &self.journal
    }

    /// Returns the log, for sealing its open entry.
    pub fn journal_mut(&mut self) -> &mut Journal<T> {
        &mut self.journal
    }

    fn state(&self) -> &ReplicaState {
        self.journal.state()
    }

    /// Handles a request or a message. `locals` are the current objects of the input's first keys: all of them, or at
    /// least one if all would take too much memory. Returns the rest of a message that needs another step.
    pub fn step(&mut self, cx: &mut Step<'_, T>, input: Input<T>, locals: Vec<Local>) -> Option<Input<T>> {
        match input {
            Input::Client(client) => self.on_request(cx, client, locals),
            Input::Peer(store, message) if message.to == self.me.replica => {
                return self.on_message(cx, store, message, locals).map(|rest| Input::Peer(store, rest));
            }
            Input::Peer(..) => {}
        }
        None
    }

    fn on_request(&mut self, cx: &mut Step<'_, T>, client: ClientRequest<T>, locals: Vec<Local>) {
        let (resolve, quorum) = match self.admit(cx.map, &client.request, &client.keys) {
            Ok(admitted) => admitted,
            // The owners are about to pull from the former ones.
            Err(Status::NoQuorum) if self.reaches_past_owners(cx) => {
                return cx.out.actions.push(Action::Reply(client.token, Err(Status::Busy)));
            }
            Err(status) => return cx.out.actions.push(Action::Reply(client.token, Err(status))),
        };
        match client.request.operations {
            Operations::Scan(page) => self.start_page(cx, client.token, *page, (client.request.keyspace, quorum.size)),
            Operations::Update(_) => self.start_write(cx, client, locals, (resolve, quorum)),
            _ => self.start_read(cx, client, locals, (resolve, quorum.size)),
        }
        if !self.writes.is_empty() || !self.reads.is_empty() {
            self.requests_due_ns = self.requests_due_ns.min(cx.now.boot_ns + REQUEST_TICK_NS);
        }
    }

    fn on_message(
        &mut self,
        cx: &mut Step<'_, T>,
        store: StoreId,
        mut message: Message,
        locals: Vec<Local>,
    ) -> Option<Message> {
        let from = MemberId { store, replica: message.from };
        let id = message.id;
        match message.body {
            Body::Replicate(ref mut objects) => {
                return self.on_replicate(cx, (from, id), objects, locals).then_some(message);
            }
            Body::Page { .. } => return self.on_page(cx, from, message, locals),
            Body::Stored { counts } => self.on_stored(cx, (from, id), counts, message.stale_revision),
            Body::Compare(keys) => self.on_compare(cx, (from, id), &keys, locals),
            Body::Differences { .. } if self.abort_stale_read(cx, id, message.stale_revision) => {}
            Body::Differences { compared, objects } => self.on_differences(cx, (from, id), compared, objects),
            Body::Refused => {
                self.on_write_refused(cx, from, id);
                self.on_read_refused(cx, from, id);
                self.on_pull_refused(cx, from, id);
            }
            Body::Summary(summary) => self.on_summary(cx, (from, id), summary),
            Body::Leaves(hashes) => self.on_leaves(cx, (from, id), &hashes),
            Body::Offer => self.on_offer(from),
            Body::Pulled => self.on_pulled(from, id),
            request @ (Body::Begin { .. } | Body::GetLeaves { .. } | Body::Fetch { .. }) => {
                self.on_pull_request(cx, (from, id), request);
            }
            Body::Hint { .. } => {}
        }
        None
    }

    /// Reports that the log is durable up to `index`.
    pub fn on_durable(&mut self, cx: &mut Step<'_, T>, index: u64) {
        self.journal.on_durable(index, cx.out);
        self.replicate_durable_writes(cx);
    }

    /// Takes the rows of a [`Scan`](super::Scan), or `None` if the scan failed.
    pub fn on_scanned(&mut self, cx: &mut Step<'_, T>, purpose: ScanPurpose, rows: Option<Rows>) {
        match purpose {
            ScanPurpose::Page { puller, id, seen, is_salvage } => {
                self.send_page(cx, (puller, id), (&seen, is_salvage), rows)
            }
            ScanPurpose::Purge(leaves) => self.purge_rows(cx, &leaves, rows),
            ScanPurpose::Client(id) => self.finish_page(cx, id, rows),
            ScanPurpose::Hints => {}
        }
    }

    /// Returns the time at which [`Replica::tick`] is due, boot ns.
    pub fn next_deadline_ns(&self) -> u64 {
        self.requests_due_ns.min(self.puller.due_ns).min(self.purge.due_ns).min(self.membership.offer_due_ns)
    }

    /// Fires the timers that are due.
    pub fn tick(&mut self, cx: &mut Step<'_, T>) {
        if cx.now.boot_ns >= self.requests_due_ns {
            self.tick_writes(cx);
            self.tick_reads(cx);
            let is_idle = self.writes.is_empty() && self.reads.is_empty();
            self.requests_due_ns = if is_idle { u64::MAX } else { cx.now.boot_ns + REQUEST_TICK_NS };
        }
        self.tick_pull(cx);
        self.tick_purge(cx);
        self.tick_offer(cx);
    }

    /// Returns whether a request waits for the log or for other nodes.
    pub fn has_requests(&self) -> bool {
        let is_waiting = !self.writes.is_empty() || !self.reads.is_empty() || !self.pages.is_empty();
        is_waiting || self.journal.durable_index() < self.journal.last_index()
    }

    /// Rejects all waiting requests, because the replica is deleted or its store has failed.
    pub fn abort_requests(&mut self, cx: &mut Step<'_, T>) {
        let writes = std::mem::take(&mut self.writes).into_values().map(|write| (write.token, Status::Unknown));
        let reads = std::mem::take(&mut self.reads).into_values().map(|read| read.token);
        let reads = reads.chain(std::mem::take(&mut self.pages).into_values().map(|page| page.token));
        let reads = reads.chain(self.journal.take_requests()).map(|token| (token, Status::Moved));
        cx.out.actions.extend(writes.chain(reads).map(|(token, status)| Action::Reply(token, Err(status))));
    }

    /// Returns the replica's part of a status reply, without the description of its damage.
    pub fn status(&self, now: Now) -> ReplicaStatus {
        let &ReplicaState { actor, phase, objects, tombstones, bytes, .. } = self.state();
        ReplicaStatus {
            shard: self.shard,
            replica: self.me.replica,
            actor: actor.0,
            phase,
            is_listed: self.is_listed(),
            objects,
            tombstones,
            bytes,
            root: self.merkle.root(),
            agreed_ms: self.agreed_ms(now),
            clock_skew_ms: self.membership.owners.iter().map(|owner| owner.clock_skew_ms).max().unwrap_or(0),
            damage: None,
        }
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn message(&self, (to, id): (MemberId, u64), body: Body) -> Action<T> {
        let stale_revision = self.membership.stale_revision;
        let message = Message { shard: self.shard, from: self.me.replica, to: to.replica, id, body, stale_revision };
        Action::Send(to.store, message)
    }

    fn refuse(&self, cx: &mut Step<'_, T>, (to, id): (MemberId, u64)) {
        cx.out.actions.extend((id != 0).then(|| self.message((to, id), Body::Refused)));
    }

    /// Sends a message once everything that it may reveal is durable.
    fn send_after_sync(&mut self, cx: &mut Step<'_, T>, to: (MemberId, u64), body: Body) {
        self.journal.after_sync(self.message(to, body), cx.out);
    }
}
