//! The state of a connection in cluster mode: its database, its watched keys and its open transaction.
//!
//! The session changes when a command is dispatched, which can be long before the cluster has run the earlier ones.

use super::Job;
use super::batch::Outage;
use crate::commands::parse::{check_key, parse};
use crate::commands::script::{Scripts, is_script_command};
use crate::commands::{Op, Request, unsupported};
use crate::limits::COMMAND_BYTES_MAX;
use crate::ring::wrong_arguments;
use bytes::Bytes;
use ringkv_wire::command::Check;
use ringkv_wire::ids::KeyspaceId;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;

/// Maximum number of keys that a connection watches. Each becomes a condition of one ringkv command.
const WATCHES_MAX: usize = 512;
/// The memory that an argument of a queued command takes besides its bytes.
pub const ARGUMENT_OVERHEAD_BYTES: usize = 64;

/// A watched key.
#[derive(Debug, PartialEq, Eq)]
pub struct Watch {
    /// The database that was selected at the `WATCH`.
    pub database: u8,
    /// The key.
    pub key: Bytes,
    /// Set once `WATCH` has read the key: its keyspace, and the check that it has not changed.
    pub seen: OnceCell<(KeyspaceId, Check)>,
    /// Whether its `WATCH` has run. A later `WATCH` must not record a version where that one has failed.
    pub was_tried: Cell<bool>,
}

/// The commands between `MULTI` and `EXEC`, and the keys that were watched before.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The commands.
    pub ops: Vec<Op>,
    /// The watched keys.
    pub watches: Vec<Rc<Watch>>,
    /// The memory that the transaction holds.
    pub bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// Commands run as they arrive.
    #[default]
    Immediate,
    /// Commands are queued until `EXEC`.
    Queuing,
    /// A command was refused after `MULTI`, so `EXEC` will fail.
    Aborted,
}

/// The proxy's action for a command.
#[derive(Debug)]
pub enum Dispatch {
    /// It answers with this simple string.
    Status(&'static str),
    /// It runs the job on the cluster.
    Run(Job),
}

/// The state of one connection.
#[derive(Debug, Default)]
pub struct Session {
    /// The selected database.
    pub database: u8,
    /// The keys for which the commands that the client has sent so far get no further time.
    pub outage: Rc<Outage>,
    phase: Phase,
    transaction: Transaction,
    /// A `WATCH` was refused, so the next `EXEC` must not run.
    lacks_watch: bool,
}

impl Session {
    /// Returns whether the connection is between `MULTI` and `EXEC`.
    pub fn is_in_transaction(&self) -> bool {
        self.phase != Phase::Immediate
    }

    /// Returns the memory that the queued commands and the watched keys hold.
    pub fn held_bytes(&self) -> usize {
        self.transaction.bytes
    }

    /// Records that a command was refused with the error `text`, which aborts an open transaction. Returns `text`.
    pub fn refuse(&mut self, text: String) -> String {
        if self.is_in_transaction() {
            self.phase = Phase::Aborted;
            self.transaction = Transaction::default();
        }
        text
    }

    /// Forgets the watched keys. In a transaction it does nothing, because `EXEC` checks them first.
    pub fn unwatch(&mut self) {
        if !self.is_in_transaction() {
            self.end_transaction();
        }
    }

    /// Handles the command `words`. `now_ms` is the time since the Unix epoch, and `has_memory` tells whether the
    /// proxy's budget lets the session grow.
    ///
    /// # Errors
    /// The text of the error reply.
    pub fn dispatch(
        &mut self,
        words: &[&[u8]],
        scripts: Scripts<'_>,
        now_ms: i64,
        has_memory: bool,
    ) -> Result<Dispatch, String> {
        let database = self.database;
        let is_queued = self.is_in_transaction();
        let parse = || match words {
            [name, args @ ..] if is_script_command(name) => {
                scripts.parse(name, args, database, is_queued).map(Request::Op)
            }
            _ => parse(words, now_ms),
        };
        let is = |name: &str| words.first().is_some_and(|first| first.eq_ignore_ascii_case(name.as_bytes()));
        let args = words.get(1..).unwrap_or_default();
        match (args.len(), self.is_in_transaction()) {
            (0, false) if is("MULTI") => self.phase = Phase::Queuing,
            (0, true) if is("MULTI") => return Err("ERR MULTI calls can not be nested".into()),
            (0, false) if is("DISCARD") => return Err("ERR DISCARD without MULTI".into()),
            (0, true) if is("DISCARD") => drop(self.end_transaction()),
            (0, false) if is("EXEC") => return Err("ERR EXEC without MULTI".into()),
            (0, true) if is("EXEC") => return self.exec(),
            (1.., _) if is("EXEC") => {
                self.end_transaction();
                return Err(
                    "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command".into()
                );
            }
            (1.., true) if is("WATCH") => return Err("ERR WATCH inside MULTI is not allowed".into()),
            (1.., false) if is("WATCH") => {
                return self.watch(args, has_memory).inspect_err(|_| self.lacks_watch = true);
            }
            _ if is("MULTI") || is("DISCARD") || is("WATCH") => return Err(self.refuse(wrong_arguments(words[0]))),
            // The connection's state has already checked the argument, and has set `database`.
            _ if is("SELECT") => return Ok(Dispatch::Run(Job::Select)),
            (_, false) => return parse().map(|request| Dispatch::Run(request.into())),
            (_, true) => {
                let queued = parse().and_then(|request| match request {
                    Request::Op(op) => {
                        let bytes = memory_of(words) + script_bytes(&op);
                        self.queue(op, bytes, has_memory)
                    }
                    Request::Sweep(_) => Err(not_in_transaction(words[0])),
                });
                return queued.map(|()| Dispatch::Status("QUEUED")).map_err(|text| self.refuse(text));
            }
        }
        Ok(Dispatch::Status("OK"))
    }

    /// Queues the encoded `reply` to a command that needs no backend. The arguments and errors are those of
    /// [`Session::dispatch`].
    pub fn queue_reply(&mut self, reply: Vec<u8>, has_memory: bool) -> Result<(), String> {
        let bytes = memory_of(&[&reply]);
        self.queue(Op::Reply(reply.into()), bytes, has_memory).map_err(|text| self.refuse(text))
    }

    fn queue(&mut self, op: Op, bytes: usize, has_memory: bool) -> Result<(), String> {
        if self.phase == Phase::Queuing {
            self.charge(bytes, has_memory)?;
            self.transaction.ops.push(op);
        }
        Ok(())
    }

    fn charge(&mut self, bytes: usize, has_memory: bool) -> Result<(), String> {
        let total = self.transaction.bytes + bytes;
        if total > COMMAND_BYTES_MAX {
            return Err(format!("ERR the transaction exceeds {} MiB; split it", COMMAND_BYTES_MAX >> 20));
        }
        if !has_memory && total > crate::limits::SMALL_BYTES {
            return Err("NOTAPPLIED the proxy has no memory for a large transaction now; retry later, or raise \
                        --total-buffer-mib"
                .into());
        }
        self.transaction.bytes = total;
        Ok(())
    }

    fn watch(&mut self, keys: &[&[u8]], has_memory: bool) -> Result<Dispatch, String> {
        keys.iter().try_for_each(|key| check_key(key))?;
        for key in keys {
            let watches = &self.transaction.watches;
            if watches.iter().any(|watch| watch.key == key && watch.database == self.database) {
                continue;
            }
            if watches.len() == WATCHES_MAX {
                return Err(format!("ERR a connection can watch at most {WATCHES_MAX} keys"));
            }
            self.charge(memory_of(&[key]), has_memory)?;
            let watch = Watch {
                database: self.database,
                key: Bytes::copy_from_slice(key),
                seen: OnceCell::new(),
                was_tried: Cell::new(false),
            };
            self.transaction.watches.push(Rc::new(watch));
        }
        Ok(Dispatch::Run(Job::Watch(self.transaction.watches.clone())))
    }

    fn exec(&mut self) -> Result<Dispatch, String> {
        let is_aborted = self.phase == Phase::Aborted || self.lacks_watch;
        let transaction = self.end_transaction();
        if is_aborted {
            return Err("EXECABORT Transaction discarded because of previous errors.".into());
        }
        Ok(Dispatch::Run(Job::Exec(Box::new(transaction))))
    }

    fn end_transaction(&mut self) -> Transaction {
        self.phase = Phase::Immediate;
        self.lacks_watch = false;
        std::mem::take(&mut self.transaction)
    }
}

/// Returns the size of the script that `op` keeps in memory, even if the cache evicts it.
fn script_bytes(op: &Op) -> usize {
    if let Op::Script(call) = op { call.script.source.len() } else { 0 }
}

fn memory_of(words: &[&[u8]]) -> usize {
    words.iter().map(|word| word.len() + ARGUMENT_OVERHEAD_BYTES).sum()
}

/// Returns the error text for the command `name`, which cannot be part of a transaction.
pub fn not_in_transaction(name: &[u8]) -> String {
    unsupported(name, "inside MULTI; send it before or after")
}
