//! Invariant checkers that observe the simulated cluster from outside the stores.
//!
//! The checkers have four inputs: each replica's state after every Raft step, the WAL writes that each disk has made
//! durable, the messages that each store sends to its peers, and the maps that each store uses. Property names such as
//! Election Safety come from figure 3 of the Raft paper.
//!
//! The applied entries also feed the [model](crate::model), against which the replicas and the replies are checked.
//!
//! Eventual keyspaces have no Raft groups and no common log, so they have a checker of their own: [`eventual`].
//!
//! The checks are incremental. Their cost is proportional to the change, so a step that changes nothing costs one
//! comparison.

mod bounds;
mod calls;
pub mod eventual;
pub mod excuses;
mod maps;
pub mod promise;
mod raft;
pub mod settled;

use crate::checker::excuses::Excuse;
use crate::model::Model;
use crate::report::counters::assert_known;
use crate::report::events::Events;
use crate::world::clock::{NODE_OFFSET_MS_MAX, true_wall_ms};
use crate::world::executor::Executor;
use bytes::Bytes;
pub use calls::replies::PendingCall;
use calls::replies::Replies;
use calls::transactions::Transactions;
pub use calls::{lost_writes, scans, snapshots, watches};
use eventual::Eventual;
use maps::MapHistory;
use raft::applied::AppliedLog;
use raft::digests::Digests;
use raft::durability::DiskStates;
use raft::group::RaftGroup;
use raft::persist_before_send;
pub use raft::splits::{SplitStage, SplitWatcher};
use ringkv_core::clock::STEP_MS_MAX;
use ringkv_core::eventual::Coordinated;
use ringkv_core::raft::{Raft, Role};
use ringkv_session::QueueDepths;
use ringkv_shard::config::{StoreConfig, StoreLimits};
use ringkv_shard::digest::Digest;
use ringkv_shard::handle::StoreView;
use ringkv_shard::observer::StoreObserver;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::eventual::log::ReplicaState;
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{MemberId, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;

/// One process lifetime of a store: the store's ID and the number of earlier starts.
pub type StoreRun = (StoreId, u32);
/// One process lifetime of a replica.
type ReplicaRun = (MemberId, u32);

#[derive(Default)]
struct State {
    groups: BTreeMap<ShardId, RaftGroup>,
    applied: BTreeMap<ShardId, AppliedLog>,
    /// The last index that each replica has applied in its current process lifetime.
    applied_index: BTreeMap<(StoreId, ShardId), u64>,
    /// The replica of each shard that each store has opened last.
    hosted: BTreeMap<(StoreId, ShardId), ReplicaId>,
    deleted: BTreeSet<(ShardId, MemberId)>,
    /// The index of the `Split` entry that has sealed each parent.
    seals: BTreeMap<ShardId, u64>,
    maps: MapHistory,
    disk_states: DiskStates,
    counters: BTreeMap<&'static str, u64>,
    digests: Digests,
    violations: Vec<String>,
}

/// Checks every Raft step, durable WAL write, vote and acknowledgement of a run, and collects the violations.
pub struct Checker {
    exec: Executor,
    events: Rc<Events>,
    state: RefCell<State>,
    model: RefCell<Model>,
    replies: RefCell<Replies>,
    transactions: RefCell<Transactions>,
    eventual: RefCell<Eventual>,
    promise: RefCell<promise::Promise>,
    on_elected: RefCell<Option<ElectionCallback>>,
    config_watchers: RefCell<Vec<ConfigWatcher>>,
    split_watchers: RefCell<Vec<SplitWatcher>>,
    /// Substrings of the violations that are discarded.
    ignored: &'static [&'static str],
}

/// Callback that receives a leader and each configuration that it proposes, until the callback returns true. It runs
/// inside the leader's event loop.
pub type ConfigWatcher = Box<dyn Fn(StoreId, &Configuration) -> bool>;

/// Callback that receives the new leader and its shard after each election.
pub type ElectionCallback = Rc<dyn Fn(StoreId, ShardId)>;

impl Checker {
    /// Creates a checker that records every change of role or term in `events`. `map` is the first map of the
    /// cluster. Violations that contain one of the `ignored` strings are discarded.
    pub fn new(exec: Executor, events: Rc<Events>, map: &ClusterMap, ignored: &'static [&'static str]) -> Checker {
        let (state, model, replies, transactions, on_elected, config_watchers, split_watchers) = Default::default();
        let eventual = RefCell::new(Eventual::new(Arc::new(map.clone())));
        let checker = Checker {
            exec,
            events,
            state,
            model,
            replies,
            transactions,
            eventual,
            promise: RefCell::default(),
            on_elected,
            config_watchers,
            split_watchers,
            ignored,
        };
        checker.state.borrow_mut().maps.record(StoreId::default(), map);
        checker
    }

    /// Returns the model. Drop the reference before the simulation goes on.
    pub fn model(&self) -> Ref<'_, Model> {
        self.model.borrow()
    }

    /// Ends the checks that compare log time with real time, because a fault has set a clock wrong.
    pub fn mark_clocks_wrong(&self) {
        self.excuse(Excuse::WrongClocks);
        self.replies.borrow_mut().has_wrong_clocks = true;
    }

    /// Records that a fault changes a clock, so that a store may take a small step of it.
    pub fn on_clock_fault(&self) {
        self.replies.borrow_mut().has_clock_faults = true;
    }

    /// Returns the Unix times that a store's steady clock can show now, unless a node may have taken a wrong time.
    pub(crate) fn steady_times_ms(&self) -> Option<RangeInclusive<u64>> {
        let error_ms = if self.replies.borrow().has_clock_faults { STEP_MS_MAX } else { NODE_OFFSET_MS_MAX };
        let now_ms = true_wall_ms(self.exec.now_ns());
        (!self.has_wrong_clocks()).then(|| now_ms - error_ms..=now_ms + error_ms)
    }

    /// Returns whether [`Checker::mark_clocks_wrong`] was called.
    pub fn has_wrong_clocks(&self) -> bool {
        self.replies.borrow().has_wrong_clocks
    }

    /// Adds a watcher of the proposed configurations.
    pub fn watch_configs(&self, watcher: ConfigWatcher) {
        self.config_watchers.borrow_mut().push(watcher);
    }

    /// Returns the newest committed map.
    pub fn newest_map(&self) -> Arc<ClusterMap> {
        self.state.borrow().maps.all().next_back().cloned().expect("the history starts with the first map")
    }

    /// Returns all committed maps, oldest first.
    pub fn maps(&self) -> Vec<Arc<ClusterMap>> {
        self.state.borrow().maps.all().cloned().collect()
    }

    /// Returns the store that won the latest election of `shard`.
    pub fn last_leader(&self, shard: ShardId) -> Option<StoreId> {
        self.state.borrow().groups.get(&shard)?.leaders.values().next_back().map(|run| run.0.store)
    }

    /// Returns the last committed configuration of `shard`.
    pub fn committed_config(&self, shard: ShardId) -> Option<Configuration> {
        self.state.borrow().groups.get(&shard)?.configs.committed().cloned()
    }

    /// Returns the replicas in the WAL of one directory of `store`, or `None` if that WAL was corrupted.
    pub fn durable_replicas(&self, store: StoreId, reset_epoch: u64) -> Option<Vec<(ShardId, ReplicaId)>> {
        let mut state = self.state.borrow_mut();
        let dir = state.disk_states.dir(store, reset_epoch);
        (!dir.corrupt).then(|| dir.replicas().collect())
    }

    /// Records that the process of `store` was killed, for the coverage probes.
    pub fn on_crash(&self, store: StoreId) {
        let mut state = self.state.borrow_mut();
        let replicas = state.groups.values().flat_map(|group| group.replicas.values());
        if replicas.filter(|replica| replica.run.0.store == store).any(|replica| replica.state.is_joint) {
            state.count("crashes_in_joint_config");
        }
    }

    /// Counts an event of a workload, for the coverage probes.
    pub fn count(&self, name: &'static str) {
        self.state.borrow_mut().count(name);
    }

    /// Returns the counts of the events that the checker has seen.
    pub fn counters(&self) -> BTreeMap<&'static str, u64> {
        let state = self.state.borrow();
        let mut counters = state.counters.clone();
        state.maps.count_changes(&mut counters);
        counters.keys().for_each(|name| assert_known(name));
        counters
    }

    /// Sets the callback that is invoked for every newly elected leader, replacing any previous one.
    pub fn set_election_callback(&self, elected: ElectionCallback) {
        *self.on_elected.borrow_mut() = Some(elected);
    }

    /// Records a violation, prefixed with the current virtual time.
    pub fn report_violation(&self, message: String) {
        if self.ignored.iter().any(|ignored| message.contains(ignored)) {
            return;
        }
        let ms = self.exec.now_ns() / 1_000_000;
        self.state.borrow_mut().violations.push(format!("at {ms} ms: {message}"));
    }

    fn report_violations(&self, violations: Vec<String>) {
        violations.into_iter().for_each(|message| self.report_violation(message));
    }

    /// Returns whether any violation has been recorded and not yet taken.
    pub fn has_violations(&self) -> bool {
        !self.state.borrow().violations.is_empty()
    }

    /// Removes and returns all recorded violations, oldest first.
    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.state.borrow_mut().violations)
    }

    /// Returns the number of elections won so far, summed over all shards.
    pub fn elections(&self) -> usize {
        self.state.borrow().groups.values().map(|group| group.leaders.len()).sum()
    }

    /// Returns the highest index that any replica of `shard` has applied, or 0 if there is none.
    pub fn last_applied(&self, shard: ShardId) -> u64 {
        self.state.borrow().applied.get(&shard).map_or(0, AppliedLog::last_index)
    }

    /// Registers the start of a store with `config` on its existing disk. Returns the observer to install in the store
    /// for this process lifetime.
    pub fn on_store_start(self: &Rc<Checker>, run: StoreRun, config: &StoreConfig) -> Rc<dyn StoreObserver> {
        let mut state = self.state.borrow_mut();
        state.disk_states.on_store_start(run.0, config.wal_identity());
        state.maps.highest_versions.insert(run.0.node, config.profile.versions.1);
        state.applied_index.retain(|(store, _), _| *store != run.0);
        Rc::new(CheckerHook { checker: self.clone(), run })
    }

    /// Records that the disk has made a write to a WAL file durable. `reset_epoch` identifies the store's directory.
    pub fn on_wal_synced(&self, (store, reset_epoch): (StoreId, u64), file: &str, offset: u64, bytes: &[u8]) {
        self.state.borrow_mut().disk_states.dir(store, reset_epoch).on_synced(file, offset, bytes);
        self.follow_disk((store, reset_epoch));
    }

    /// Exempts one directory of a store from the durability checks, because its WAL or manifest was silently corrupted.
    /// `None` exempts all present and future directories. The checks for incorrect data still apply.
    pub fn mark_wal_corrupt(&self, store: StoreId, reset_epoch: Option<u64>) {
        self.excuse(Excuse::CorruptDirectory);
        let disk_states = &mut self.state.borrow_mut().disk_states;
        match reset_epoch {
            Some(reset_epoch) => disk_states.dir(store, reset_epoch).corrupt = true,
            None => disk_states.mark_unreliable(store),
        }
    }

    /// Allows a store whose map files were damaged to use an older map, as long as it opens no replica.
    pub fn mark_map_corrupt(&self, store: StoreId) {
        self.excuse(Excuse::CorruptDirectory);
        self.state.borrow_mut().maps.damaged.insert(store);
    }

    /// Checks that the votes and acknowledgements in `frames` are durable on the sender's disk, and likewise the
    /// writes of eventual keyspaces. `to` is `None` for a reply to a client.
    pub fn on_send(&self, from: StoreId, to: Option<StoreId>, frames: &Bytes) {
        self.on_eventual_send(from, frames);
        let Some(to) = to else { return };
        persist_before_send::for_each_frame(frames, Kind::Transaction, |body| self.note_inquiries(body));
        let promises = persist_before_send::votes_and_acks(frames);
        if promises.is_empty() {
            return;
        }
        let state = self.state.borrow();
        let check = |message: &PeerMessage| {
            let sender = MemberId { store: from, replica: message.from };
            let disk_state = state.disk_states.of(sender)?;
            let group = state.groups.get(&message.shard)?;
            persist_before_send::check_persisted(from, to, message, disk_state, group)
        };
        let violations: Vec<String> = promises.iter().filter_map(check).collect();
        drop(state);
        self.report_violations(violations);
    }

    /// Compares a replica's state digest with the model, and with the first digest seen for the same shard and index.
    /// `map` is the store's map at the start of the digest.
    pub fn on_digest(&self, store: StoreId, shard: ShardId, map: &ClusterMap, digest: Digest) {
        self.check_contents(store, shard, map, &digest);
        let dropped = map.next_keyspace.0 as usize - 1 - map.keyspaces.len();
        let found = self.state.borrow_mut().digests.check(store, shard, dropped, digest);
        found.into_iter().for_each(|message| self.report_violation(message));
    }

    /// Checks the queue bounds of a client session between two polls. `pending` is the number of calls that callers are
    /// waiting for.
    pub fn check_session(&self, depths: &QueueDepths, pending: usize) {
        let stores = |map: &Arc<ClusterMap>| map.nodes.iter().map(|node| usize::from(node.stores)).sum();
        let stores = self.state.borrow().maps.all().map(stores).max().unwrap_or(0);
        self.report_violations(bounds::check_session_bounds(depths, pending, stores));
    }

    /// Returns a violation if `bytes`, the disk usage of an idle store's WAL, exceeds its bound.
    pub fn check_idle_wal(&self, store: StoreId, bytes: u64, limits: &StoreLimits) -> Option<String> {
        bounds::check_wal_size(bytes, limits).map(|message| format!("{store}: {message}"))
    }

    /// Checks a store's status and resource bounds between two event-loop iterations. Periodic calls are sufficient.
    pub fn check_store(&self, run: StoreRun, view: &StoreView, limits: &StoreLimits) {
        let mut violations = self.state.borrow_mut().check_store(run, view);
        violations.extend(bounds::check_store_bounds(view, limits));
        self.report_violations(violations);
        self.check_open_transactions(view);
    }
}

impl State {
    fn group(&mut self, shard: ShardId) -> (&mut RaftGroup, &mut DiskStates) {
        (self.groups.entry(shard).or_insert_with(|| RaftGroup::new(shard)), &mut self.disk_states)
    }

    /// Returns whether the replica of `shard` on `store` considered itself the leader after its latest step.
    fn is_leader(&self, store: StoreId, shard: ShardId) -> bool {
        let member = self.hosted.get(&(store, shard)).map(|&replica| MemberId { store, replica });
        let replica = member.and_then(|member| self.groups.get(&shard)?.replicas.get(&member));
        replica.is_some_and(|replica| replica.state.role == Role::Leader)
    }

    fn count(&mut self, name: &'static str) {
        *self.counters.entry(name).or_default() += 1;
    }

    fn on_apply(&mut self, store: StoreId, entry: &Entry, results: &[WriteResult]) -> Vec<String> {
        let shard = entry.shard;
        let index = entry.index;
        let reached = self.applied_index.entry((store, shard)).or_default();
        let duplicate =
            (index <= *reached).then(|| format!("{store} applied {shard} index {index} again, after {reached}"));
        *reached = index;
        let mut violations: Vec<String> = self.check_owner(entry, results).into_iter().collect();
        violations.extend(self.applied.entry(shard).or_default().on_apply(entry, results));
        violations.extend(duplicate);
        violations.extend(self.follow_split(entry));
        violations.extend(self.maps.check_features(entry));
        if entry.kind == EntryKind::Map {
            match ClusterMap::decode(entry.body.clone()) {
                Ok(map) => violations.extend(self.maps.record(store, &map)),
                Err(error) => violations.push(format!("{store} applied an invalid map at index {index}: {error}")),
            }
        }
        violations
    }
}

/// Forwards the observer callbacks of one store lifetime to the checker.
struct CheckerHook {
    checker: Rc<Checker>,
    run: StoreRun,
}

impl CheckerHook {
    fn member(&self, replica: ReplicaId) -> MemberId {
        MemberId { store: self.run.0, replica }
    }
}

impl StoreObserver for CheckerHook {
    fn on_open(&self, raft: &Raft) {
        let found = self.checker.state.borrow_mut().on_open((raft.id(), self.run.1), raft.shard(), raft);
        self.checker.report_violations(found);
    }

    fn on_step(&self, raft: &Raft) {
        let (violations, role_change, proposed) = {
            let mut state = self.checker.state.borrow_mut();
            let violations = state.on_step((raft.id(), self.run.1), raft.shard(), raft);
            let (group, _) = state.group(raft.shard());
            (violations, group.role_change.take(), group.configs.proposed.take())
        };
        if let Some((role, term)) = role_change {
            self.checker.events.role_changed(self.run.0, raft.shard(), role, term);
            if let (Role::Leader, Some(elected)) = (role, &*self.checker.on_elected.borrow()) {
                elected(self.run.0, raft.shard());
            }
        }
        if let Some(config) = proposed {
            tracing::info!(target: "kvsim", "{} {} proposes {config:?}", raft.id(), raft.shard());
            self.checker.config_watchers.borrow_mut().retain(|watcher| !watcher(self.run.0, &config));
        }
        self.checker.report_violations(violations);
    }

    fn on_apply(&self, entry: &Entry, results: &[WriteResult]) {
        self.checker.exec.add_to_trace(entry.index << 32 | u64::from(entry.body_crc));
        let reached = self.checker.state.borrow().applied_index.get(&(self.run.0, entry.shard)).copied();
        // Only a snapshot lets a replica skip entries of its own shard.
        let model = self.checker.model();
        if reached.is_some_and(|reached| reached.max(model.inherited_index(entry.shard)) + 1 < entry.index)
            && model.shard(entry.shard).open_transactions(entry.index - 1).0 > 0
        {
            self.checker.count("parts_across_transfers");
        }
        drop(model);
        let found = self.checker.state.borrow_mut().on_apply(self.run.0, entry, results);
        self.checker.report_violations(found);
        if entry.kind == EntryKind::Map {
            self.checker.follow_maps(None);
        }
        let is_leader = self.checker.state.borrow().is_leader(self.run.0, entry.shard);
        self.checker.check_results(self.run.0, is_leader, entry, results);
        if entry.kind == EntryKind::Split {
            self.checker.announce_if_sealed(self.run.0, entry.shard, SplitStage::Sealed);
        }
    }

    fn on_flush(&self, shard: ShardId, index: u64) {
        self.checker.announce_flush(self.run.0, shard, index);
        let mut state = self.checker.state.borrow_mut();
        let Some(&replica) = state.hosted.get(&(self.run.0, shard)) else { return };
        if let Some(disk_state) = state.disk_states.of_mut(self.member(replica)) {
            disk_state.on_flush(shard, replica, index);
        }
    }

    fn on_map(&self, map: &ClusterMap) {
        let found = self.checker.state.borrow_mut().maps.on_map(self.run.0, map);
        self.checker.report_violations(found);
        self.checker.follow_maps(Some((self.run.0, map)));
        self.checker.announce_listed(self.run.0, map);
    }

    fn on_delete(&self, shard: ShardId, replica: ReplicaId) {
        self.checker.events.replica_deleted(self.run.0, shard);
        let found = self.checker.state.borrow_mut().on_delete(shard, self.member(replica));
        self.checker.report_violations(found.into_iter().collect());
        self.checker.on_eventual_delete(shard, self.member(replica));
        self.checker.announce_if_sealed(self.run.0, shard, SplitStage::Unlisted);
    }

    fn on_eventual_open(&self, shard: ShardId, replica: ReplicaId, index: u64, state: &ReplicaState) {
        self.checker.on_eventual_open(shard, self.member(replica), index, state);
    }

    fn on_eventual_write(&self, shard: ShardId, replica: ReplicaId, write: &Coordinated) {
        self.checker.on_eventual_write((shard, self.member(replica)), write);
    }

    fn on_eventual_entry(&self, replica: ReplicaId, entry: &Entry) {
        self.checker.on_eventual_entry(self.member(replica), entry);
    }

    fn on_eventual_durable(&self, shard: ShardId, replica: ReplicaId, index: u64) {
        self.checker.on_eventual_durable(shard, self.member(replica), index);
    }
}
