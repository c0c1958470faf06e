//! Runs the [`Verifier`](ringkv_core::verifier::Verifier): proposes its steps, hashes ranges, and exchanges digests.

use super::IntegrityTaskResult;
use crate::digest::{mix, mix_row};
use crate::host::HostExt;
use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::{ApplyHandler, IntegrityHandler};
use crate::store::shard_state::{INTERNAL_KEYSPACE, ReplicaKey, Shards, Slot, TreeState, TreeWriter};
use crate::store::throttle::Throttle;
use ringkv_core::verifier::{DueStep, Hashed};
use ringkv_storage::error::StorageError;
use ringkv_storage::key::{Direction, KeyRange};
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::throttle::yield_budget::YieldBudget;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::eventual::log::OBJECTS;
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::msg::admin::AdminReply;
use ringkv_wire::msg::meta::{MetaMessage, RangeDigest};
use std::collections::BTreeSet;
use std::ops::Bound;

/// The size of one step. All replicas must use the same. It is large, because each step sorts the memtables.
const STEP_BYTES: u64 = 32 << 20;
/// The bytes that each key of a Raft shard adds to the size of a step.
const KEY_OVERHEAD_BYTES: u64 = 64;

/// Returns the stores whose digests of `shard` count.
fn voters(shards: &Shards, me: StoreId, shard: ShardId) -> BTreeSet<StoreId> {
    let of_raft = |slot: Slot| shards[slot].replica.config().voters.iter().map(|voter| voter.store).collect();
    shards.slot(shard).map_or_else(|| BTreeSet::from([me]), of_raft)
}

fn spawn_hashing(
    env: &Env,
    throttle: &Throttle,
    state: &mut TreeState,
    hash: impl Future<Output = Result<Hashed, StorageError>> + 'static,
) {
    let host = env.host.clone();
    let key = state.key();
    let began_ns = env.timing.iteration_start().boot_ns;
    debug_assert!(!state.maintenance.is_hashing, "a replica hashes one range at a time");
    state.maintenance.is_hashing = true;
    env.host.spawn(throttle.cpu.throttled(env, async move {
        Activity::Verification.enter();
        let result = hash.await.map(|it| Hashed { elapsed_ns: host.boot_ns().saturating_sub(began_ns), ..it });
        TaskResult::Integrity(Box::new(IntegrityTaskResult::Hashed { key, result }))
    }));
}

impl ApplyHandler<'_> {
    /// Starts to hash the range that the `Verify` entry names, which the replica has just applied.
    pub(crate) fn hash_range(&mut self, slot: Slot, entry: &Entry) {
        let map = self.env.map.clone();
        let state = &mut self.shards[slot];
        // No leader waits for the digest of an entry that is replayed.
        let replica = &state.replica;
        let is_current = entry.term == replica.term() && replica.leader_hint().is_some() && !replica.is_rebuilding();
        if !is_current || state.maintenance.is_hashing {
            return;
        }
        let dropped = map.dropped_count();
        let mut digest = RangeDigest { shard: state.shard, index: entry.index, dropped, hash: 0 };
        let mut rows =
            state.tree.reader().range(KeyRange { start: entry.body.to_vec(), end: None }, Direction::Forward);
        spawn_hashing(self.env, self.throttle, state, async move {
            let mut keys = 0;
            let mut bytes = 0;
            let mut next = None;
            let mut budget = YieldBudget::default();
            while let Some((keyspace, key, value)) = rows.next().await? {
                // The iterator charges only the keys.
                budget.consume(value.value.len()).await;
                // These keys depend on when the replica has flushed and purged.
                if keyspace == INTERNAL_KEYSPACE || map.is_dropped(keyspace.owner()) {
                    continue;
                }
                if bytes >= STEP_BYTES {
                    next = Some(KeyRange::prefix(keyspace, &key).start);
                    break;
                }
                digest.hash = mix_row(digest.hash, keyspace, &key, &value);
                // Change logs are compared too, but the report counts only the keys of users.
                keys += u64::from(keyspace < KeyspaceId::CHANGE_LOGS);
                bytes += KEY_OVERHEAD_BYTES + (key.len() + value.value.len()) as u64;
            }
            Ok(Hashed { digest, expected: None, keys, next, elapsed_ns: 0 })
        });
    }
}

impl IntegrityHandler<'_> {
    /// Tells the verifier which shards to compare, and which boots hold their replicas.
    pub(super) fn follow_replicas(&mut self, now: Now) {
        let listed = self.shards.trees().filter_map(|state| self.env.map.shard(state.shard));
        // The meta shard is left out, because each store has its only value in the map files.
        let members = listed.filter(|info| info.id != ShardId::META && info.is_serving()).map(|info| {
            let boots = info.replicas.iter().map(|it| mix(it.id.0, self.integrity.lineage.boot_of(it.store).into()));
            (info.id, boots.fold(0, u64::wrapping_add))
        });
        self.integrity.verifier.follow(now.boot_ns, members.collect());
    }

    pub(crate) fn on_verify_request(&mut self, now: Now, id: u64) -> AdminReply {
        AdminReply::Verification(self.integrity.verifier.on_request(now.boot_ns, id))
    }

    /// Ends the current step if possible, and starts the next one if it is due.
    pub(super) fn verify_tick(&mut self, now: Now) {
        let shards = &*self.shards;
        let leader = |shard| shards.slot(shard).map(|slot| &shards[slot].replica).filter(|it| it.is_leader());
        let is_hashing = |shard| shards.tree(shard).is_some_and(|state| state.maintenance.is_hashing);
        let verifier = &mut self.integrity.verifier;
        // A step can still get a result while its range is being hashed, or its leader has yet to apply its entry.
        verifier.abandon_unless(now.boot_ns, |shard, index| {
            is_hashing(shard) || leader(shard).is_some_and(|replica| replica.applied() < index)
        });
        let node_stores = self.env.config.profile.stores;
        if let Some(damaged) = verifier.poll(now.boot_ns, node_stores, |store| self.net.links.is_up(store)) {
            return self.eventual().give_up_eventual(now, damaged);
        }
        // Background steps are optional work, and are turned off together with scrubbing. Requested steps are neither.
        let is_scrubbing_on = self.env.config.limits.scrub_bytes_per_s > 0;
        let has_resources = is_scrubbing_on && !self.wal.is_congested(now) && !self.wal.is_low_on_space();
        let may_start = |shard, is_requested| {
            let is_ready = match shards.eventual.get(&shard) {
                Some(state) => state.replica.replica().is_some_and(|replica| !replica.is_damaged()),
                // The only replica of a shard has nothing to compare with, but a request must get its answer.
                None => leader(shard).is_some_and(|it| !it.is_corrupt() && (is_requested || it.has_peers())),
            };
            let is_allowed = self.env.is_serving() && (is_requested || has_resources);
            is_ready && is_allowed && !is_hashing(shard)
        };
        let Some(DueStep { shard, start }) = verifier.next_step(now.boot_ns, may_start) else { return };
        let index = match self.shards.slot(shard) {
            Some(slot) => {
                let is_proposed = self.raft().propose_internal(now, slot, EntryKind::Verify, start.into());
                is_proposed.then(|| self.shards[slot].replica.status().last_index)
            }
            None => self.hash_objects(shard, &start),
        };
        if let Some(index) = index {
            self.integrity.verifier.on_started(shard, index, voters(self.shards, self.env.config.id, shard));
        }
    }

    /// Starts to hash the objects of an eventual replica from `start` on. Returns the replica's log index.
    fn hash_objects(&mut self, shard: ShardId, start: &[u8]) -> Option<u64> {
        let state = self.shards.eventual.get_mut(&shard)?;
        let (end, expected) = state.replica.replica()?.expected_hash(start, STEP_BYTES);
        let range =
            KeyRange::of(OBJECTS, Bound::Included(start), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        let index = state.replica.applied();
        let mut rows = state.tree.reader().range(range, Direction::Forward);
        spawn_hashing(self.env, self.throttle, state, async move {
            let mut keys = 0;
            let mut digest = RangeDigest { shard, index, dropped: 0, hash: 0 };
            let mut budget = YieldBudget::default();
            while let Some((_, key, found)) = rows.next().await? {
                budget.consume(found.value.len()).await;
                digest.hash ^= ObjectKey::from_bytes(key).map_or(0, |key| key.hash_with(&found.value));
                keys += 1;
            }
            Ok(Hashed { digest, expected: Some(expected), keys, next: end.map(Vec::from), elapsed_ns: 0 })
        });
        Some(index)
    }

    pub(super) fn on_hashed(&mut self, now: Now, key: ReplicaKey, result: Result<Hashed, StorageError>) {
        let Some(state) = self.shards.tree_mut(key) else { return };
        state.maintenance.is_hashing = false;
        let Ok(hashed) = result else { return self.raft().check_tree(key) };
        self.counters.ranges_verified += 1;
        self.counters.verification_us += hashed.elapsed_ns / 1_000;
        let me = self.env.config.id;
        let digest = hashed.digest;
        let mut body = Vec::new();
        self.integrity.verifier.on_hashed(now.boot_ns, hashed);
        MetaMessage::Digest(digest).encode(&mut body);
        // Each voter judges its own replica, because that of the leader may be the wrong one.
        for peer in voters(self.shards, me, key.shard).into_iter().filter(|&store| store != me) {
            self.net.links.send_meta(peer, &body);
        }
        self.on_digest(now, me, digest);
    }

    pub(crate) fn on_digest(&mut self, now: Now, from: StoreId, digest: RangeDigest) {
        let voters = voters(self.shards, self.env.config.id, digest.shard);
        let is_outvoted = self.integrity.verifier.on_digest(from, digest, &voters);
        if is_outvoted && let Some(slot) = self.shards.slot(digest.shard) {
            self.on_diverged(now, self.shards[slot].key(), "its digest differs from that of the majority");
        }
        self.verify_tick(now);
    }
}
