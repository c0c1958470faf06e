//! Serves the long polls of watches from the change logs (`docs/design/requests.md`).
//!
//! A confirmed poll is in one of four places until it gets its reply: *ready* to run, reading the disk in a task,
//! *delayed* by an obstacle that soon passes, or *parked* at the end of its log. Each run checks the poll again.

mod parked;

use self::parked::Parked;
use crate::host::StoreDisk;
use crate::store::consensus::requests::lookup::PendingRead;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::QueryHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::change_log::{ChangeLog, Collector, RecordKey};
use ringkv_core::share::{FairQueue, Shares};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{Lookup, LookupKey, Tree};
use ringkv_wire::ids::{Generation, KeyspaceId, Now, ShardId};
use ringkv_wire::msg::client::{ReadBasis, StatusHeader};
use ringkv_wire::msg::query::Query;
use ringkv_wire::msg::watch::{PollReply, PollRequest};
use ringkv_wire::status::Status;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Maximum memory of the polls that a store holds. Further polls are rejected as busy.
const HELD_BYTES_MAX: usize = 16 << 20;
/// The memory of a poll without its payload. It also stands for the cost of running a poll.
const POLL_BYTES: usize = 256;
/// An iteration runs no further poll once it has spent this much; see [`Collector::cost_bytes`].
const ITERATION_COST_BYTES: usize = 256 << 10;
/// Maximum number of tasks that read records from disk. Each holds one reply.
const DISK_TASKS_MAX: usize = 4;
/// Unsent bytes on a connection above which its polls are delayed. Gets are rejected only far above it.
const BACKLOG_BYTES_MAX: usize = 1 << 20;
/// The interval at which delayed polls run again, ns.
const DELAY_NS: u64 = 5_000_000;
/// A poll waits for at most this fraction of the retention, so that an idle watcher's cursor stays within it.
const WAITS_PER_RETENTION: u64 = 4;

/// The polls that a store holds.
#[derive(Default)]
pub(crate) struct Watches {
    ready: FairQueue<Poll>,
    delayed: Vec<Poll>,
    /// The time at which the delayed polls run again, boot ns.
    delayed_until_ns: u64,
    parked: BTreeMap<(ShardId, KeyspaceId), Parked>,
    disk_tasks: usize,
    /// The memory of all polls.
    held_bytes: Shares,
}

struct Poll {
    reply_to: ReplyTo,
    shard: ShardId,
    generation: Generation,
    keyspace: KeyspaceId,
    /// The epoch of the client's map.
    epoch: u64,
    /// Its `from` advances over the records that have no match.
    request: PollRequest,
    /// The time by which the client expects a reply, boot ns.
    deadline_ns: u64,
    bytes: usize,
}

/// The result of a task that has read records from disk.
pub(crate) struct RecordsRead {
    poll: Poll,
    result: Result<PollReply, StorageError>,
}

/// The reason for which a poll cannot read its log.
enum Obstacle {
    Rejected(Status),
    Answered(PollReply),
    /// The store's map or the shard's change logs are about to be updated.
    Behind,
}

impl Watches {
    /// Returns the time at which a poll needs the next iteration, boot ns.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        if !self.ready.is_empty() {
            return 0;
        }
        let delayed = (!self.delayed.is_empty()).then_some(self.delayed_until_ns);
        self.parked.values().map(Parked::next_deadline_ns).chain(delayed).min().unwrap_or(u64::MAX)
    }
}

impl QueryHandler<'_> {
    /// Accepts a confirmed poll. It runs at the end of the iteration.
    pub(super) fn serve_watch(&mut self, slot: Slot, read: PendingRead, header: StatusHeader, query: Query) {
        let reply_to = read.reply_to;
        let bytes = POLL_BYTES + query.payload.len();
        if !self.queries.watches.held_bytes.admits(reply_to.tenant, HELD_BYTES_MAX) {
            return self.replies().reject_with(reply_to, StatusHeader { status: Status::Busy, ..header });
        }
        // Copy the payload, so that the poll does not pin the whole receive buffer.
        let Ok(request) = PollRequest::decode(Bytes::copy_from_slice(&query.payload)) else {
            return self.replies().reject_with(reply_to, StatusHeader { status: Status::Malformed, ..header });
        };
        let state = &self.shards[slot];
        let Query { shard, keyspace, .. } = query;
        let retention_ms = state.replica.change_logs().get(keyspace).map_or(u64::MAX, |log| log.setting.retention_ms);
        let wait_ms = u64::from(read.wait_ms_max).min(retention_ms / WAITS_PER_RETENTION);
        let deadline_ns = reply_to.received_ns + wait_ms * 1_000_000;
        let generation = state.generation;
        let epoch = read.epoch;
        let poll = Poll { reply_to, shard, generation, keyspace, epoch, request, deadline_ns, bytes };
        // A leader that may have been paused knows neither the end of the log, nor that a cursor is invalid.
        if read.basis == ReadBasis::None && self.check_poll(&poll).is_err() {
            self.shards[slot].replica.reads.new[1].push(read);
            return self.shards.mark_dirty(slot);
        }
        poll.make_ready(&mut self.queries.watches.ready);
        self.queries.watches.held_bytes.add(reply_to.tenant, bytes);
        // Polls have their own limit, so that they cannot make the connection's other requests fail as busy.
        self.net.conns.remove_in_flight(reply_to.conn);
    }

    /// Runs the polls that can make progress. The event loop calls this after it has applied entries.
    pub(crate) fn run_watch_polls(&mut self, now: Now) {
        if self.queries.watches.held_bytes.total() == 0 {
            return;
        }
        self.wake_parked_polls(now);
        if now.boot_ns >= self.queries.watches.delayed_until_ns {
            let Watches { delayed, ready, .. } = &mut self.queries.watches;
            std::mem::take(delayed).into_iter().for_each(|poll| poll.make_ready(ready));
            self.queries.watches.delayed_until_ns = now.boot_ns + DELAY_NS;
        }
        let mut cost_bytes = 0;
        while cost_bytes < ITERATION_COST_BYTES
            && let Some(poll) = self.queries.watches.ready.pop()
        {
            cost_bytes += POLL_BYTES + self.run_poll(now, poll);
        }
    }

    /// Returns the shard and the log that `poll` may read.
    fn check_poll(&self, poll: &Poll) -> Result<(Slot, ChangeLog), Obstacle> {
        let slot = self
            .shards
            .leader_slot(self.env, poll.shard, poll.generation)
            .map_err(|(_, status)| Obstacle::Rejected(status))?;
        let state = &self.shards[slot];
        let PollRequest { since_epoch, from, .. } = &poll.request;
        state.check_keyspace(&self.env.map, poll.epoch, poll.keyspace).map_err(Obstacle::Rejected)?;
        let logs = state.replica.change_logs();
        let log = logs.get(poll.keyspace);
        let wanted = self.env.map.keyspace_by_id(poll.keyspace).and_then(|info| info.watch);
        let is_log_behind = self.env.map.epoch > logs.epoch()
            && wanted.map(|setting| setting.since_epoch) != log.map(|log| log.setting.since_epoch);
        // A running watch does not wait for the client's newer map, because its log is right for its cursor.
        let is_map_behind = poll.epoch > self.env.map.epoch.max(logs.epoch()) && (log.is_none() || *since_epoch == 0);
        if is_map_behind || (is_log_behind && wanted.is_some()) {
            return Err(Obstacle::Behind);
        }
        let log = log.filter(|_| !is_log_behind).ok_or(Obstacle::Answered(PollReply::Disabled))?;
        match since_epoch.cmp(&log.setting.since_epoch) {
            _ if *since_epoch == 0 => Err(Obstacle::Answered(log.reply_at_end())),
            Ordering::Less => Err(Obstacle::Answered(PollReply::Compacted)),
            // A confirmed leader has applied every record that any replica has reported.
            Ordering::Equal if *from <= log.end => Ok((slot, log)),
            _ => Err(Obstacle::Answered(PollReply::UnknownPosition)),
        }
    }

    fn on_obstacle(&mut self, now: Now, poll: Poll, obstacle: Obstacle) {
        match obstacle {
            Obstacle::Rejected(status) => self.end_poll(poll, Err(status)),
            Obstacle::Answered(reply) => self.end_poll(poll, Ok(reply)),
            Obstacle::Behind => {
                self.shards.slot(poll.shard).into_iter().for_each(|slot| self.raft().propose_watch_settings(now, slot));
                self.delay_poll(now, poll);
            }
        }
    }

    /// Runs `poll` as far as memory allows. Returns the cost of the records that it has read.
    fn run_poll(&mut self, now: Now, poll: Poll) -> usize {
        let (slot, log) = match self.check_poll(&poll) {
            Ok(found) => found,
            Err(obstacle) => {
                self.on_obstacle(now, poll, obstacle);
                return 0;
            }
        };
        if poll.request.from == log.end {
            self.park_poll(now, log, poll);
            return 0;
        }
        if self.net.conns.unsent_bytes(&self.env.host, poll.reply_to.conn) > BACKLOG_BYTES_MAX {
            self.delay_poll(now, poll);
            return 0;
        }
        let tree = self.shards[slot].tree.clone();
        let now_ms = self.shards[slot].replica.log_time_now(now);
        let mut collector = Collector::new(log, poll.request.range.clone(), poll.request.from, now_ms);
        while let Some(key) = collector.next_key()
            && get_cached(&tree, log.keyspace, &key, |stored| collector.push(stored))
        {}
        let cost_bytes = collector.cost_bytes();
        if collector.next_key().is_none() {
            self.on_collected(now, poll, collector.finish());
        } else if self.queries.watches.disk_tasks < DISK_TASKS_MAX {
            self.collect_from_disk(tree, poll, collector);
        } else {
            self.delay_poll(now, poll);
        }
        cost_bytes
    }

    fn collect_from_disk(&mut self, tree: Tree<StoreDisk>, poll: Poll, mut collector: Collector) {
        self.queries.watches.disk_tasks += 1;
        self.counters.watch_disk_reads += 1;
        let keyspace = poll.keyspace.change_log();
        let collect = async move {
            while let Some(key) = collector.next_key() {
                collector.push(tree.get(keyspace, &key).await?.as_ref().map(|stored| &stored.value[..]));
            }
            Ok(collector.finish())
        };
        self.env.spawn_scan(async move {
            let result = collect.await;
            TaskResult::RecordsRead(Box::new(RecordsRead { poll, result }))
        });
    }

    /// Handles the result of a task that has read records.
    pub(crate) fn on_records_read(&mut self, now: Now, RecordsRead { poll, result }: RecordsRead) {
        self.queries.watches.disk_tasks -= 1;
        self.queries.watches.delayed_until_ns = 0;
        // A repair or a dropped keyspace may have hidden records from the task.
        match (self.check_poll(&poll), result) {
            (Err(obstacle), _) => self.on_obstacle(now, poll, obstacle),
            (Ok(_), Ok(reply)) => self.on_collected(now, poll, reply),
            (Ok((slot, _)), Err(error)) => {
                // The client retries at the next leader or after the repair. `check_corruption` logs the error once.
                let is_repairable = error.is_corruption() && self.shards[slot].replica.has_peers();
                if !is_repairable {
                    tracing::error!(
                        "store {} cannot read the changes of shard {}: {error}; check the disk and `kvctl status`",
                        self.env.config.id,
                        poll.shard
                    );
                }
                self.counters.unreadable += 1;
                self.raft().check_corruption(slot);
                self.end_poll(poll, Err(if is_repairable { Status::Busy } else { Status::Unreadable }));
            }
        }
    }

    /// Sends `reply`, unless it has no changes and the poll may go on.
    fn on_collected(&mut self, now: Now, mut poll: Poll, reply: PollReply) {
        match reply {
            PollReply::Changes(changes) if changes.encoded.is_empty() && poll.may_wait(now) => {
                poll.request.from = changes.next;
                poll.make_ready(&mut self.queries.watches.ready);
            }
            reply => self.end_poll(poll, Ok(reply)),
        }
    }

    fn delay_poll(&mut self, now: Now, poll: Poll) {
        if now.boot_ns < poll.deadline_ns {
            self.queries.watches.delayed.push(poll)
        } else {
            self.end_poll(poll, Err(Status::Busy))
        }
    }

    fn end_poll(&mut self, poll: Poll, result: Result<PollReply, Status>) {
        self.queries.watches.held_bytes.remove(poll.reply_to.tenant, poll.bytes);
        self.net.conns.add_in_flight(poll.reply_to.conn, 1);
        let slot = self.shards.slot(poll.shard);
        let reply = match result {
            Ok(reply) => reply,
            Err(status) => return self.replies().reject_for(slot, poll.reply_to, status),
        };
        let header = self.replies().status_header(slot, Status::Ok);
        self.counters.watch_polls += 1;
        self.counters.watch_polls_compacted += u64::from(reply == PollReply::Compacted);
        let mut payload = Vec::new();
        reply.encode(&mut payload);
        self.replies().send_query_reply(poll.reply_to, header, &payload);
    }
}

impl Poll {
    fn make_ready(self, ready: &mut FairQueue<Poll>) {
        ready.push(self.reply_to.tenant, 0, self);
    }

    fn may_wait(&self, now: Now) -> bool {
        self.request.may_wait && now.boot_ns < self.deadline_ns
    }
}

/// Passes the value of `key` in the change log of `keyspace` to `on_value`. Returns `false` if that needs the disk.
fn get_cached(
    tree: &Tree<StoreDisk>,
    keyspace: KeyspaceId,
    key: &RecordKey,
    mut on_value: impl FnMut(Option<&[u8]>),
) -> bool {
    let mut is_cached = true;
    tree.reader().multi_get_cached([LookupKey::new(keyspace.change_log(), key)], |found| match found {
        Lookup::Found { value, .. } => on_value(Some(value)),
        Lookup::Absent => on_value(None),
        Lookup::NeedsIo => is_cached = false,
    });
    is_cached
}
