//! What must hold at every step, checked from outside: by what each step did to a replica, by what each disk durably holds,
//! by what each store says to others. The names are those of Raft's paper, figure 3.
//!
//! A check costs what changed: a step that changed nothing costs a comparison.

mod applied;
mod bounds;
mod digests;
mod durability;
mod group;
pub mod lost_writes;
mod persist_before_send;
mod replica_view;
mod step;
mod store_status;

#[cfg(test)]
mod tests;

use crate::report::events::Events;
use crate::world::executor::Executor;
use applied::AppliedLog;
use bytes::Bytes;
use digests::Digests;
use durability::{DiskState, DiskStates};
use group::RaftGroup;
use replica_view::ReplicaView;
use ringkv_core::raft::{Raft, Role};
use ringkv_session::QueueDepths;
use ringkv_shard::config::{StoreConfig, StoreLimits, StoreView};
use ringkv_shard::digest::Digest;
use ringkv_shard::observer::StoreObserver;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::msg::peer::PeerMessage;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// One life of a store.
pub type StoreRun = (StoreId, u32);

#[derive(Default)]
struct State {
    groups: BTreeMap<ShardId, RaftGroup>,
    applied: BTreeMap<ShardId, AppliedLog>,
    /// The last index that each replica applied in its present life.
    applied_index: BTreeMap<(StoreId, ShardId), u64>,
    disk_states: DiskStates,
    digests: Digests,
    violations: Vec<String>,
}

/// Sees every step, every write that becomes durable and every promise that leaves a store.
pub struct Checker {
    exec: Executor,
    events: Rc<Events>,
    state: RefCell<State>,
    on_elected: RefCell<Option<ElectionCallback>>,
}

/// Hears who was elected to lead what.
pub type ElectionCallback = Rc<dyn Fn(StoreId, ShardId)>;

impl Checker {
    /// Has seen nothing. `events` hears of every new role.
    pub fn new(exec: Executor, events: Rc<Events>) -> Checker {
        Checker { exec, events, state: RefCell::default(), on_elected: RefCell::default() }
    }

    /// From now on `elected` hears of every new leader.
    pub fn set_election_callback(&self, elected: ElectionCallback) {
        *self.on_elected.borrow_mut() = Some(elected);
    }

    /// Something is wrong.
    pub fn report_violation(&self, message: String) {
        let ms = self.exec.now_ns() / 1_000_000;
        self.state.borrow_mut().violations.push(format!("at {ms} ms: {message}"));
    }

    fn report_violations(&self, violations: Vec<String>) {
        violations.into_iter().for_each(|message| self.report_violation(message));
    }

    /// Whether something is wrong.
    pub fn has_violations(&self) -> bool {
        !self.state.borrow().violations.is_empty()
    }

    /// All that is wrong.
    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.state.borrow_mut().violations)
    }

    /// Elections that somebody won.
    pub fn elections(&self) -> usize {
        self.state.borrow().groups.values().map(|group| group.leaders.len()).sum()
    }

    /// Index of the last entry that anybody applied.
    pub fn last_applied(&self, shard: ShardId) -> u64 {
        self.state.borrow().applied.get(&shard).map_or(0, AppliedLog::last_index)
    }

    /// A store begins a life, on the disk that it had; `config` as it is given to it. Gives the eyes of this life.
    pub fn on_store_start(self: &Rc<Checker>, run: StoreRun, config: &StoreConfig) -> Rc<dyn StoreObserver> {
        let mut state = self.state.borrow_mut();
        state.disk_states.entry(run.0).or_insert_with(|| DiskState::new(config.wal_identity())).on_store_start();
        state.applied_index.retain(|(store, _), _| *store != run.0);
        Rc::new(CheckerHook { checker: self.clone(), run })
    }

    /// A write to a file of a store's log is durable, as the disk tells.
    pub fn on_wal_synced(&self, store: StoreId, file: &str, offset: u64, bytes: &[u8]) {
        if let Some(disk_state) = self.state.borrow_mut().disk_states.get_mut(&store) {
            disk_state.on_synced(file, offset, bytes);
        }
    }

    /// A store's log or manifest was damaged in silence, or wiped: from now on it is held to no promise about what is durable. Wrong
    /// data is wrong all the same.
    pub fn mark_wal_corrupt(&self, store: StoreId) {
        if let Some(disk_state) = self.state.borrow_mut().disk_states.get_mut(&store) {
            disk_state.corrupt = true;
        }
    }

    /// A store hands whole frames to the network, for another store.
    pub fn on_send(&self, from: StoreId, to: StoreId, frames: &Bytes) {
        let promises = persist_before_send::votes_and_acks(frames);
        if promises.is_empty() {
            return;
        }
        let state = self.state.borrow();
        let check = |message: &PeerMessage| {
            let (disk_state, group) = (state.disk_states.get(&from)?, state.groups.get(&message.shard)?);
            persist_before_send::check_persisted(from, to, message, disk_state, group)
        };
        let violations: Vec<String> = promises.iter().filter_map(check).collect();
        drop(state);
        self.report_violations(violations);
    }

    /// A replica's whole state came to this.
    pub fn on_digest(&self, store: StoreId, shard: ShardId, digest: Digest) {
        let found = self.state.borrow_mut().digests.check(store, shard, digest);
        found.into_iter().for_each(|message| self.report_violation(message));
    }

    /// A client's session between two turns, of whose calls `asked` are waited for, in a cluster of so many stores.
    pub fn check_session(&self, depths: &QueueDepths, pending: usize, stores: usize) {
        self.report_violations(bounds::check_session_bounds(depths, pending, stores));
    }

    /// What is wrong with a log that takes so many bytes of its disk at rest.
    pub fn check_idle_wal(&self, store: StoreId, bytes: u64, limits: &StoreLimits) -> Option<String> {
        bounds::check_wal_size(bytes, limits).map(|message| format!("{store}: {message}"))
    }

    /// A store between two turns; now and then is enough.
    pub fn check_store(&self, run: StoreRun, view: &StoreView, limits: &StoreLimits) {
        let mut violations = self.state.borrow_mut().check_store(run, view);
        violations.extend(bounds::check_store_bounds(view, limits));
        self.report_violations(violations);
    }
}

impl State {
    fn group(&mut self, shard: ShardId) -> (&mut RaftGroup, &mut DiskStates) {
        (self.groups.entry(shard).or_insert_with(|| RaftGroup::new(shard)), &mut self.disk_states)
    }

    fn on_open(&mut self, run: StoreRun, shard: ShardId, view: &dyn ReplicaView) -> Vec<String> {
        let (group, disk_states) = self.group(shard);
        let mut violations = Vec::new();
        if let Some(disk_state) = disk_states.get_mut(&run.0) {
            let found = disk_state.on_open(shard, view, |index| group.committed_term(index));
            violations
                .extend(found.into_iter().map(|message| format!("Promises survive: {} {shard}: {message}", run.0)));
        }
        violations.extend(group.on_open(run, view, disk_states));
        let applied = view.summary().commit;
        self.applied_index.insert((run.0, shard), applied);
        violations
    }

    fn on_apply(&mut self, store: StoreId, entry: &Entry, results: &[WriteResult]) -> Vec<String> {
        let (shard, index) = (entry.shard, entry.index);
        let reached = self.applied_index.entry((store, shard)).or_default();
        let duplicate =
            (index <= *reached).then(|| format!("{store} applied {shard} index {index} again, after {reached}"));
        *reached = index;
        let mut violations = self.applied.entry(shard).or_default().on_apply(entry, results);
        violations.extend(duplicate);
        violations
    }
}

/// Looks on one life of a store.
struct CheckerHook {
    checker: Rc<Checker>,
    run: StoreRun,
}

impl StoreObserver for CheckerHook {
    fn on_open(&self, raft: &Raft) {
        let found = self.checker.state.borrow_mut().on_open(self.run, raft.shard(), raft);
        self.checker.report_violations(found);
    }

    fn on_step(&self, raft: &Raft) {
        let (violations, role_change) = {
            let mut state = self.checker.state.borrow_mut();
            let (group, disk_states) = state.group(raft.shard());
            (group.on_step(self.run, raft, disk_states), group.role_change.take())
        };
        if let Some((role, term)) = role_change {
            self.checker.events.role_changed(self.run.0, raft.shard(), role, term);
            if let (Role::Leader, Some(elected)) = (role, &*self.checker.on_elected.borrow()) {
                elected(self.run.0, raft.shard());
            }
        }
        self.checker.report_violations(violations);
    }

    fn on_apply(&self, entry: &Entry, results: &[WriteResult]) {
        self.checker.exec.add_to_trace(entry.index << 32 | u64::from(entry.body_crc));
        let found = self.checker.state.borrow_mut().on_apply(self.run.0, entry, results);
        self.checker.report_violations(found);
    }

    fn on_flush(&self, shard: ShardId, index: u64) {
        if let Some(disk_state) = self.checker.state.borrow_mut().disk_states.get_mut(&self.run.0) {
            disk_state.on_flush(shard, index);
        }
    }
}
