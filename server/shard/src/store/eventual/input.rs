//! Turns requests and messages into steps. A *job* waits while the store is overloaded, and while its keys are read.
//!
//! Every write and every merge reads its keys first. Jobs wait for the disk independently of each other, so a slow key
//! does not hold up its shard.

use super::objects::{Objects, size};
use super::{EventualTaskResult, Machine, TOMBSTONE_BYTES, Token};
use crate::metrics::Operation;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::EventualHandler;
use crate::store::meter::Access;
use crate::store::net::ReplyTo;
use crate::store::shard_state::ReplicaKey;
use bytes::Bytes;
use ringkv_core::eventual::{ClientRequest, Input, Local};
use ringkv_core::share::{FairQueue, Shares, Tenant};
use ringkv_wire::eventual::peer::{Body, HINT_HOLDER, Message};
use ringkv_wire::eventual::request::{Operations, Request};
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::status::Status;

/// Size of the objects after which one step reads no further keys.
pub(super) const STEP_BYTES: usize = 1 << 20;
/// Maximum number of jobs of one lane that read from the disk at the same time.
const LOADS_MAX: usize = 16;
/// The bytes that a job counts besides its message.
const JOB_OVERHEAD_BYTES: usize = 256;
/// Interval at which queued writes check whether the WAL or the memtables have room again, ns.
const POLL_NS: u64 = 1_000_000;

/// An input for one replica, or for the hints.
pub(crate) struct Job {
    key: ReplicaKey,
    input: Input<Token>,
    /// The size of the message.
    bytes: usize,
}

/// The queues, in the order in which they run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    /// Messages without keys, mostly replies. They never wait.
    Control,
    Read,
    /// Jobs that add objects. They wait for the group commit window and the write throttle.
    Write,
}

impl Job {
    fn tenant(&self) -> Tenant {
        if let Input::Client(client) = &self.input { client.token.reply_to.tenant } else { Tenant::CLUSTER }
    }

    fn lane(&self) -> Lane {
        match self.input.key(0) {
            _ if self.input.adds_objects() => Lane::Write,
            Some(_) => Lane::Read,
            None => Lane::Control,
        }
    }
}

pub(super) struct Queues {
    jobs: [FairQueue<Job>; 3],
    /// The size of the jobs that are queued or are reading.
    bytes: Shares,
    /// The number of jobs of each lane that are reading from the disk.
    loads: [usize; 3],
    /// The time until which the write throttle holds back writes, boot ns.
    pub resume_ns: u64,
    /// The time at which a queued job may be able to run, boot ns.
    pub due_ns: u64,
    /// Writes wait for the group commit window, whose deadline wakes the event loop.
    is_held: bool,
}

impl Default for Queues {
    fn default() -> Queues {
        let (jobs, bytes) = Default::default();
        Queues { jobs, bytes, loads: [0; 3], resume_ns: 0, due_ns: u64::MAX, is_held: false }
    }
}

impl EventualHandler<'_> {
    /// Handles a client's request. Returns whether it was a get that is answered already, and so needs no other stage.
    pub(crate) fn on_eventual_request(&mut self, now: Now, reply_to: ReplyTo, body: Bytes) -> bool {
        let is_served = self.health.monitor.is_fit() && self.get_in_place(now, reply_to, &body).is_some();
        if !is_served {
            self.queue_request(now, reply_to, body);
        }
        is_served
    }

    fn queue_request(&mut self, now: Now, reply_to: ReplyTo, body: Bytes) {
        let bytes = body.len() + JOB_OVERHEAD_BYTES;
        let Ok(request) = Request::decode(body) else { return self.replies().reject(reply_to, Status::Malformed) };
        let op = self.count_eventual_request(&request);
        let reply_to = self.net.charge(reply_to, bytes);
        let writes = if let Operations::Update(updates) = &request.operations { updates.len() } else { 0 };
        let header = request.header;
        let token = Token { reply_to: ReplyTo { op, ..reply_to }, bytes, writes };
        self.eventual.open_writes += writes;
        self.wal.writes.count_writes(writes);
        self.eventual.request_bytes.add(reply_to.tenant, bytes);
        let state = self.shards.eventual.get(&header.shard).filter(|state| state.replica.replica().is_some());
        let status = match state.filter(|state| state.generation == header.generation) {
            _ if self.env.failed.is_some() => Status::StoreFailed,
            _ if self.env.is_awaiting_reset() => Status::Starting,
            _ if self.net.is_overdue(now, reply_to.conn, &header) => Status::Expired,
            // Each client answers these by trying another owner, and then stays with that one. The fitter owner may be
            // missing from an old map, and the client would then end at an owner that cannot reach a quorum.
            Some(_) if self.should_decline(&request) => match self.env.map.shard(header.shard) {
                Some(shard) if header.epoch < shard.revision => Status::Moved,
                _ => Status::Starting,
            },
            Some(state) => {
                let opened_ns = self.net.conns.opened_ns(reply_to.conn);
                let request = ClientRequest::new(token, request, now, opened_ns, self.env.commit_time);
                let key = state.key();
                let input = Input::Client(request);
                return self.queue_job(Job { key, input, bytes });
            }
            None if self.shards.slot(header.shard).is_some() => Status::WrongMode,
            None => Status::Moved,
        };
        self.send_eventual_reply(header.shard, token, Err(status));
    }

    /// Returns whether this store is unfit or reaches no majority of the owners, and the client should try the other
    /// owners first.
    ///
    /// The client may reach none of them, or may have chosen this replica. It is therefore served once it has been
    /// declined once for each of the others.
    fn should_decline(&self, request: &Request) -> bool {
        let monitor = &self.health.monitor;
        // These have no coordinator. A backup asks each owner only once.
        let is_for_replica = matches!(request.operations, Operations::Inspect(_) | Operations::Scan(_));
        if (monitor.is_fit() && self.env.unfit_peers.is_empty()) || is_for_replica {
            return false;
        }
        let Some(shard) = self.env.map.shard(request.header.shard) else { return false };
        let has_untried_owner = usize::from(request.header.attempt) + 1 < shard.replicas.len();
        // A newcomer neither coordinates nor counts toward the majority before its move ends.
        has_untried_owner && monitor.has_fitter_owner(shard.previous().map(|owner| owner.store))
    }

    /// Counts the keys of a request for the load of its replica, if the store has one. Returns the request's kind.
    fn count_eventual_request(&mut self, request: &Request) -> Operation {
        let (op, access, reads, updates): (_, _, &[_], &[_]) = match &request.operations {
            Operations::Get(keys) => (Operation::EventualRead, Access::Read, keys, &[]),
            Operations::Update(updates) => (Operation::EventualWrite, Access::Write, &[], updates),
            Operations::Inspect(_) | Operations::Scan(_) => return Operation::Other,
        };
        self.eventual.keys_read += reads.len() as u64;
        if let Some(state) = self.shards.eventual.get_mut(&request.header.shard) {
            let keys = reads.iter().chain(updates.iter().map(|(key, _)| key)).map(|key| (request.keyspace, &key[..]));
            self.meter.count_accesses((state.shard, &mut state.meter), access, reads.len() + updates.len(), keys);
        }
        op
    }

    /// Queues a peer's message, whose encoded size is `bytes`.
    pub(crate) fn on_replication_message(&mut self, from: StoreId, message: Message, bytes: usize) {
        if matches!(message.body, Body::Summary(_) | Body::Leaves(_) | Body::Page { .. }) {
            self.eventual.effects.counters.pull_bytes_received += bytes as u64;
        }
        self.queue_message(from, message, bytes);
    }

    pub(super) fn queue_message(&mut self, from: StoreId, message: Message, bytes: usize) {
        let key = match self.shards.eventual.get(&ShardId::HINTS) {
            Some(hints) if message.to == HINT_HOLDER => hints.key(),
            _ => ReplicaKey { shard: message.shard, id: message.to },
        };
        self.queue_job(Job { key, input: Input::Peer(from, message), bytes: bytes + JOB_OVERHEAD_BYTES });
    }

    fn queue_job(&mut self, job: Job) {
        let lane = job.lane();
        let tenant = job.tenant();
        let is_client = matches!(job.input, Input::Client(_));
        let is_full =
            !self.eventual.queues.bytes.admits(tenant, self.env.buffer_bytes() / if is_client { 8 } else { 2 });
        if self.eventual.is_stopped {
            self.refuse_job(job, Status::StoreFailed);
        } else if (is_full && lane != Lane::Control)
            || (is_client && lane == Lane::Write && !self.admit_client_write(&job))
        {
            self.refuse_job(job, Status::Busy);
        } else {
            self.wal.writes.add_bytes(if lane == Lane::Write { job.bytes } else { 0 });
            let queues = &mut self.eventual.queues;
            queues.bytes.add(tenant, job.bytes);
            queues.jobs[lane as usize].push(tenant, 0, job);
            queues.due_ns = 0;
        }
    }

    /// Returns whether the memtables have room for a client's write, and no other tenant has priority.
    fn admit_client_write(&mut self, job: &Job) -> bool {
        let now_ns = self.env.timing.iteration_start().boot_ns;
        let write_priority = &mut self.wal.write_priority;
        if write_priority.must_yield(now_ns, (job.tenant(), job.key.shard), job.bytes) {
            return false;
        }
        let has_room = self.env.admit_write(job.bytes);
        if !has_room {
            write_priority.on_overload(now_ns, job.tenant(), None);
        }
        has_room
    }

    fn refuse_job(&mut self, Job { key, input, .. }: Job, status: Status) {
        match input {
            Input::Client(client) => self.send_eventual_reply(key.shard, client.token, Err(status)),
            Input::Peer(store, Message { shard, from, to, id, body, .. }) => {
                let is_pull = matches!(body, Body::Begin { .. } | Body::GetLeaves { .. } | Body::Fetch { .. });
                let is_request = is_pull || matches!(body, Body::Replicate(_) | Body::Hint { .. } | Body::Compare(_));
                if is_request && id != 0 && store != self.env.config.id {
                    let refusal = Message { shard, from: to, to: from, id, body: Body::Refused, stale_revision: 0 };
                    self.send_replication(store, refusal);
                }
            }
        }
    }

    /// Refuses all queued jobs.
    pub(super) fn refuse_queued_jobs(&mut self, status: Status) {
        let mut queued = std::mem::take(&mut self.eventual.queues.jobs);
        while let Some(job) = queued.iter_mut().find_map(FairQueue::pop) {
            self.eventual.queues.bytes.remove(job.tenant(), job.bytes);
            self.refuse_job(job, status);
        }
    }

    pub(super) fn run_queued_jobs(&mut self, now: Now) {
        let queues = &mut self.eventual.queues;
        if now.boot_ns < queues.due_ns && !std::mem::take(&mut queues.is_held) {
            return;
        }
        self.eventual.queues.due_ns = u64::MAX;
        for lane in [Lane::Control, Lane::Read, Lane::Write] {
            let queue = lane as usize;
            // Only the end of a load makes room for the next one, and it wakes the queues.
            while self.eventual.queues.loads[queue] < LOADS_MAX && !self.eventual.queues.jobs[queue].is_empty() {
                let queues = &mut self.eventual.queues;
                if lane == Lane::Write && self.wal.writes.has_held() && now.boot_ns < self.wal.writes.next_release_ns()
                {
                    queues.is_held = true;
                    break;
                }
                let is_overloaded = lane == Lane::Write
                    && queues.resume_ns <= now.boot_ns
                    && (self.wal.is_backlogged(&self.env.config.limits)
                        || !self.env.admit_write(queues.jobs[queue].front().map_or(0, |job| job.bytes)));
                let resume_ns = queues.resume_ns.max(if is_overloaded { now.boot_ns + POLL_NS } else { 0 });
                if lane == Lane::Write && resume_ns > now.boot_ns && !self.wal.is_disk_full() {
                    queues.due_ns = queues.due_ns.min(resume_ns);
                    break;
                }
                let Some(job) = queues.jobs[queue].pop() else { break };
                self.run_job(now, job, Vec::new());
            }
        }
    }

    /// Steps the job's replica if the job's first keys are in memory or in `loaded`. Otherwise reads them from disk.
    fn run_job(&mut self, now: Now, mut job: Job, loaded: Vec<Local>) {
        // The client may have repeated the write elsewhere and deleted the key since. The write would bring it back.
        let is_abandoned =
            matches!(&job.input, Input::Client(client) if !self.net.conns.is_open(client.token.reply_to.conn));
        // A small request can make its replica hold large objects until other nodes have answered.
        let tenant = job.tenant();
        let limit = self.eventual.queues.bytes.total() + self.env.buffer_bytes() / 4;
        let lacks_memory = matches!(job.input, Input::Client(_)) && !self.eventual.request_bytes.admits(tenant, limit);
        let state = self.shards.eventual.get(&job.key.shard).filter(|state| state.key() == job.key);
        let state = match state.filter(|state| !state.replica.is_retiring) {
            _ if self.eventual.is_stopped => Err(Status::StoreFailed),
            _ if self.wal.is_low_on_space() && job.input.adds_data() => Err(Status::DiskFull),
            _ if is_abandoned => Err(Status::Expired),
            _ if lacks_memory => Err(Status::Busy),
            state => state.ok_or(Status::Moved),
        };
        let locals = match state.map(|state| (state, Objects::of(&state.tree, &job.input, loaded))) {
            Ok((_, objects)) if objects.is_complete() => objects.locals,
            Ok((state, objects)) => {
                let tree = state.tree.clone();
                let index = state.replica.journal().sealed_index();
                self.eventual.queues.loads[job.lane() as usize] += 1;
                let is_for_client = matches!(job.input, Input::Client(_));
                let task = async move {
                    let (locals, misses) = objects.load(&tree, &job.input).await;
                    TaskResult::Eventual(Box::new(EventualTaskResult::Loaded { job, index, locals, misses }))
                };
                return if is_for_client { self.env.spawn_read(task) } else { self.env.spawn(task) };
            }
            Err(status) => {
                self.eventual.queues.bytes.remove(tenant, job.bytes);
                return self.refuse_job(job, status);
            }
        };
        if self.wal.is_disk_full() && job.input.adds_objects() && !self.fits_into_full_wal(&job, &locals) {
            self.eventual.queues.bytes.remove(tenant, job.bytes);
            return self.refuse_job(job, Status::DiskFull);
        }
        if let Input::Client(client) = &mut job.input {
            let read_bytes: usize = locals.iter().map(size).sum();
            client.token.bytes += read_bytes;
            self.eventual.request_bytes.add(tenant, read_bytes);
        }
        let Job { key, input, bytes } = job;
        let rest = self.step_machine(now, key.shard, |machine, cx| match (machine, input) {
            (Machine::Replica(replica), input) => replica.step(cx, input, locals),
            (Machine::Hints(hints), Input::Peer(store, message)) => {
                hints.on_message(cx, store, message);
                None
            }
            (Machine::Hints(_), Input::Client(_)) => None,
        });
        let queues = &mut self.eventual.queues;
        match rest.flatten() {
            Some(input) => {
                queues.jobs[Lane::Write as usize].push_front(tenant, 0, Job { key, input, bytes });
                queues.due_ns = 0;
            }
            None => queues.bytes.remove(tenant, bytes),
        }
    }

    /// Returns whether the last segment of the WAL and the memtables can take what `job` may write. A removal logs the
    /// rest of its object again.
    fn fits_into_full_wal(&self, job: &Job, locals: &[Local]) -> bool {
        let bytes = job.bytes + locals.iter().map(|local| TOMBSTONE_BYTES + size(local)).sum::<usize>();
        self.wal.has_room(&self.env.config.limits, bytes, false) && !self.env.is_write_stalled()
    }

    /// Continues a job whose keys reflect its replica's log at least up to `index`.
    pub(super) fn on_job_loaded(&mut self, now: Now, job: Job, index: u64, mut locals: Vec<Local>, misses: u64) {
        self.counters.reads_from_disk += if job.lane() == Lane::Read { misses } else { 0 };
        self.eventual.queues.loads[job.lane() as usize] -= 1;
        self.eventual.queues.due_ns = 0;
        // A key that has changed since then is found in a memtable, unless a flush has moved it to a table.
        if self.shards.eventual.get(&job.key.shard).is_some_and(|state| state.tree.levels().flushed_index() > index) {
            locals.clear();
        }
        self.run_job(now, job, locals);
    }
}
