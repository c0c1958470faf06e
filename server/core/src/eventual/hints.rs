//! Hinted handoff (Dynamo §4.6): a store keeps writes for replicas that were unreachable, and delivers them later.
//!
//! The hints of a store share one tree, sorted by owner and shard. A hint never expires, because the owner's `seen`
//! makes an old one harmless. The holder makes no dots and serves no reads. In the pauses between the deliveries,
//! `sweep` removes the values that the other owners have dropped.

mod sweep;

use self::sweep::Sweep;
use super::journal::Journal;
use super::step::{Action, Rows, Scan, ScanPurpose, Step};
use bytes::Bytes;
use ringkv_wire::codec::Reader;
use ringkv_wire::eventual::log::{Change, ReplicaState};
use ringkv_wire::eventual::peer::{Body, HINT_HOLDER, Message, Objects, get_objects, put_objects};
use ringkv_wire::ids::{MemberId, NodeId, ReplicaId, ShardId, StoreId};
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::ring::topology::{NodeState, ReplicaInfo};

/// Size of a store's hints above which it refuses new ones. Anti-entropy then delivers the writes.
const BYTES_MAX: u64 = 256 << 20;
/// Pause between two passes over the hints, ns.
const INTERVAL_NS: u64 = 1_000_000_000;
/// Time to wait for the acknowledgment of a delivery, ns.
const TIMEOUT_NS: u64 = 5_000_000_000;
/// Length of the start of a hint's key that names the owner's store.
const STORE_BYTES: usize = 6;
/// Length of the start that also names the owner's replica and the shard. The hint's version follows.
const GROUP_BYTES: usize = 18;

/// The hints of one store. `T` is the request type of its [`Step`]s.
#[derive(Debug)]
pub struct Hints<T> {
    node: NodeId,
    journal: Journal<T>,
    /// The key at which the pass continues.
    cursor: Bytes,
    /// Time of the next scan or timeout, boot ns. It is `u64::MAX` while a scan runs.
    due_ns: u64,
    delivery: Option<Delivery>,
    sweep: Sweep,
    last_id: u64,
}

/// Hints of one owner and shard that are on their way.
#[derive(Debug)]
struct Delivery {
    /// The replicas that have not acknowledged them yet.
    targets: Vec<MemberId>,
    /// The key and the size of each hint.
    hints: Vec<(Bytes, u64)>,
}

fn group_key(owner: MemberId, shard: ShardId) -> Vec<u8> {
    let node = owner.store.node.0.to_be_bytes();
    let store = owner.store.store.to_be_bytes();
    [&node[..], &store, &owner.replica.0.to_be_bytes(), &shard.0.to_be_bytes()].concat()
}

fn parse_group(key: &[u8]) -> Option<(MemberId, ShardId)> {
    let (node, rest) = key.split_first_chunk()?;
    let (store, rest) = rest.split_first_chunk()?;
    let (replica, rest) = rest.split_first_chunk()?;
    let store = StoreId::new(u32::from_be_bytes(*node), u16::from_be_bytes(*store));
    let owner = MemberId { store, replica: ReplicaId(u64::from_be_bytes(*replica)) };
    Some((owner, ShardId(u32::from_be_bytes(*rest.first_chunk()?))))
}

/// Returns a key that sorts after all hints that share the first `length` bytes of `key`.
fn key_after(key: &[u8], length: usize) -> Bytes {
    [&key[..length.min(key.len())], &[u8::MAX; 32]].concat().into()
}

impl<T> Hints<T> {
    /// Continues the hints of a store on `node`, with the state at their last log index.
    pub fn recover(node: NodeId, state: ReplicaState, index: u64, random: u64) -> Hints<T> {
        let journal = Journal::new(state, index);
        Hints {
            node,
            journal,
            cursor: Bytes::new(),
            due_ns: 0,
            delivery: None,
            sweep: Sweep::default(),
            last_id: random >> 1,
        }
    }

    /// Returns the log, whose state has the number and the size of the hints.
    pub fn journal(&self) -> &Journal<T> {
        &self.journal
    }

    /// Returns the log, for sealing its open entry.
    pub fn journal_mut(&mut self) -> &mut Journal<T> {
        &mut self.journal
    }

    /// Reports that the log is durable up to `index`.
    pub fn on_durable(&mut self, cx: &mut Step<'_, T>, index: u64) {
        self.journal.on_durable(index, cx.out);
    }

    /// Handles a message to [`HINT_HOLDER`] from `store`.
    pub fn on_message(&mut self, cx: &mut Step<'_, T>, store: StoreId, message: Message) {
        let Message { shard, from, id, body, .. } = message;
        let reply =
            |body| Action::Send(store, Message { shard, from: HINT_HOLDER, to: from, id, body, stale_revision: 0 });
        let sender = MemberId { store, replica: from };
        let delivery =
            self.delivery.as_mut().filter(|delivery| id == self.last_id && delivery.targets.contains(&sender));
        match (body, delivery) {
            (Body::Hint { owner, objects }, _) => {
                if self.store(cx, (owner, shard), &objects) {
                    self.journal.after_sync(reply(Body::Stored { counts: true }), cx.out);
                } else {
                    cx.out.counters.hints_refused += objects.len() as u64;
                    cx.out.actions.push(reply(Body::Refused));
                }
            }
            (Body::Stored { .. }, Some(delivery)) => {
                delivery.targets.retain(|&target| target != sender);
                if let Some(Delivery { hints, .. }) = self.delivery.take_if(|delivery| delivery.targets.is_empty()) {
                    cx.out.counters.hints_delivered += hints.len() as u64;
                    self.delete(cx, hints);
                }
            }
            (Body::Refused, Some(_)) => self.due_ns = 0,
            (Body::Differences { compared, objects }, _) if id == self.last_id => {
                self.on_differences(cx, sender, compared, objects);
            }
            _ => {}
        }
    }

    fn store(&mut self, cx: &mut Step<'_, T>, (owner, shard): (MemberId, ShardId), objects: &Objects) -> bool {
        // With an older map than the owner's, the delivery would conclude that the owner or its pool is gone.
        let is_known = owner.replica.0 <= cx.map.epoch && cx.map.eventual_pool(shard).is_some();
        // A node that is about to be removed must be able to get rid of its hints.
        let is_active = cx.map.node(self.node).is_some_and(|node| node.state == NodeState::Active);
        let encode = |object| {
            let mut value = Vec::new();
            put_objects(object, &mut value);
            value
        };
        let values: Vec<Vec<u8>> = objects.chunks(1).map(encode).collect();
        // The spare space shrinks as the hints grow, so they leave half of it to the rebuild of their owner's replicas.
        let bytes_max = BYTES_MAX.min(cx.disk.spare_bytes);
        let fits = self.journal.state().bytes < bytes_max && values.iter().all(|value| value.len() <= VALUE_BYTES_MAX);
        if !is_known || !is_active || !fits {
            return false;
        }
        for value in values {
            let version = self.journal.reserve(cx.out);
            let key = [group_key(owner, shard), version.to_be_bytes().into()].concat();
            self.replace(cx, key.into(), None, Some(value.into()));
        }
        cx.out.counters.hints_stored += objects.len() as u64;
        true
    }

    /// Replaces the hint at `key`, which has `old_bytes` with its key, by `value`. `None` stands for no hint.
    fn replace(&mut self, cx: &mut Step<'_, T>, key: Bytes, old_bytes: Option<u64>, value: Option<Bytes>) {
        self.journal.reserve(cx.out);
        let new_bytes = value.as_ref().map_or(0, |value| (key.len() + value.len()) as u64);
        let state = self.journal.state_mut();
        state.objects = (state.objects + u64::from(value.is_some())).saturating_sub(old_bytes.is_some().into());
        state.bytes = (state.bytes + new_bytes).saturating_sub(old_bytes.unwrap_or(0));
        self.journal.push(Change { key, value, hash_change: 0, is_tombstone: false }, cx.out);
    }

    fn delete(&mut self, cx: &mut Step<'_, T>, hints: Vec<(Bytes, u64)>) {
        for (key, bytes) in hints {
            self.cursor = key.clone();
            self.replace(cx, key, Some(bytes), None);
        }
        self.due_ns = 0;
    }

    /// Returns the time at which [`Hints::tick`] is due, boot ns.
    pub fn next_deadline_ns(&self) -> u64 {
        if self.journal.state().objects == 0 { u64::MAX } else { self.due_ns }
    }

    /// Gives up a delivery that has timed out, and starts the next scan.
    pub fn tick(&mut self, cx: &mut Step<'_, T>) {
        if cx.now.boot_ns < self.next_deadline_ns() {
            return;
        }
        if let Some((key, _)) = self.delivery.take().as_ref().and_then(|delivery| delivery.hints.first()) {
            // An owner that refuses may still take other shards. A store that is silent would time out on each.
            self.cursor = key_after(key, if self.due_ns == 0 { GROUP_BYTES } else { STORE_BYTES });
        }
        self.sweep.tick(cx.now.boot_ns);
        self.due_ns = if cx.has_room { u64::MAX } else { cx.now.boot_ns + INTERVAL_NS };
        if cx.has_room {
            let ranges = vec![(self.sweep.cursor().unwrap_or(&self.cursor).clone(), None)];
            cx.out.actions.push(Action::Scan(Scan { ranges, is_salvage: false, purpose: ScanPurpose::Hints }));
        }
    }

    /// Delivers the first group of hints in `rows`. `None` means that the scan failed.
    pub fn on_scanned(&mut self, cx: &mut Step<'_, T>, rows: Option<Rows>) {
        let Rows { rows, next, .. } = rows.unwrap_or_default();
        if self.sweep.cursor().is_some() {
            return self.sweep_rows(cx, &rows, next);
        }
        let Some((first, _)) = rows.first() else {
            self.due_ns = 0;
            if next.is_none() {
                self.sweep.until_ns = Some(cx.now.boot_ns + INTERVAL_NS);
            }
            return self.cursor = next.unwrap_or_default();
        };
        let group = rows.iter().take_while(|(key, _)| key.get(..GROUP_BYTES) == first.get(..GROUP_BYTES));
        let hints = group.clone().map(|(key, value)| (key.clone(), (key.len() + value.len()) as u64)).collect();
        let Some((owner, shard)) = parse_group(first) else { return self.delete(cx, hints) };
        let pool = cx.map.eventual_pool(shard).filter(|pool| pool.created_epoch <= owner.replica.0);
        let Some(info) = pool.and_then(|_| cx.map.shard(shard)) else { return self.delete(cx, hints) };
        // If the owner has left, all its successors get the hints.
        let is_listed = info.replicas.iter().any(|replica| replica.member() == owner);
        let targets = if is_listed { vec![owner] } else { info.previous().map(ReplicaInfo::member).collect() };
        if !targets.iter().all(|target| cx.peers.health(target.store).is_usable()) {
            self.due_ns = 0;
            return self.cursor = key_after(first, if is_listed { STORE_BYTES } else { GROUP_BYTES });
        }
        let objects = group.filter_map(|(_, value)| get_objects(&mut Reader::new(value.clone())).ok());
        let objects: Objects = objects.flatten().collect();
        self.last_id += 1;
        self.due_ns = cx.now.boot_ns + TIMEOUT_NS;
        for target in &targets {
            let id = self.last_id;
            let body = Body::Replicate(objects.clone());
            let message = Message { shard, from: HINT_HOLDER, to: target.replica, id, body, stale_revision: 0 };
            cx.out.actions.push(Action::Send(target.store, message));
        }
        self.delivery = Some(Delivery { targets, hints });
    }
}
