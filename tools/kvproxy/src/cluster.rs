//! Cluster mode: executes Redis commands on a ringkv cluster.
//!
//! The commands that a client has sent together form a [`Pipeline`]. The pipeline is split into batches of commands
//! that do not conflict on a key. The batches run one after another, each as multi-key calls of the ringkv client.

mod batch;
mod op;
mod reader;

use crate::limits::SMALL_BYTES;
use crate::metrics::Metrics;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::replies::Reply;
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use crate::ring::printable;
use op::Op;
use ringkv::Client;
use ringkv_wire::limits::VALUE_BYTES_MAX;
use std::cell::RefCell;
use std::rc::Rc;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

/// The backend for a ringkv cluster.
pub struct Cluster {
    /// The name of the keyspace. The proxy follows the name if the keyspace is dropped and created again.
    keyspace: String,
    client: RefCell<Rc<Client>>,
    /// Limit on the total size of the values in one reply.
    max_reply_bytes: usize,
    /// One permit per byte of the large writes that may be in flight.
    put_bytes: Semaphore,
    metrics: Rc<Metrics>,
}

impl Cluster {
    /// Creates a backend that uses `client`, whose keyspace has the name `keyspace`.
    ///
    /// A reply whose values exceed both `max_reply_bytes` and the largest value, 16 MiB, is replaced by an error.
    pub fn new(client: Client, keyspace: String, max_reply_bytes: usize, metrics: Rc<Metrics>) -> Rc<Cluster> {
        let (client, put_bytes) = (RefCell::new(Rc::new(client)), Semaphore::new(batch::PUT_BYTES_MAX));
        Rc::new(Cluster { keyspace, client, max_reply_bytes: max_reply_bytes.max(VALUE_BYTES_MAX), put_bytes, metrics })
    }

    /// Runs the first batch of `ops`, and fills their `slots` in `outbox`. Returns the batch's number of commands.
    ///
    /// If the keyspace was dropped and has a successor, the proxy switches to it. It repeats the batch there only if no
    /// write can have been applied before the drop.
    async fn run_batch(&self, ops: &[Op], slots: &[ReplySlot], version: Version, outbox: &Outbox) -> usize {
        let (client, (batch, count)) = (self.client.borrow().clone(), batch::next(ops));
        let successor;
        let (mut reader, mut writes) = batch.run(&client, outbox, slots[0], &self.put_bytes).await;
        if (reader.found_keyspace_dropped() || writes.found_keyspace_dropped())
            && let Ok(found) = Box::pin(client.keyspace(&self.keyspace)).await
        {
            successor = Rc::new(found);
            self.client.replace(successor.clone());
            if writes.had_no_effect() {
                (reader, writes) =
                    Box::pin(batch::next(ops).0.run(&successor, outbox, slots[0], &self.put_bytes)).await;
            }
        }
        let mut out = Vec::new();
        // A client that has left needs no further values.
        for (op, slot) in ops.iter().zip(slots).take(count).take_while(|_| !outbox.is_closed()) {
            let result = match op {
                Op::Set(_) | Op::Remove(_) => writes.write_reply(op, &mut out),
                _ => reader.write_reply(op, *slot, version, self.max_reply_bytes, &mut out).await,
            };
            if let Err(text) = result {
                out = write::error_reply(&text);
            }
            outbox.complete(*slot, Reply::Complete(&out));
            out.clear();
            out.shrink_to(SMALL_BYTES);
        }
        count
    }

    /// Creates an empty pipeline whose replies are encoded in `version`.
    pub fn pipeline(self: &Rc<Cluster>, version: Version) -> Pipeline {
        Pipeline { cluster: self.clone(), ops: Vec::new(), slots: Vec::new(), version }
    }
}

/// Commands that were read together from one client, in order.
pub struct Pipeline {
    cluster: Rc<Cluster>,
    ops: Vec<Op>,
    /// The reply slot of each of `ops`.
    slots: Vec<ReplySlot>,
    version: Version,
}

impl Pipeline {
    /// Queues `command` and reserves its reply slot in `outbox`.
    ///
    /// A command that is unknown or has an invalid argument gets an error reply at once instead.
    pub fn push(&mut self, command: &Command<'_>, outbox: &Rc<Outbox>) {
        match op::parse(command) {
            Some(Ok(op)) => {
                self.ops.push(op);
                // The reader applies the window when it fetches the values, so the slot takes no share of it.
                self.slots.push(outbox.reserve(0));
            }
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
        let mut done = 0;
        while done < self.ops.len() {
            done += self.cluster.run_batch(&self.ops[done..], &self.slots[done..], self.version, &outbox).await;
        }
    }
}
