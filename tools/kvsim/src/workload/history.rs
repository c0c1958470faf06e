//! Records the operations on registers and their results, as input for the linearizability checker. Other operations
//! are only counted.

use crate::checker::Checker;
use crate::model::Location;
use crate::workload::client::{Client, verified_name};
use crate::workload::mix::Ledgers;
use crate::world::cluster::KEYSPACE;
use crate::world::executor::Executor;
use lincheck::{Kind, Op, Outcome};
use ringkv_session::{Error, Value, WriteAck};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::version::index_of;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// The operations of all clients in a run, in order of invocation.
pub struct History {
    exec: Executor,
    /// Any map of the cluster. All maps give a key the same place on the ring.
    map: Arc<ClusterMap>,
    checker: Rc<Checker>,
    ops: RefCell<Vec<Op>>,
    /// The start time of each operation that is not in `ops`, and whether it was answered.
    others: RefCell<Vec<(u64, bool)>>,
    pub(super) ledgers: Ledgers,
    last_timestamp: Cell<u64>,
    name_count: Cell<u64>,
    clients: RefCell<Vec<Client>>,
}

impl History {
    /// Creates an empty history. Corrupt values and exceeded session bounds are reported to `checker`.
    pub fn new(exec: Executor, checker: Rc<Checker>) -> History {
        let (ops, others, ledgers, last_timestamp, name_count, clients) = Default::default();
        History { exec, map: checker.newest_map(), checker, ops, others, ledgers, last_timestamp, name_count, clients }
    }

    /// Returns the run's checker.
    pub fn checker(&self) -> &Rc<Checker> {
        &self.checker
    }

    /// Returns the virtual time in nanoseconds, adjusted to increase strictly, so that events at one instant keep their
    /// order.
    pub(super) fn timestamp(&self) -> u64 {
        self.last_timestamp.set(self.exec.now_ns().max(self.last_timestamp.get() + 1));
        self.last_timestamp.get()
    }

    /// Returns a value name that is unique within the run.
    pub(crate) fn unique_name(&self, client: u64) -> String {
        self.name_count.set(self.name_count.get() + 1);
        format!("c{client}.{}", self.name_count.get())
    }

    /// Returns the shard that owns `key` at the log index `index`. Versions are unique only within that shard.
    fn shard_at(&self, key: &str, index: u64) -> Option<u64> {
        let location = Location::of(&self.map, KEYSPACE, key.as_bytes())?;
        Some(self.checker.model().owner_at(location, index).shard().0.into())
    }

    /// Records the start of an operation and returns its index. Its outcome is unknown until it ends.
    pub(crate) fn begin(&self, client: u64, key: &str, kind: Kind, value: Option<String>) -> usize {
        let shard = self.shard_at(key, u64::MAX);
        let key = key.to_owned();
        let call = self.timestamp();
        let outcome = Outcome::Unknown;
        let op = Op { client, key, kind, value, call, outcome, shard, ..Op::default() };
        self.ops.borrow_mut().push(op);
        self.ops.borrow().len() - 1
    }

    /// Records the outcome of an operation.
    pub(crate) fn end(&self, op_index: usize, outcome: Outcome, version: Option<u64>) {
        let ret = self.timestamp();
        let mut ops = self.ops.borrow_mut();
        let op = &mut ops[op_index];
        op.outcome = outcome;
        op.version = version;
        op.ret = Some(ret);
        op.shard = self.shard_at(&op.key, version.map_or(u64::MAX, index_of));
        tracing::info!(target: "kvsim", "{}", crate::report::format_operation(op));
        self.exec.add_to_trace(ret ^ version.unwrap_or(0));
    }

    /// Records the result of a write. Returns whether the write is known to have been applied.
    pub(crate) fn end_write(&self, op_index: usize, result: Result<WriteAck, Error>) -> bool {
        match result {
            Ok(ack) => self.end(op_index, Outcome::Ok, Some(ack.version)),
            Err(error) => match error.outcome() {
                ringkv_session::Outcome::Applied => self.end(op_index, Outcome::Ok, None),
                ringkv_session::Outcome::NotApplied => self.end(op_index, Outcome::Failed, None),
                ringkv_session::Outcome::Unknown => return false,
            },
        }
        self.ops.borrow()[op_index].outcome == Outcome::Ok
    }

    /// Records the result of a read and verifies its value. Returns whether the read succeeded.
    pub(crate) fn end_read(&self, op_index: usize, result: Result<Option<Value>, Error>) -> bool {
        let Ok(found) = result else {
            self.end(op_index, Outcome::Failed, None);
            return false;
        };
        let version = found.as_ref().map(|value| value.version);
        let name = found.as_ref().map(|value| verified_name(&value.value));
        if let Some(None) = name {
            let key = self.ops.borrow()[op_index].key.clone();
            self.checker.report_violation(format!("a read of {key} returned a value that was never written"));
        }
        self.ops.borrow_mut()[op_index].value = name.map(|name| name.unwrap_or_else(|| "?".to_owned()));
        self.end(op_index, Outcome::Ok, version);
        true
    }

    /// Counts the start of an operation that `lincheck` does not see, and returns its index among those.
    pub(crate) fn begin_other(&self) -> usize {
        self.others.borrow_mut().push((self.exec.now_ns(), false));
        self.others.borrow().len() - 1
    }

    /// Records whether the cluster has answered an operation from [`History::begin_other`].
    pub(crate) fn end_other(&self, op_index: usize, is_answered: bool) {
        self.others.borrow_mut()[op_index].1 = is_answered;
        self.exec.add_to_trace(self.exec.now_ns() ^ op_index as u64);
    }

    /// Returns the numbers of attempted and of acknowledged operations, of those that began before `until_ns`.
    pub fn count_operations(&self, until_ns: u64) -> (usize, usize) {
        let ops = self.ops.borrow();
        let others = self.others.borrow();
        let all = ops.iter().map(|op| (op.call, op.outcome == Outcome::Ok)).chain(others.iter().copied());
        all.filter(|&(call_ns, _)| call_ns < until_ns)
            .fold((0, 0), |(n, ok), (_, is_ok)| (n + 1, ok + usize::from(is_ok)))
    }

    /// Registers a client for the comparison with the model, the session checks and the counters.
    pub(crate) fn register_client(&self, client: &Client) {
        client.check_calls(&self.checker);
        self.clients.borrow_mut().push(client.clone());
    }

    /// Checks the queue bounds of every registered client's session.
    pub fn check_sessions(&self) {
        for client in self.clients.borrow().iter() {
            let (depths, pending) = client.queue_depths();
            self.checker.check_session(&depths, pending);
        }
    }

    /// Returns the session counters, summed over all clients.
    pub fn counters(&self) -> BTreeMap<&'static str, u64> {
        let mut all = BTreeMap::new();
        for (name, n) in self.clients.borrow().iter().flat_map(|client| client.stats().named()) {
            *all.entry(name).or_default() += n;
        }
        all
    }

    /// Removes and returns the transactions on lists.
    pub fn take_lists(&self) -> Vec<lincheck::Transaction> {
        std::mem::take(&mut self.ledgers.lists.borrow_mut().history)
    }

    /// Removes and returns the operations recorded so far.
    pub fn take(&self) -> Vec<Op> {
        std::mem::take(&mut self.ops.borrow_mut())
    }
}
