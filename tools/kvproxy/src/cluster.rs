//! Cluster mode: executes Redis commands on a ringkv cluster.
//!
//! The commands that a client has sent together form a [`Pipeline`]. The pipeline is split into batches of commands
//! that do not conflict on a key. The batches run one after another, each as multi-key calls of the ringkv client.

mod batch;
mod op;

use crate::budget::{BUDGET_EXCEEDED_REPLY, MemoryBudget, Reservation};
use crate::metrics::Metrics;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::replies::Reply;
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use crate::ring::printable;
use batch::BatchResults;
use op::Op;
use ringkv::Client;
use std::cell::RefCell;
use std::rc::Rc;
use tokio::task::spawn_local;

/// The backend for a ringkv cluster.
pub struct Cluster {
    /// The name of the keyspace. The proxy follows the name if the keyspace is dropped and created again.
    keyspace: String,
    client: RefCell<Rc<Client>>,
    /// Limit on the total size of the values in one reply.
    max_reply_bytes: usize,
    metrics: Rc<Metrics>,
}

impl Cluster {
    /// Creates a backend that uses `client`, whose keyspace has the name `keyspace`.
    ///
    /// A reply whose values exceed `max_reply_bytes` is replaced by an error.
    pub fn new(client: Client, keyspace: String, max_reply_bytes: usize, metrics: Rc<Metrics>) -> Rc<Cluster> {
        Rc::new(Cluster { keyspace, client: RefCell::new(Rc::new(client)), max_reply_bytes, metrics })
    }

    /// Runs the first batch of `ops`. Returns its results and its number of commands.
    ///
    /// If the keyspace was dropped and has a successor, the proxy switches to it. It repeats the batch there only if no
    /// write can have been applied before the drop.
    async fn run_batch(&self, ops: &[Op]) -> (BatchResults, usize) {
        let (client, (batch, count)) = (self.client.borrow().clone(), batch::next(ops));
        let results = batch.run(&client, self.max_reply_bytes).await;
        if results.found_keyspace_dropped()
            && let Ok(successor) = Box::pin(client.keyspace(&self.keyspace)).await
        {
            self.client.replace(Rc::new(successor.clone()));
            if results.had_no_effect() {
                return (Box::pin(batch::next(ops).0.run(&successor, self.max_reply_bytes)).await, count);
            }
        }
        (results, count)
    }

    /// Creates an empty pipeline whose replies are encoded in `version`.
    ///
    /// Its commands are charged to `budget` until the whole pipeline has finished.
    pub fn pipeline(self: &Rc<Cluster>, version: Version, budget: &Rc<MemoryBudget>) -> Pipeline {
        Pipeline { cluster: self.clone(), ops: Vec::new(), version, reservation: budget.reservation() }
    }
}

/// Commands that were read together from one client, in order.
pub struct Pipeline {
    cluster: Rc<Cluster>,
    ops: Vec<(ReplySlot, Op)>,
    version: Version,
    reservation: Reservation,
}

impl Pipeline {
    /// Queues `command` and reserves its reply slot in `outbox`.
    ///
    /// A command that is unknown, invalid or over the memory budget gets an error reply at once instead.
    pub fn push(&mut self, command: &Command<'_>, outbox: &Rc<Outbox>) {
        match op::parse(command) {
            Some(Ok(_)) if !self.reservation.try_grow(command.raw.len()) => outbox.push_reply(BUDGET_EXCEEDED_REPLY),
            Some(Ok(op)) => self.ops.push((outbox.reserve(), op)),
            Some(Err(text)) => outbox.push_reply(&write::error_reply(&text)),
            None => {
                outbox.push_reply(&write::error_reply(&format!("ERR unknown command '{}'", printable(command.name()))));
            }
        }
    }

    /// Spawns a local task that executes the queued commands and fills their reply slots in `outbox`.
    pub fn send(self, outbox: &Rc<Outbox>) {
        if self.ops.is_empty() {
            return;
        }
        self.cluster.metrics.pipelines.inc();
        spawn_local(self.run(outbox.clone()));
    }

    /// Runs one batch at a time, so that a command sees the effect of earlier commands on the same key.
    async fn run(self, outbox: Rc<Outbox>) {
        let (slots, ops): (Vec<ReplySlot>, Vec<Op>) = self.ops.into_iter().unzip();
        let (mut slots, mut ops) = (slots.into_iter(), &ops[..]);
        let mut out = Vec::new();
        while !ops.is_empty() {
            let (results, count) = self.cluster.run_batch(ops).await;
            let (batch_ops, rest) = ops.split_at(count);
            for (op, slot) in batch_ops.iter().zip(slots.by_ref()) {
                out.clear();
                results.write_reply(op, self.version, &mut out);
                outbox.complete(slot, Reply::Complete(&out));
            }
            ops = rest;
        }
    }
}
