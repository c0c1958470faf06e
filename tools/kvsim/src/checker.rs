//! Invariant checkers that observe the simulated cluster from outside the stores.
//!
//! The checkers have three inputs: each replica's state after every Raft step, the WAL writes that each disk has made
//! durable, and the messages that each store sends to its peers. Property names such as Election Safety come from
//! figure 3 of the Raft paper.
//!
//! The checks are incremental. Their cost is proportional to the change, so a step that changes nothing costs one
//! comparison.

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
use ringkv_shard::config::{StoreConfig, StoreLimits};
use ringkv_shard::digest::Digest;
use ringkv_shard::handle::StoreView;
use ringkv_shard::observer::StoreObserver;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::msg::peer::PeerMessage;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// One process lifetime of a store: the store's ID and the number of earlier starts.
pub type StoreRun = (StoreId, u32);

#[derive(Default)]
struct State {
    groups: BTreeMap<ShardId, RaftGroup>,
    applied: BTreeMap<ShardId, AppliedLog>,
    /// The last index that each replica has applied in its current process lifetime.
    applied_index: BTreeMap<(StoreId, ShardId), u64>,
    disk_states: DiskStates,
    digests: Digests,
    violations: Vec<String>,
}

/// Checks every Raft step, durable WAL write, vote and acknowledgement of a run, and collects the violations.
pub struct Checker {
    exec: Executor,
    events: Rc<Events>,
    state: RefCell<State>,
    on_elected: RefCell<Option<ElectionCallback>>,
}

/// Callback that receives the new leader and its shard after each election.
pub type ElectionCallback = Rc<dyn Fn(StoreId, ShardId)>;

impl Checker {
    /// Creates a checker that records every change of role or term in `events`.
    pub fn new(exec: Executor, events: Rc<Events>) -> Checker {
        Checker { exec, events, state: RefCell::default(), on_elected: RefCell::default() }
    }

    /// Sets the callback that is invoked for every newly elected leader, replacing any previous one.
    pub fn set_election_callback(&self, elected: ElectionCallback) {
        *self.on_elected.borrow_mut() = Some(elected);
    }

    /// Records a violation, prefixed with the current virtual time.
    pub fn report_violation(&self, message: String) {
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
        state.disk_states.entry(run.0).or_insert_with(|| DiskState::new(config.wal_identity())).on_store_start();
        state.applied_index.retain(|(store, _), _| *store != run.0);
        Rc::new(CheckerHook { checker: self.clone(), run })
    }

    /// Records that the disk has made a write to one of the store's WAL files durable.
    pub fn on_wal_synced(&self, store: StoreId, file: &str, offset: u64, bytes: &[u8]) {
        if let Some(disk_state) = self.state.borrow_mut().disk_states.get_mut(&store) {
            disk_state.on_synced(file, offset, bytes);
        }
    }

    /// Exempts a store from the durability checks because its WAL or manifest was silently corrupted or wiped. The
    /// checks for incorrect data still apply.
    pub fn mark_wal_corrupt(&self, store: StoreId) {
        if let Some(disk_state) = self.state.borrow_mut().disk_states.get_mut(&store) {
            disk_state.corrupt = true;
        }
    }

    /// Checks that the votes and acknowledgements in `frames` are durable on the sender's disk. `frames` must consist
    /// of complete frames.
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

    /// Compares a replica's state digest with the first digest seen for the same shard and index.
    pub fn on_digest(&self, store: StoreId, shard: ShardId, digest: Digest) {
        let found = self.state.borrow_mut().digests.check(store, shard, digest);
        found.into_iter().for_each(|message| self.report_violation(message));
    }

    /// Checks the queue bounds of a client session between two polls. `pending` is the number of calls that callers are
    /// waiting for, and `stores` is the number of stores in the cluster.
    pub fn check_session(&self, depths: &QueueDepths, pending: usize, stores: usize) {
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
            violations.extend(
                found.into_iter().map(|message| format!("Durability after restart: {} {shard}: {message}", run.0)),
            );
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

/// Forwards the observer callbacks of one store lifetime to the checker.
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
