//! Cluster mode: executes Redis commands on a ringkv cluster.
//!
//! The commands that a client has sent together form a [`Pipeline`]. The pipeline is split into batches of commands
//! that do not conflict on a key. The batches run one after another, each as concurrent calls of the ringkv client.

mod batch;
mod block;
pub mod clock;
mod cursors;
mod databases;
mod eventual;
pub(crate) mod failure;
mod reader;
pub mod session;
mod sweep;
mod users;

pub use databases::DATABASES;
pub use users::Users;

use crate::budget::Pressure;
use crate::commands::view::View;
use crate::commands::{Context, Op, Request, Sweep};
use crate::limits::SMALL_BYTES;
use crate::metrics::Metrics;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::replies::Reply;
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use block::KeyQueues;
use clock::now_ms;
use cursors::Cursors;
use databases::{Database, Databases};
use failure::Failure;
use reader::{Reader, Reads};
use ringkv::Client;
use ringkv_wire::limits::{COMMAND_BYTES_MAX, TRANSACTION_ITEMS_MAX, VALUE_BYTES_MAX};
use session::{Dispatch, Session, Transaction, Watch};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::spawn_local;

/// Maximum size of the large writes that all clients together have in flight. Further ones wait, where the ringkv
/// client would fail them as overloaded.
const WRITE_BYTES_MAX: usize = 64 << 20;
/// An upper bound on the bytes that a transaction on several keys needs per key, besides the key and its value.
const KEY_FRAMING_BYTES: usize = 64;

/// The guarantee of `MGET`, `MSET`, `EXISTS`, `TOUCH`, `DEL` and `UNLINK` outside `MULTI`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum MultiKey {
    /// Each command is atomic, if it fits into a transaction.
    Atomic,
    /// Each key is read or written by itself. This is cheaper, but a reader may see half of a write.
    PerKey,
}

/// The settings of a [`Cluster`].
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// A reply whose values exceed both this size and the largest value, 16 MiB, is replaced by an error.
    pub max_reply_bytes: usize,
    /// Limit on the time for which a command is repeated after conflicts.
    pub timeout: Duration,
    /// The guarantee of the commands on several keys.
    pub multi_key: MultiKey,
}

/// One worker's backend for a ringkv cluster.
pub struct Cluster {
    databases: Databases,
    settings: Settings,
    coordination: Arc<Coordination>,
    metrics: Metrics,
    /// Set if the cluster is secured, and this is the backend with the proxy's own token.
    pub users: Option<Users>,
}

/// The state that the backends of all workers share.
pub struct Coordination {
    /// One permit per byte of the large writes that may be in flight.
    write_bytes: Semaphore,
    /// The permits for sweeps of a whole database, and for `SCAN`, which should not wait for those.
    sweeps: [Semaphore; 2],
    queues: KeyQueues,
    cursors: Mutex<Cursors>,
}

impl MultiKey {
    /// Returns whether `op` has several keys, and they must be read or written together.
    fn covers(self, op: &Op) -> bool {
        self == MultiKey::Atomic
            && (2..=TRANSACTION_ITEMS_MAX).contains(&op.keys().count())
            && transaction_bytes(op) <= COMMAND_BYTES_MAX
    }
}

/// Returns an upper bound on the size that `op`, which has several keys, takes in a transaction.
fn transaction_bytes(op: &Op) -> usize {
    op.keys().map(|key| key.len() + KEY_FRAMING_BYTES).chain(op.values().map(|value| value.len())).sum()
}

impl Coordination {
    /// Creates the state, without cursors and with all permits free.
    pub fn new() -> Arc<Coordination> {
        Arc::new(Coordination {
            write_bytes: Semaphore::new(WRITE_BYTES_MAX),
            sweeps: [sweep::CONCURRENT_MAX; 2].map(Semaphore::new),
            queues: KeyQueues::default(),
            cursors: Mutex::default(),
        })
    }
}

/// A command that needs the cluster.
#[derive(Debug)]
pub enum Job {
    /// A command on the keys that it names.
    Op(Op),
    /// `EXEC`.
    Exec(Box<Transaction>),
    /// `WATCH`, with all keys that the connection watches.
    Watch(Vec<Rc<Watch>>),
    /// `SELECT`, which creates the keyspace of the database if necessary.
    Select,
    /// A command on a whole database.
    Sweep(Box<Sweep>),
}

impl From<Request> for Job {
    fn from(request: Request) -> Job {
        match request {
            Request::Op(op) => Job::Op(op),
            Request::Sweep(sweep) => Job::Sweep(sweep),
        }
    }
}

/// A job in a pipeline.
#[derive(Debug)]
struct Queued {
    job: Job,
    slot: ReplySlot,
    database: u8,
}

/// The client for which jobs run, with the database and the protocol version that it had selected for them.
#[derive(Clone, Copy)]
struct Caller<'a> {
    cluster: &'a Cluster,
    outbox: &'a Outbox,
    version: Version,
    database: u8,
}

impl Cluster {
    /// Creates a backend that uses `client`, with the keyspace named `keyspace` as database 0.
    pub fn new(
        client: Client,
        keyspace: String,
        settings: Settings,
        metrics: Metrics,
        coordination: Arc<Coordination>,
        users: Option<Users>,
    ) -> Rc<Cluster> {
        // A longer time could overflow a deadline.
        let timeout = settings.timeout.min(Duration::from_secs(86_400));
        Rc::new(Cluster {
            databases: Databases::new(client, keyspace, timeout),
            settings: Settings { max_reply_bytes: settings.max_reply_bytes.max(VALUE_BYTES_MAX), timeout, ..settings },
            coordination,
            metrics,
            users,
        })
    }

    /// Returns a backend with the same settings that uses `client`.
    fn with_client(&self, client: Client) -> Rc<Cluster> {
        let (coordination, metrics) = (self.coordination.clone(), self.metrics.clone());
        Rc::new(Cluster { databases: self.databases.with_client(client), coordination, metrics, users: None, ..*self })
    }

    /// Creates an empty pipeline whose replies are encoded in `version`.
    pub fn pipeline(self: &Rc<Cluster>, version: Version) -> Pipeline {
        Pipeline { cluster: self.clone(), jobs: Vec::new(), version, now_ms: now_ms() }
    }

    /// Waits until a write of `bytes` may be sent.
    async fn admit_write(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        match bytes {
            0..=SMALL_BYTES => None,
            _ => self.coordination.write_bytes.acquire_many(bytes.min(WRITE_BYTES_MAX) as u32).await.ok(),
        }
    }
}

impl Caller<'_> {
    fn context(self) -> Context {
        Context { version: self.version, now_ms: now_ms() }
    }

    fn reply(self, slot: ReplySlot, result: Result<&[u8], &Failure>) {
        match result {
            Ok(reply) => self.outbox.complete(slot, Reply::Complete(reply)),
            Err(failure) => self.outbox.complete(slot, Reply::Complete(&write::error_reply(&failure.text()))),
        }
    }

    /// Runs the first of `jobs`, together with those that fit into its batch. Returns the number of jobs that ran.
    async fn run_next(self, jobs: &[Queued]) -> usize {
        let (Queued { job, slot, .. }, databases) = (&jobs[0], &self.cluster.databases);
        let ok = || b"+OK\r\n".to_vec();
        // Boxing keeps the future of a pipeline small.
        let result = match job {
            Job::Op(_) | Job::Exec(_) => return self.run_batch(jobs).await,
            Job::Select => databases.open(self.database).await.map(|_| ok()),
            Job::Watch(watches) => {
                let watch = async |database: &Database| self.watch(database, watches, *slot).await;
                let result = Box::pin(databases.with(self.database, watch)).await;
                watches.iter().for_each(|watch| watch.was_tried.set(true));
                result.map(|()| ok())
            }
            Job::Sweep(sweep) => Box::pin(sweep::run(sweep, self, *slot)).await,
        };
        self.reply(*slot, result.as_deref());
        1
    }

    /// Runs the first batch of `jobs`, and returns its number of jobs.
    ///
    /// If the keyspace was dropped and has a successor, the proxy switches to it. It repeats the batch there only if no
    /// write can have been applied before the drop.
    async fn run_batch(self, jobs: &[Queued]) -> usize {
        let is_memory_short = self.outbox.pressure() > Pressure::Low;
        let fits = |database: &Database| database.check(&jobs[0].job).is_ok();
        let database = match self.cluster.databases.open_for(self.database, fits).await {
            Ok(database) => database,
            Err(failure) => {
                let count = batch::next(jobs, is_memory_short, MultiKey::PerKey, |_| true).1;
                jobs[..count].iter().for_each(|queued| self.reply(queued.slot, Err(&failure)));
                return count;
            }
        };
        let multi_key = self.multi_key(&database, jobs).await;
        let (batch, count) = batch::next(jobs, is_memory_short, multi_key, |job| database.check(job).is_ok());
        if count == 0 {
            return self.refuse(jobs, &database);
        }
        let jobs = &jobs[..count];
        let successor;
        let (mut reader, mut writes) = batch.run(self, &database, jobs[0].slot).await;
        if (reader.found_keyspace_dropped() || writes.found_keyspace_dropped())
            && let Ok(found) = Box::pin(self.cluster.databases.reopen(self.database)).await
            && writes.had_no_effect()
        {
            successor = found;
            let (batch, fitting) = batch::next(jobs, is_memory_short, multi_key, |job| successor.check(job).is_ok());
            if fitting < count || multi_key != self.multi_key(&successor, jobs).await {
                // The successor is eventual. The caller forms the batch again, now for that keyspace.
                return 0;
            }
            (reader, writes) = Box::pin(batch.run(self, &successor, jobs[0].slot)).await;
        }
        let mut out = Vec::new();
        for Queued { job, slot, .. } in jobs {
            let result = match job {
                Job::Op(Op::Read(_, View::Value)) if reader.try_complete_get(*slot) => continue,
                Job::Op(op @ (Op::Set(_) | Op::Remove(_))) if !multi_key.covers(op) => writes.write_reply(op, &mut out),
                Job::Op(op @ (Op::Read(..) | Op::Mget(_) | Op::Exists(_))) => match self.outbox.is_closed() {
                    // A client that has left needs no further values, but its writes still run.
                    true => continue,
                    false => reader.write_reply(op, self, *slot, &mut out).await,
                },
                _ => writes.write_block_reply(self, matches!(job, Job::Exec(_)), *slot, &mut out).await,
            };
            if let Err(text) = result {
                out = write::error_reply(&text);
            }
            self.reply(*slot, Ok(&out));
            out.clear();
            out.shrink_to(SMALL_BYTES);
        }
        count
    }

    /// Returns the guarantee that `database` gives to those of `jobs` that have several keys.
    async fn multi_key(self, database: &Database, jobs: &[Queued]) -> MultiKey {
        let wanted = self.cluster.settings.multi_key;
        let matters = || jobs.iter().any(|next| matches!(&next.job, Job::Op(op) if wanted.covers(op)));
        if database.has_transactions(matters).await { wanted } else { MultiKey::PerKey }
    }

    /// Answers the leading `jobs` that the keyspace of `database` cannot run, and returns their number.
    fn refuse(self, jobs: &[Queued], database: &Database) -> usize {
        let is_batched =
            |next: &&Queued| next.database == self.database && matches!(next.job, Job::Op(_) | Job::Exec(_));
        let refused =
            jobs.iter().take_while(is_batched).map_while(|next| Some((next.slot, database.check(&next.job).err()?)));
        refused.fold(0, |count, (slot, failure)| {
            self.reply(slot, Err(&failure));
            count + 1
        })
    }

    /// Records the versions of the `watches` that have none yet.
    async fn watch(self, database: &Database, watches: &[Rc<Watch>], slot: ReplySlot) -> Result<(), Failure> {
        let is_new = |watch: &&Rc<Watch>| !watch.was_tried.get() && watch.seen.get().is_none();
        let new: Vec<&Rc<Watch>> =
            watches.iter().filter(is_new).filter(|watch| watch.database == self.database).collect();
        let reads = Reads {
            keys: new.iter().map(|watch| &watch.key).collect(),
            uses: (0..new.len()).collect(),
            ..Reads::default()
        };
        let mut reader = Reader::new(database, self.outbox, reads);
        for watch in new {
            let found = reader.next(slot, 0).await.map_err(Clone::clone)?;
            watch.seen.set(Some((database.id, found.map(|value| value.version))));
        }
        Ok(())
    }
}

/// Commands that were read together from one client, in order.
pub struct Pipeline {
    cluster: Rc<Cluster>,
    jobs: Vec<Queued>,
    version: Version,
    /// The time at which the commands were read, in ms since the Unix epoch.
    now_ms: i64,
}

impl Pipeline {
    /// Queues `command` and reserves its reply slot in `outbox`.
    ///
    /// A command that is invalid, or that changes only the client's `session`, gets its reply at once instead.
    pub fn push(&mut self, command: &Command<'_>, session: &mut Session, outbox: &Rc<Outbox>) {
        match session.dispatch(command.args(), self.now_ms, outbox.pressure() < Pressure::Full) {
            Ok(Dispatch::Run(Job::Op(Op::Reply(reply)))) => outbox.push_reply(&reply),
            Ok(Dispatch::Run(job)) => {
                if let Job::Exec(transaction) = &job {
                    outbox.add_request(transaction.bytes);
                }
                // The reader applies the window when it fetches the values, so the slot takes no share of it.
                self.jobs.push(Queued { job, slot: outbox.reserve(0), database: session.database });
            }
            Ok(Dispatch::Status(word)) => outbox.push_reply(format!("+{word}\r\n").as_bytes()),
            Err(text) => outbox.push_reply(&write::error_reply(&text)),
        }
    }

    /// Spawns a local task that executes the queued commands and fills their reply slots in `outbox`.
    pub fn send(self, outbox: &Rc<Outbox>) {
        if self.jobs.is_empty() {
            return;
        }
        self.cluster.metrics.pipelines.inc();
        spawn_local(self.run(outbox.clone()));
    }

    /// Runs one batch at a time, so that a command sees the effect of earlier commands on the same key.
    async fn run(self, outbox: Rc<Outbox>) {
        let mut jobs = &self.jobs[..];
        while let Some(Queued { database, .. }) = jobs.first() {
            let caller = Caller { cluster: &self.cluster, outbox: &outbox, version: self.version, database: *database };
            jobs = &jobs[caller.run_next(jobs).await..];
        }
    }
}
