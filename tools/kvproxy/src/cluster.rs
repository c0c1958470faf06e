//! A ringkv cluster behind the proxy: what comes in one piece of a pipeline travels as one batch.

mod batch;
mod op;

use crate::budget::{BUDGET_EXCEEDED_REPLY, MemoryBudget, Reservation};
use crate::metrics::Metrics;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::replies::Reply;
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use crate::ring::printable;
use op::Op;
use ringkv::Client;
use std::rc::Rc;
use tokio::task::spawn_local;

/// The cluster.
pub struct Cluster {
    client: Client,
    /// Bytes that one answer may have.
    max_reply_bytes: usize,
    metrics: Rc<Metrics>,
}

impl Cluster {
    /// Through this client. An answer of more than `answer_bytes` becomes an error.
    pub fn new(client: Client, max_reply_bytes: usize, metrics: Rc<Metrics>) -> Rc<Cluster> {
        Rc::new(Cluster { client, max_reply_bytes, metrics })
    }

    /// An empty batch, to be answered in this version. What is in it is held in `budget` until then.
    pub fn pipeline(self: &Rc<Cluster>, version: Version, budget: &Rc<MemoryBudget>) -> Pipeline {
        Pipeline { cluster: self.clone(), ops: Vec::new(), version, reservation: budget.reservation() }
    }
}

/// Commands of one client that came together.
pub struct Pipeline {
    cluster: Rc<Cluster>,
    ops: Vec<(ReplySlot, Op)>,
    version: Version,
    reservation: Reservation,
}

impl Pipeline {
    /// Takes a command, or refuses it.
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

    /// Sends what was taken; the answers go to the places of the commands.
    pub fn send(self, outbox: &Rc<Outbox>) {
        if self.ops.is_empty() {
            return;
        }
        self.cluster.metrics.batches.inc();
        spawn_local(self.run(outbox.clone()));
    }

    async fn run(self, outbox: Rc<Outbox>) {
        let (slots, ops): (Vec<ReplySlot>, Vec<Op>) = self.ops.into_iter().unzip();
        let (mut slots, mut ops) = (slots.into_iter(), &ops[..]);
        let mut out = Vec::new();
        while !ops.is_empty() {
            let (batch, count) = batch::next(ops);
            let results = batch.run(&self.cluster.client, self.cluster.max_reply_bytes).await;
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
