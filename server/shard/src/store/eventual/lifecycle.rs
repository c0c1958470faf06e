//! Recovers, creates and deletes eventual replicas and the hint tree, and notices their damage.

use super::{Leaderless, Machine};
use crate::host::StoreDisk;
use crate::store::env::failures::READ_PATIENCE_NS;
use crate::store::handlers::EventualHandler;
use crate::store::handlers::event::Event;
use crate::store::shard_state::{INTERNAL_KEYSPACE, Maintenance, ReplicaKey, ShardState, TreeWriter};
use ringkv_core::eventual::{Hints, Replica};
use ringkv_storage::error::StorageError;
use ringkv_storage::key::{Direction, KeyRange};
use ringkv_storage::tree::Tree;
use ringkv_storage::wal::{HardState, RecoveredShard, ShardState as ShardRecord, Wal};
use ringkv_wire::eventual::clock::Actor;
use ringkv_wire::eventual::log::{CHECKPOINT_KEY, Changes, Checkpoint, OBJECTS, TERM};
use ringkv_wire::ids::{Generation, MemberId, Now, Position, ReplicaId, ShardId, StoreId};
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use ringkv_wire::version;

/// Returns whether `key` is the hint tree, or belongs to an eventual pool of `map`. The map need not list the replica.
pub(crate) fn is_eventual(map: &ClusterMap, ReplicaKey { shard, id }: ReplicaKey) -> bool {
    // A deleted pool may have had the same ID.
    let is_in_pool = map.eventual_pool(shard).is_some_and(|pool| pool.created_epoch <= id.0);
    shard == ShardId::HINTS || (is_in_pool && map.shard(shard).is_some())
}

/// Returns the first WAL record of the hint tree, or of the replica that `map` wants on `store` if it is eventual.
pub(crate) fn first_record(map: &ClusterMap, store: StoreId, shard: ShardId) -> Option<ShardRecord> {
    let (generation, replica) = match map.shard(shard) {
        None if shard == ShardId::HINTS => (Generation(1), ReplicaId(map.epoch)),
        info => info.and_then(|info| Some((info.generation, map.replica_on(info, store)?.id)))?,
    };
    let hard = HardState { term: TERM, vote: None };
    let record = ShardRecord::new_voter(shard, generation);
    is_eventual(map, ReplicaKey { shard, id: replica }).then_some(ShardRecord { replica, hard, ..record })
}

fn hash_range(map: &ClusterMap, shard: ShardId) -> (Position, Position) {
    map.shard(shard).map(|_| map.hash_range(shard).into_inner()).unwrap_or_default()
}

fn first_checkpoint(map: &ClusterMap, record: &ShardRecord, random: u64) -> Checkpoint {
    let is_founder = map.eventual_pool(record.shard).is_none_or(|pool| pool.created_epoch == record.replica.0);
    Replica::<()>::first_checkpoint(Actor(random), is_founder)
}

fn build(
    (map, store): (&ClusterMap, StoreId),
    record: &ShardRecord,
    tree: Tree<StoreDisk>,
    (checkpoint, index): (Checkpoint, u64),
    random: u64,
) -> ShardState<Leaderless> {
    let shard = record.shard;
    let id = record.replica;
    let range = hash_range(map, record.shard);
    let machine = if shard == ShardId::HINTS {
        Machine::Hints(Hints::recover(store.node, checkpoint.state, index, random))
    } else {
        let me = MemberId { store, replica: id };
        Machine::Replica(Box::new(Replica::recover((shard, me), range, (checkpoint, index), random)))
    };
    let leaderless = Leaderless { id, machine, is_retiring: false, is_reported: false };
    ShardState::new((shard, record.generation), range, tree, leaderless)
}

/// Builds a replica, or the hints, from its tree and its log. `random` supplies 64 random bits.
///
/// A checkpoint that the device cannot read is an error if the caller `is_patient`, and otherwise counts as lost.
pub(crate) async fn recover(
    (map, store): (&ClusterMap, StoreId),
    log: RecoveredShard,
    (tree, wal): (Tree<StoreDisk>, &Wal<StoreDisk>),
    is_patient: bool,
    random: impl Fn() -> u64,
) -> Result<ShardState<Leaderless>, StorageError> {
    let last = log.last_index();
    let RecoveredShard { state: record, entries, .. } = log;
    let shard = record.shard;
    let flushed = tree.levels().flushed_index();
    let corrupt = |expected: &str, got: String| StorageError::Corruption {
        path: format!("shard {shard}"),
        offset: 0,
        expected: expected.into(),
        got,
    };
    // A flush waits for the WAL, and no snapshot ever replaces the tree.
    let first = record.compacted_index.max(record.flushed_index);
    if !(first..=last).contains(&flushed) {
        return Err(corrupt("tables that match the log", format!("index {flushed} outside {first} to {last}")));
    }
    wal.set_flushed_index(shard, flushed);
    let found = match tree.get(INTERNAL_KEYSPACE, CHECKPOINT_KEY).await {
        Err(error) if !error.is_corruption() || (is_patient && error.is_device_error()) => return Err(error),
        found => found.ok().flatten().filter(|found| version::index_of(found.version) == flushed),
    };
    let found = found.and_then(|found| Checkpoint::decode(found.value).ok());
    let has_lost_data = flushed > 0 && found.is_none();
    // Without its checkpoint, a replica may have been established, and must deliver what it has.
    let mut checkpoint = found.unwrap_or_else(|| match has_lost_data {
        true => Replica::<()>::first_checkpoint(Actor(random()), true),
        false => first_checkpoint(map, &record, random()),
    });
    checkpoint.state.has_lost_data |= has_lost_data;
    let mut state = build((map, store), &record, tree, (checkpoint, flushed), random());
    for entry in entries.into_iter().filter(|entry| entry.index > flushed) {
        let Changes { state: mut after, changes } =
            Changes::decode(entry.body).map_err(|error| corrupt("an entry with objects", error.to_string()))?;
        after.has_lost_data |= has_lost_data;
        match &mut state.replica.machine {
            Machine::Replica(replica) => replica.replay(after, &changes),
            Machine::Hints(hints) => *hints = Hints::recover(store.node, after, entry.index, random()),
        }
        for (position, change) in changes.into_iter().enumerate() {
            let version = version::new(entry.index, position);
            let key = &change.key;
            match change.value {
                value if key.len() > KEY_BYTES_MAX || value.as_ref().is_some_and(|it| it.len() > VALUE_BYTES_MAX) => {
                    return Err(corrupt("a change within the size limits", format!("a larger one at {version}")));
                }
                Some(value) => state.tree.put(version, OBJECTS, key, value),
                None => state.tree.delete(version, OBJECTS, key),
            }
        }
    }
    // `kvctl repair` leaves a new actor in this otherwise unused field, where it stays until the next flush.
    let salvaged_as = state.tree.levels().flushed().map_or(0, |at| at.config_index);
    if let (Machine::Replica(replica), 1..) = (&mut state.replica.machine, salvaged_as) {
        replica.restart_salvaged(Actor(salvaged_as));
        let mut objects = state.tree.reader().range(KeyRange::prefix(OBJECTS, &[]), Direction::Forward);
        // New corruption marks the tree, and so makes the replica damaged again.
        while let Some((_, key, found)) =
            objects.next().await.or_else(|it| if it.is_corruption() { Ok(None) } else { Err(it) })?
        {
            replica.recount(key, found.value);
        }
    }
    Ok(state)
}

impl EventualHandler<'_> {
    /// Starts a replica, or the hints, whose first record is durable.
    pub(crate) fn create_eventual(&mut self, now: Now, record: &ShardRecord) {
        let checkpoint = (first_checkpoint(&self.env.map, record, self.env.host.random()), 0);
        let tree = self.env.engine.tree(record.shard);
        let state = build((&self.env.map, self.env.config.id), record, tree, checkpoint, self.env.host.random());
        self.shards.eventual.insert(record.shard, state);
        self.start_eventual(now, record.shard);
    }

    /// Starts all recovered replicas.
    pub(crate) fn start_recovered_eventual(&mut self, now: Now) {
        self.eventual_shards().into_iter().for_each(|shard| self.start_eventual(now, shard));
    }

    fn start_eventual(&mut self, now: Now, shard: ShardId) {
        let Some(state) = self.shards.eventual.get_mut(&shard) else { return };
        state.maintenance = Maintenance::new(now);
        if let Some(observer) = &self.env.observer {
            observer.on_eventual_open(
                shard,
                state.replica.id,
                state.replica.applied(),
                state.replica.journal().state(),
            );
        }
        self.step_replica(now, shard, Replica::follow_map);
    }

    /// Passes the store's new map to the replicas.
    pub(crate) fn follow_map_in_eventual(&mut self, now: Now) {
        for shard in self.eventual_shards() {
            if is_eventual(&self.env.map, self.shards.eventual[&shard].key()) {
                self.step_replica(now, shard, Replica::follow_map);
            } else {
                self.retire_eventual(now, shard);
            }
        }
    }

    fn retire_eventual(&mut self, now: Now, shard: ShardId) {
        self.step_replica(now, shard, Replica::abort_requests);
        self.shards.eventual.entry(shard).and_modify(|state| state.replica.is_retiring = true);
    }

    /// Removes the replicas that can be deleted now, and returns them. Also returns whether others must go later.
    pub(crate) fn take_obsolete_eventual(&mut self, now: Now) -> (Vec<ReplicaKey>, bool) {
        let mut obsolete = Vec::new();
        let mut is_waiting = false;
        for shard in self.eventual_shards() {
            if self.shards.eventual[&shard].replica.replica().is_some_and(|replica| !replica.is_listed()) {
                is_waiting = true;
                if self.step_replica(now, shard, |replica, cx| replica.may_delete(cx)) == Some(true) {
                    self.retire_eventual(now, shard);
                }
            }
            let state = &self.shards.eventual[&shard];
            is_waiting |= state.replica.is_retiring;
            if state.replica.is_retiring && !state.maintenance.is_busy() {
                obsolete.push(state.key());
                self.eventual.transfers -= usize::from(state.replica.replica().is_some_and(Replica::is_transferring));
                self.shards.eventual.remove(&shard);
            }
        }
        (obsolete, is_waiting)
    }

    /// Stops all replicas for good, because the store has failed or awaits its reset.
    pub(crate) fn stop_eventual(&mut self, now: Now) {
        self.eventual_shards().into_iter().for_each(|shard| self.retire_eventual(now, shard));
        self.eventual.is_stopped = true;
        self.refuse_queued_jobs(Status::StoreFailed);
    }

    /// Makes the replica of `shard` ask for its replacement.
    pub(crate) fn give_up_eventual(&mut self, now: Now, shard: ShardId) {
        self.step_replica(now, shard, |replica, cx| {
            if !replica.journal().state().has_lost_data {
                replica.on_data_lost(cx);
            }
        });
    }

    /// Tells the replicas of the corruption that their trees have found, and logs new damage.
    pub(crate) fn check_eventual_damage(&mut self, now: Now) {
        for shard in self.eventual_shards() {
            // A replacement loses the unreadable writes that no other owner has, so a read error gets time to pass.
            let state = &self.shards.eventual[&shard];
            let patience_ns = self.env.map.settings.replace_after_ms.saturating_mul(1_000_000).max(READ_PATIENCE_NS);
            let has_lasted = state.maintenance.recheck.is_some_and(|it| now.boot_ns - it.since_ns > patience_ns);
            let is_corrupt =
                state.tree.levels().corruption().is_some_and(|error| has_lasted || !error.is_device_error());
            self.step_replica(now, shard, |replica, cx| replica.set_corrupt(cx, is_corrupt));
            let Some(state) = self.shards.eventual.get_mut(&shard) else { continue };
            let damage = state.damage().filter(|_| is_corrupt || state.replica.journal().state().has_lost_data);
            let is_new = !std::mem::replace(&mut state.replica.is_reported, damage.is_some());
            let (Some(damage), true, store) = (damage, is_new, self.env.config.id) else { continue };
            self.counters.corruptions_found += u64::from(is_corrupt);
            if shard == ShardId::HINTS {
                tracing::error!(
                    "store {store} discards its hints, because they are damaged: {damage}; check the disk; \
                     anti-entropy delivers the writes instead"
                );
                state.replica.is_retiring = true;
                self.events.push(Event::HintsDamaged);
            } else {
                tracing::error!(
                    "the replica of shard {shard} on store {store} is damaged: {damage}; check the disk; the cluster \
                     rebuilds the replica if the shard has an intact one"
                );
                self.events.push(Event::ReplicaDamaged);
            }
        }
    }
}

impl ShardState<Leaderless> {
    /// Returns the reason why the replica should be replaced.
    pub(super) fn damage(&self) -> Option<String> {
        let lost = "its checkpoint is unreadable, its objects have changed, or an owner has run from an older copy";
        let has_lost_data = self.replica.journal().state().has_lost_data;
        self.tree.levels().corruption().map(|error| error.to_string()).or_else(|| has_lost_data.then(|| lost.into()))
    }
}
