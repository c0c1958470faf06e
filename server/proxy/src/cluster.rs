//! Cluster mode: executes Redis commands on a ringkv cluster.
//!
//! The commands that a client has sent together form a [`Pipeline`]. The pipeline is split into batches, which run one
//! after another. The [`PipelineOrder`] decides which commands may share a batch.

mod batch;
mod block;
pub mod clock;
mod cursors;
mod databases;
mod deadline;
mod eventual;
pub(crate) mod failure;
mod lua;
mod reader;
pub mod session;
mod sweep;
mod users;
mod watch;

pub use databases::DATABASES;
pub(crate) use databases::Databases;
pub use users::Users;

use crate::budget::Pressure;
use crate::budget::permits::{Permit, Permits};
use crate::commands::script::{self, Owner, Scripts};
use crate::commands::view::View;
use crate::commands::{Context, Op, Request, Sweep};
use crate::limits::SMALL_BYTES;
use crate::metrics::Metrics;
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::replies::Reply;
use crate::resp::requests::Command;
use crate::resp::{Version, write};
use batch::{Outage, Rules, WriteResults};
use block::Groups;
use bytes::Bytes;
use clock::now_ms;
use cursors::Cursors;
use databases::Database;
use failure::Failure;
use reader::Reader;
use ringkv::Client;
use ringkv_core::share::Tenant;
use ringkv_wire::access::TokenHash;
use ringkv_wire::limits::{COMMAND_BYTES_MAX, TRANSACTION_ITEMS_MAX, VALUE_BYTES_MAX};
use session::{ARGUMENT_OVERHEAD_BYTES, Dispatch, Session, Transaction, Watch};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::Instant;

/// The size of the large writes in flight at which further ones wait. The ringkv client would fail them as overloaded.
const WRITE_BYTES_MAX: usize = 64 << 20;
/// An upper bound on the bytes that a transaction on several keys needs per key, besides the key and its value.
const KEY_FRAMING_BYTES: usize = 64;
const NOT_ATOMIC: &str = "ERR the command exceeds 20,000 keys or 16.5 MiB, so it cannot be atomic; split it, or start \
    the proxy with --multi-key per-key";

/// The order in which the commands of one connection take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PipelineOrder {
    /// All commands take effect in the order sent, as in Redis.
    Strict,
    /// Only the commands on one key do. This is faster, but another client may see a later write before an earlier one.
    PerKey,
}

/// The guarantee of `MGET`, `MSET`, `EXISTS`, `TOUCH`, `DEL` and `UNLINK` outside `MULTI`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum MultiKey {
    /// Each command is atomic. One that does not fit into a transaction is refused.
    Atomic,
    /// Each key is read or written by itself. This is cheaper, but a reader may see half of a write.
    PerKey,
}

/// The settings of a [`Cluster`].
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// A reply whose values exceed both this size and the largest value, 16 MiB, is replaced by an error.
    pub max_reply_bytes: usize,
    /// Limit on the time of a call, and on the time for which a pipeline that writes waits for its next reply.
    pub timeout: Duration,
    /// The order of a connection's commands.
    pub order: PipelineOrder,
    /// The guarantee of the commands on several keys.
    pub multi_key: MultiKey,
    /// Whether clients may run Lua scripts.
    pub allows_scripts: bool,
}

/// One worker's backend for a ringkv cluster.
pub struct Cluster {
    databases: Databases,
    settings: Settings,
    coordination: Arc<Coordination>,
    metrics: Metrics,
    /// The token under which the backend's commands run.
    owner: Owner,
    /// The tenant of that token.
    pub(crate) tenant: Tenant,
    pub(crate) revocation: users::Revocation,
    short_runs: tokio::sync::Mutex<lua::ShortRuns>,
    /// Set if the cluster is secured, and this is the backend with the proxy's own token.
    pub users: Option<Users>,
}

/// The state that the backends of all workers share.
pub struct Coordination {
    /// One permit per byte of the large writes that may be in flight.
    write_bytes: Arc<Permits>,
    /// The permits for sweeps of a whole database, and for `SCAN`, which should not wait for those.
    sweeps: [Arc<Permits>; 2],
    /// The threads for scripts that run outside the workers, within the medium and within the full limits.
    medium_runs: Arc<lua::Threads>,
    long_runs: Arc<lua::Threads>,
    scripts: Mutex<script::Cache>,
    groups: Groups,
    cursors: Mutex<Cursors>,
}

impl MultiKey {
    /// Returns whether `op` has several keys, and they must be read or written together.
    fn covers(self, op: &Op) -> bool {
        self == MultiKey::Atomic && op.keys().nth(1).is_some()
    }

    /// Returns whether `op` must be atomic, and is too large for that. Other kinds of commands check their own limits.
    fn refuses(self, op: &Op) -> bool {
        self.covers(op)
            && (op.is_lookup() || matches!(op, Op::Set(_) | Op::Remove(_)))
            && (op.keys().count() > TRANSACTION_ITEMS_MAX || transaction_bytes(op) > COMMAND_BYTES_MAX)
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
            write_bytes: Permits::new(WRITE_BYTES_MAX),
            sweeps: [sweep::CONCURRENT_MAX; 2].map(Permits::new),
            medium_runs: Arc::default(),
            long_runs: Arc::default(),
            scripts: Mutex::default(),
            groups: Groups::default(),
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

impl Job {
    /// Returns the keys of a command or a transaction, including the watched ones.
    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (ops, watches): (&[Op], &[Rc<Watch>]) = match self {
            Job::Op(op) => (std::slice::from_ref(op), &[]),
            Job::Exec(transaction) => (&transaction.ops, &transaction.watches),
            _ => (&[], &[]),
        };
        ops.iter().flat_map(Op::keys).chain(watches.iter().map(|watch| &watch.key))
    }

    fn may_write(&self) -> bool {
        match self {
            Job::Op(op) => !op.is_read(),
            Job::Exec(_) => true,
            Job::Sweep(sweep) => matches!(**sweep, Sweep::Flush | Sweep::FlushAll),
            Job::Watch(_) | Job::Select => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting,
    /// The last batch that has considered the job has taken it.
    Batched,
    Answered,
}

/// A job in a pipeline.
#[derive(Debug)]
struct Queued {
    job: Job,
    /// The name of the command, padded with spaces.
    name: [u8; 12],
    slot: ReplySlot,
    database: u8,
    stage: Cell<Stage>,
}

impl Queued {
    fn new(job: Job, given_name: &[u8], slot: ReplySlot, database: u8) -> Queued {
        let mut name = [b' '; 12];
        let bytes = given_name.len().min(12);
        name[..bytes].copy_from_slice(&given_name[..bytes]);
        Queued { job, name, slot, database, stage: Cell::new(Stage::Waiting) }
    }
}

/// The client for which jobs run, with the database and the protocol version that it had selected for them.
#[derive(Clone, Copy)]
struct Caller<'a> {
    cluster: &'a Rc<Cluster>,
    outbox: &'a Outbox,
    outage: &'a Outage,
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
            owner: None,
            tenant: Tenant::CLUSTER,
            revocation: Default::default(),
            short_runs: Default::default(),
            users,
        })
    }

    /// Returns a backend with the same settings that uses `client`, whose token has the hash `token`.
    fn with_client(&self, client: Client, token: TokenHash) -> Rc<Cluster> {
        Rc::new(Cluster {
            databases: self.databases.with_client(client),
            settings: self.settings,
            coordination: self.coordination.clone(),
            metrics: self.metrics.clone(),
            owner: Some(token.0),
            tenant: Tenant::from_id(u64::from_le_bytes(std::array::from_fn(|at| token.0[at]))),
            revocation: Default::default(),
            short_runs: Default::default(),
            users: None,
        })
    }

    fn scripts(&self) -> Scripts<'_> {
        Scripts { cache: &self.coordination.scripts, is_allowed: self.settings.allows_scripts, owner: self.owner }
    }

    /// Creates an empty pipeline whose replies are encoded in `version`.
    pub fn pipeline(self: &Rc<Cluster>, version: Version) -> Pipeline {
        Pipeline { cluster: self.clone(), jobs: Vec::new(), outage: None, version, now_ms: now_ms() }
    }

    /// Waits until a write of `bytes` may be sent.
    async fn admit_write(&self, bytes: usize) -> Option<Permit> {
        match bytes {
            0..=SMALL_BYTES => None,
            _ => Some(self.coordination.write_bytes.acquire(self.tenant, bytes).await),
        }
    }
}

impl Caller<'_> {
    fn context(self) -> Context {
        Context { version: self.version, now_ms: now_ms() }
    }

    fn reply(self, queued: &Queued, result: Result<&[u8], &Failure>) {
        queued.stage.set(Stage::Answered);
        if let Job::Watch(watches) = &queued.job {
            watches.iter().for_each(|watch| watch.was_tried.set(true));
        }
        match result {
            Ok(reply) => self.outbox.complete(queued.slot, Reply::Complete(reply)),
            Err(failure) => {
                let text = failure.text_for(queued.name.trim_ascii_end());
                self.outbox.complete(queued.slot, Reply::Complete(&write::error_reply(&text)));
            }
        }
    }

    /// Returns whether a call that was made at `started` has had the time to fail by its timeout.
    fn is_late(self, started: Instant) -> bool {
        started.elapsed() >= self.cluster.settings.timeout / 8 * 7
    }

    fn is_strict(self) -> bool {
        self.cluster.settings.order == PipelineOrder::Strict
    }

    /// Runs the first of `jobs`, which has no reply yet, together with those that fit into its batch.
    async fn run_next(self, jobs: &[Queued]) {
        let is_batched =
            |next: &&Queued| next.database == self.database && matches!(next.job, Job::Op(_) | Job::Exec(_));
        let jobs = &jobs[..jobs.iter().take_while(is_batched).count().max(1)];
        let databases = &self.cluster.databases;
        let Queued { job, .. } = &jobs[0];
        let started = Instant::now();
        let ok = || b"+OK\r\n".to_vec();
        // Boxing keeps the future of a pipeline small.
        let result = match job {
            _ if self.outage.is_total() => Err(Outage::FAILURE),
            Job::Op(_) | Job::Exec(_) => {
                let fits = |database: &Database| {
                    database.is_strong() || jobs.iter().all(|next| database.check(&next.job).is_ok())
                };
                match databases.open_for(self.database, fits).await {
                    Ok(database) => return self.run_batch(jobs, &database).await,
                    Err(failure) => Err(failure),
                }
            }
            Job::Select => databases.open(self.database).await.map(|_| ok()),
            Job::Watch(watches) => {
                let watch = async |database: &Database| watch::record(self, database, watches).await;
                Box::pin(databases.with(self.database, watch)).await.map(|()| ok())
            }
            Job::Sweep(sweep) => Box::pin(sweep::run(sweep, self)).await,
        };
        let is_new_failure = result.as_ref().is_err_and(Failure::is_transient) && !self.outage.is_total();
        if is_new_failure && (self.is_strict() || self.is_late(started)) {
            self.outage.record_total();
        }
        let unanswered = jobs.iter().filter(|next| next.stage.get() != Stage::Answered);
        unanswered.for_each(|next| self.reply(next, result.as_deref()));
    }

    /// Runs the first batch of `jobs`.
    ///
    /// If the keyspace was dropped and has a successor, the proxy switches to it. The jobs stay without a reply, and so
    /// run there, only if no write can have been applied before the drop.
    async fn run_batch(self, jobs: &[Queued], database: &Rc<Database>) {
        self.refuse(jobs, database);
        if jobs[0].stage.get() == Stage::Answered {
            return;
        }
        let rules = Rules {
            is_memory_short: self.outbox.pressure() > Pressure::Low,
            window_values: self.outbox.value_sizes.get().window_values(),
            may_pass: self.outbox.has_room_out_of_order(),
            // An eventual keyspace has no transactions.
            multi_key: if database.is_strong() { self.cluster.settings.multi_key } else { MultiKey::PerKey },
        };
        let (batch, jobs) = match self.cluster.settings.order {
            PipelineOrder::Strict if database.is_strong() => batch::next_in_order(jobs, rules),
            PipelineOrder::Strict => batch::next(&jobs[..1], rules),
            PipelineOrder::PerKey => batch::next(jobs, rules),
        };
        let started = Instant::now();
        let (reader, writes) = batch.run(self, database).await;
        if (reader.found_keyspace_dropped() || writes.found_keyspace_dropped())
            && let Ok(successor) = Box::pin(self.cluster.databases.reopen(self.database)).await
            && successor.id != database.id
            && writes.had_no_effect()
        {
            return;
        }
        let (failed, has_succeeded) = self.answer(jobs, (reader, writes), started).await;
        // Nothing may yield since the last reply: the connection clears the record when it finds all commands answered.
        // In strict order, no command may take effect without an earlier one, or before one that may still be applied.
        match !failed.is_empty() && (self.is_strict() || self.is_late(started)) {
            true if has_succeeded && !self.is_strict() => {
                self.outage.record_keys(database, failed.into_iter().flat_map(Job::keys))
            }
            true => self.outage.record_total(),
            false => {}
        }
    }

    /// Writes the replies to the batch among `jobs`. Returns the jobs that have failed for a transient cause, and
    /// whether any has succeeded that needed the cluster.
    ///
    /// A job that needs further values has had no effect, and may stay for a later batch: if the outbox has no room for
    /// a reply that is ahead of others, if the batch has already taken its timeout, or after a failure in strict order.
    async fn answer<'j>(
        self,
        jobs: &'j [Queued],
        (mut reader, mut writes): (Reader<'_>, WriteResults<'_>),
        started: Instant,
    ) -> (Vec<&'j Job>, bool) {
        let mut out = Vec::new();
        let mut failed = Vec::new();
        let mut has_succeeded = false;
        let mut is_ahead = false;
        let mut postpones = false;
        for (at, queued @ Queued { job, slot, stage, .. }) in jobs.iter().enumerate() {
            if stage.get() != Stage::Batched {
                is_ahead |= stage.get() == Stage::Waiting;
                continue;
            }
            // Once a job stays, all later ones do: the reader is a cursor, and the jobs of a block stay together.
            let mut stays = |needs_call: bool| {
                postpones |= is_ahead && !self.outbox.has_room_out_of_order();
                postpones |= needs_call && at > 0 && self.is_late(started);
                postpones |= needs_call && self.is_strict() && !failed.is_empty();
                postpones
            };
            let result = match job {
                Job::Op(op @ (Op::Set(_) | Op::Remove(_))) if writes.is_per_key(op) => writes.write_reply(op, &mut out),
                Job::Op(op) if op.is_lookup() && stays(reader.needs_fetch()) => continue,
                Job::Op(Op::Read(_, View::Value)) if reader.try_complete_get(*slot) => {
                    stage.set(Stage::Answered);
                    has_succeeded = true;
                    continue;
                }
                Job::Op(op) if op.is_lookup() => reader.write_reply(op, self, &mut out).await,
                _ if writes.next_block_needs_values(matches!(job, Job::Exec(_))) && stays(true) => {
                    writes.skip_block_job();
                    continue;
                }
                _ => writes.write_block_reply(self, matches!(job, Job::Exec(_)), &mut out).await,
            };
            match result.map_err(|text| Failure::Text(text.into())) {
                Ok(()) => {
                    has_succeeded |= job.keys().next().is_some();
                    self.reply(queued, Ok(&out));
                }
                Err(failure) => {
                    failed.extend(failure.is_transient().then_some(job));
                    self.reply(queued, Err(&failure));
                }
            }
            out.clear();
            out.shrink_to(SMALL_BYTES);
        }
        (failed, has_succeeded)
    }

    /// Answers the `jobs` that the keyspace of `database` cannot run, or whose shards have timed out.
    fn refuse(self, jobs: &[Queued], database: &Database) {
        let has_outage = self.outage.is_recorded();
        if database.is_strong() && !has_outage {
            return;
        }
        for next in jobs.iter().filter(|next| next.stage.get() != Stage::Answered) {
            if let Err(failure) = database.check(&next.job) {
                self.reply(next, Err(&failure));
            } else if has_outage && self.outage.covers(database, next.job.keys()) {
                self.reply(next, Err(&Outage::FAILURE));
            }
        }
    }
}

/// Commands that were read together from one client, in order.
pub struct Pipeline {
    cluster: Rc<Cluster>,
    jobs: Vec<Queued>,
    /// The record of the client's session. It is set with the first job.
    outage: Option<Rc<Outage>>,
    version: Version,
    /// The time at which the commands were read, in ms since the Unix epoch.
    now_ms: i64,
}

impl Pipeline {
    /// Queues `command` and reserves its reply slot in `outbox`.
    ///
    /// A command that is invalid, or that changes only the client's `session`, gets its reply at once instead.
    pub fn push(&mut self, command: &Command<'_>, session: &mut Session, outbox: &Rc<Outbox>) {
        let has_memory = outbox.pressure() < Pressure::Full;
        match session.dispatch(command.args(), self.cluster.scripts(), self.now_ms, has_memory) {
            Ok(Dispatch::Run(Job::Op(Op::Reply(reply)))) => outbox.push_reply(&reply),
            Ok(Dispatch::Run(Job::Op(op))) if self.cluster.settings.multi_key.refuses(&op) => {
                outbox.push_reply(&write::error_reply(NOT_ATOMIC));
            }
            Ok(Dispatch::Run(job)) => {
                if let Job::Exec(transaction) = &job {
                    outbox.add_request(transaction.bytes);
                } else if command.args().len() > batch::KEYS_PER_CALL_MAX {
                    outbox.add_request(command.args().len() * ARGUMENT_OVERHEAD_BYTES);
                }
                self.outage.get_or_insert_with(|| session.outage.clone());
                // The reader applies the window when it fetches the values, so the slot takes no share of it.
                self.jobs.push(Queued::new(job, command.name(), outbox.reserve(0), session.database));
            }
            Ok(Dispatch::Status(word)) => outbox.push_reply(format!("+{word}\r\n").as_bytes()),
            Err(text) => outbox.push_reply(&write::error_reply(&text)),
        }
    }

    /// Spawns a local task that executes the queued commands and fills their reply slots in `outbox`. The task ends if
    /// the outbox closes.
    pub fn send(mut self, outbox: &Rc<Outbox>) {
        let Some(outage) = self.outage.take() else { return };
        self.cluster.metrics.pipelines.inc();
        outbox.abort_on_close(spawn_local(self.run(outbox.clone(), outage)).abort_handle());
    }

    /// Runs one batch at a time, so that a command sees the effects of earlier batches.
    async fn run(self, outbox: Rc<Outbox>, outage: Rc<Outage>) {
        let mut jobs = &self.jobs[..];
        let Pipeline { cluster, version, .. } = &self;
        // A client that gives up repeats its whole pipeline. That harms nothing unless a command changes a key.
        let has_deadline = jobs.iter().any(|next| next.job.may_write() && !matches!(next.job, Job::Sweep(_)));
        while let Some((first, rest)) = jobs.split_first() {
            if first.stage.get() == Stage::Answered {
                jobs = rest;
                continue;
            }
            let caller =
                Caller { cluster, outbox: &outbox, outage: &outage, version: *version, database: first.database };
            tokio::select! {
                biased;
                () = caller.run_next(jobs) => {}
                () = deadline::expiry(caller), if has_deadline => deadline::give_up(caller, jobs),
            }
        }
    }
}
