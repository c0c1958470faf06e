//! All that clients asked and were told.

use crate::checker::Checker;
use crate::workload::client::{Client, verified_name};
use crate::world::cluster::KEYSPACE;
use crate::world::executor::Executor;
use lincheck::{Kind, Op, Outcome};
use ringkv_session::{Error, Value, WriteAck};
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// All that clients asked and were told.
pub struct History {
    exec: Executor,
    map: Arc<ClusterMap>,
    checker: Rc<Checker>,
    ops: RefCell<Vec<Op>>,
    last_timestamp: Cell<u64>,
    name_count: Cell<u64>,
    clients: RefCell<Vec<Client>>,
}

impl History {
    /// Nothing yet.
    pub fn new(exec: Executor, map: Arc<ClusterMap>, checker: Rc<Checker>) -> History {
        let (ops, last_timestamp, name_count, clients) = Default::default();
        History { exec, map, checker, ops, last_timestamp, name_count, clients }
    }

    /// Virtual time, ns, made strictly growing: what happens later in one instant is later.
    fn timestamp(&self) -> u64 {
        self.last_timestamp.set(self.exec.now_ns().max(self.last_timestamp.get() + 1));
        self.last_timestamp.get()
    }

    /// A name that no value has had.
    pub(crate) fn unique_name(&self, client: u64) -> String {
        self.name_count.set(self.name_count.get() + 1);
        format!("c{client}.{}", self.name_count.get())
    }

    /// An operation begins; until it ends its outcome is unknown. Its place in the history.
    pub(crate) fn begin(&self, client: u64, key: &str, kind: Kind, value: Option<String>) -> usize {
        let shard = self.map.shard_of(KEYSPACE, key.as_bytes()).map(|s| u64::from(s.id.0));
        let (key, call) = (key.to_owned(), self.timestamp());
        let outcome = Outcome::Unknown;
        let op = Op { client, key, kind, value, call, ret: None, outcome, version: None, shard };
        self.ops.borrow_mut().push(op);
        self.ops.borrow().len() - 1
    }

    /// An operation ends.
    pub(crate) fn end(&self, op_index: usize, outcome: Outcome, version: Option<u64>) {
        let ret = self.timestamp();
        let mut ops = self.ops.borrow_mut();
        let op = &mut ops[op_index];
        (op.outcome, op.version, op.ret) = (outcome, version, Some(ret));
        tracing::info!(target: "kvsim", "{}", crate::report::format_operation(op));
        self.exec.add_to_trace(ret ^ version.unwrap_or(0));
    }

    /// A write ends. Whether it was acknowledged.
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

    /// A read ends. Whether it was answered.
    pub(crate) fn end_read(&self, op_index: usize, result: Result<Option<Value>, Error>) -> bool {
        let Ok(found) = result else {
            self.end(op_index, Outcome::Failed, None);
            return false;
        };
        let version = found.as_ref().map(|value| value.version);
        let name = found.as_ref().map(|value| verified_name(&value.value));
        if let Some(None) = name {
            let key = self.ops.borrow()[op_index].key.clone();
            self.checker.report_violation(format!("the value of {key} that was read was never written"));
        }
        self.ops.borrow_mut()[op_index].value = name.map(|name| name.unwrap_or_else(|| "?".to_owned()));
        self.end(op_index, Outcome::Ok, version);
        true
    }

    /// A client whose calls are recorded here.
    pub(crate) fn register_client(&self, client: &Client) {
        self.clients.borrow_mut().push(client.clone());
    }

    /// Looks at what waits in the sessions of all clients.
    pub fn check_sessions(&self) {
        for client in self.clients.borrow().iter() {
            let (held, pending) = client.queue_depths();
            self.checker.check_session(&held, pending, self.map.nodes.iter().map(|node| node.stores.len()).sum());
        }
    }

    /// What all clients together have counted.
    pub fn counters(&self) -> BTreeMap<&'static str, u64> {
        let mut all = BTreeMap::new();
        for (name, n) in self.clients.borrow().iter().flat_map(|client| client.stats().named()) {
            *all.entry(name).or_default() += n;
        }
        all
    }

    /// The operations so far.
    pub fn take(&self) -> Vec<Op> {
        std::mem::take(&mut self.ops.borrow_mut())
    }
}
