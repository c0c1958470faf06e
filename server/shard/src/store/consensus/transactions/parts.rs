//! Admits the parts that coordinators send, and reads the keys and ranges that a part needs from the leader alone.

use crate::host::StoreDisk;
use crate::store::consensus::apply::unreadable_keys;
use crate::store::consensus::requests::admission::{Candidate, Content};
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::TransactionHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::{ReplicaKey, ShardState, Slot};
use bytes::Bytes;
use ringkv_core::admission::Obstacle;
use ringkv_core::transaction::{Charge, Scan, ScannedRows, Usage, part_bytes};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{Lookup, LookupKey, PageLimits, Tree};
use ringkv_wire::command::{Abort, AbortReason, Check, Condition};
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{AttemptId, Part};
use ringkv_wire::transaction::peer::{Body, Message, PartResult, Vote};
use ringkv_wire::transaction::{RangeCondition, RowDigest};
use ringkv_wire::value::NEVER_MS;

/// The memory that a task counts besides its keys.
const TASK_BYTES: usize = 16 << 10;
/// The time after which the ranges of a part are no longer read, because its coordinator has given up, ns.
const SCAN_NS_MAX: u64 = 5_000_000_000;
const PAGE: PageLimits =
    PageLimits { rows: 1024, bytes: 1 << 20, records: 8192, keys_only: true, oversized_start: true, reverse: false };

/// The result of a task of a transaction.
pub(crate) struct TransactionTaskResult {
    key: ReplicaKey,
    term: u64,
    /// The task's share of `Transactions::task_bytes`.
    charge: Charge,
    kind: TaskKind,
}

pub(in crate::store::consensus) enum TaskKind {
    /// A sole replica has tried to read the keys of the `Prepare`.
    Preflight { prepare: Message, is_readable: bool },
    /// The rows in the ranges of a part, or `None` after a timeout.
    Scan { scan: Scan, rows: Result<Option<ScannedRows>, StorageError> },
    /// Whether the keys of a `Validate` query that were not in memory are unchanged.
    Validation { reply_to: ReplyTo, header: StatusHeader, is_unchanged: Result<bool, StorageError> },
}

/// Returns the keyspace to which the memory of `part` is charged.
fn lowest_keyspace(part: &Part) -> KeyspaceId {
    part.keyspaces().min().unwrap_or_default()
}

impl super::Transactions {
    /// Returns whether the participants of the store have the memory for `part` of the attempt `id`.
    ///
    /// The other parts of that attempt do not count, or a transaction above the budget would always refuse itself.
    pub(in crate::store::consensus) fn has_room_for(&self, id: AttemptId, part: &Part, budget_bytes: usize) -> bool {
        let admits = |usage: Usage| usage.admits(lowest_keyspace(part), part_bytes(part), budget_bytes);
        if admits(self.participant_usage()) {
            return true;
        }
        let mut usage = self.participant_usage();
        self.charges_of(id).for_each(|(keyspace, bytes)| usage.remove(keyspace, bytes));
        admits(usage)
    }

    /// Returns the keyspace and the memory of each part of the attempt `id` in this store.
    pub(in crate::store::consensus) fn charges_of(&self, id: AttemptId) -> impl Iterator<Item = (KeyspaceId, usize)> {
        self.leaders.values().filter_map(move |leader| leader.core.participant.charge_of(id))
    }

    /// Counts a task of the replica `state` that holds `bytes` of keys in `keyspace`, and wraps it for the mailbox.
    pub(in crate::store::consensus) fn task<T: Future<Output = TaskKind>>(
        &mut self,
        state: &ShardState,
        keyspace: KeyspaceId,
        bytes: usize,
        task: T,
    ) -> impl Future<Output = TaskResult> + use<T> {
        let key = state.key();
        let term = state.replica.term();
        let charge = Charge { keyspace, bytes: TASK_BYTES + bytes };
        self.task_bytes.add(charge.keyspace, charge.bytes);
        Box::pin(async move {
            TaskResult::Transaction(Box::new(TransactionTaskResult { key, term, charge, kind: task.await }))
        })
    }
}

impl TransactionHandler<'_> {
    /// Handles a `Prepare` for a leader that knows its locks.
    pub(super) fn on_prepare(&mut self, now: Now, slot: Slot, prepare: Message, has_passed_preflight: bool) {
        let Body::Prepare { epoch, part, .. } = &prepare.body else { return };
        let mut raft = self.raft();
        let Ok(leader) = raft.transaction_leader(now, slot) else { return };
        // The shard's own part must precede its decision in the log, but a preflight may end after that is queued.
        let is_own_part = prepare.id.shard == prepare.to;
        if is_own_part && !leader.coordinator.is_undecided(prepare.id) {
            return;
        }
        // A known part skips admission, because it adds no work, and may hold its locks already.
        if leader.participant.on_repeated_prepare(now.boot_ns, prepare.id, &mut leader.out) {
            return;
        }
        if let Err(status) = self.admit_part(now, slot, prepare.id, *epoch, part) {
            return self.send(now, prepare.reply(Body::Vote(Vote::Refused(status))));
        }
        let state = &self.shards[slot];
        let transactions = &mut self.consensus.transactions;
        // Like the preflight of commands, this keeps a sole replica from committing an entry that it could never apply.
        let needs_preflight = !has_passed_preflight && !state.replica.has_peers();
        if needs_preflight && let Some(unreadable) = unreadable_keys(&state.tree, part.commands()) {
            let keyspace = lowest_keyspace(part);
            let bytes = part.bytes();
            let task = async move { TaskKind::Preflight { prepare, is_readable: unreadable.await.is_empty() } };
            return self.env.spawn_scan(transactions.task(state, keyspace, bytes, task));
        }
        let Some(leader) = transactions.leaders.get_mut(&state.shard) else { return };
        let Body::Prepare { waits, part, .. } = prepare.body else { return };
        let early_failure = |part: &Part| early_failure(now, state, part);
        leader.core.participant.on_prepare(now.boot_ns, prepare.id, part, waits, early_failure, &mut leader.core.out);
    }

    fn admit_part(&mut self, now: Now, slot: Slot, id: AttemptId, epoch: u64, part: &Part) -> Result<(), Status> {
        let state = &self.shards[slot];
        part.keyspaces().try_for_each(|keyspace| state.check_keyspace(&self.env.map, epoch, keyspace).map(drop))?;
        // A transaction yields to other tenants at its coordinator, so an overload there must also give it priority.
        let client = self.consensus.transactions.leader(id.shard).and_then(|it| it.coordinator.reply_to(id)).copied();
        self.net().announce_transaction(now, part.weight().keys);
        let content = Content::Part(id, part);
        let candidate = Candidate { slot, client: client.as_ref(), bytes: part.bytes(), content };
        self.writes().admit(now, &candidate).map_err(Obstacle::status)
    }

    pub(super) fn grant_locks(&mut self, now: Now, slot: Slot) {
        let state = &self.shards[slot];
        if let Some(leader) = self.consensus.transactions.leaders.get_mut(&state.shard) {
            let applied = &state.replica.transactions;
            leader.core.participant.grant(
                now.boot_ns,
                self.consensus.holds.id_of(state.shard).is_some(),
                applied,
                |part| early_failure(now, state, part),
                &mut leader.core.out,
            );
        }
    }

    /// Spawns a task that reads the ranges of an applied part. Its locks keep all pages in one state.
    pub(super) fn start_scan(&mut self, now: Now, shard: ShardId, scan: Scan) {
        let Some(state) = self.shards.slot(shard).map(|slot| &self.shards[slot]) else { return };
        let tree = state.tree.clone();
        let host = self.env.host.clone();
        let keyspace = scan.ranges.iter().map(|range| range.keyspace).min().unwrap_or_default();
        let task = async move {
            let rows = digest_ranges(&tree, &scan.ranges, || host.boot_ns() > now.boot_ns + SCAN_NS_MAX).await;
            TaskKind::Scan { scan, rows }
        };
        self.env.spawn(self.consensus.transactions.task(state, keyspace, 0, task));
    }

    pub(crate) fn on_transaction_task_result(&mut self, now: Now, result: TransactionTaskResult) {
        let TransactionTaskResult { key, term, charge, kind } = result;
        self.consensus.transactions.task_bytes.remove(charge.keyspace, charge.bytes);
        match kind {
            TaskKind::Preflight { prepare, is_readable: false } => {
                self.raft().check_tree(key);
                // The outbox is sent only in an iteration in which some leader has work.
                self.consensus.transactions.touched.insert(key.shard);
                self.send(now, prepare.reply(Body::Vote(Vote::Refused(Status::Unreadable))));
            }
            TaskKind::Preflight { prepare, is_readable: true } => {
                // The part passes all other checks again, because their results may have changed during the read.
                if let Some(slot) = self.serving_slot(key.shard) {
                    self.on_prepare(now, slot, prepare, true);
                }
            }
            TaskKind::Scan { scan, rows } => {
                let rows = rows.map_err(|error| self.read_failure(key, &error)).and_then(|it| it.ok_or(Status::Busy));
                // A purge may have removed some of the rows.
                let is_dropped = scan.ranges.iter().any(|range| self.env.map.is_dropped(range.keyspace));
                let rows = if is_dropped { Err(Status::UnknownKeyspace) } else { rows };
                if let Some(leader) = self.consensus.transactions.leader_mut(key, term) {
                    leader.participant.on_scanned(now.boot_ns, &scan, rows, &mut leader.out);
                }
            }
            TaskKind::Validation { reply_to, header, is_unchanged } => {
                let is_unchanged = is_unchanged.map_err(|error| self.read_failure(key, &error));
                self.queries().answer_validation(reply_to, header, is_unchanged);
            }
        }
    }

    /// Reports a failed read of the tree, and returns the status for the client.
    fn read_failure(&mut self, key: ReplicaKey, error: &StorageError) -> Status {
        self.counters.unreadable += 1;
        self.raft().check_tree(key);
        // The client retries at the next leader or after the repair. `check_tree` logs the error once.
        let is_repairable = self.shards.slot_of(key).is_none_or(|slot| self.shards[slot].replica.has_peers());
        if error.is_corruption() && is_repairable {
            return Status::Busy;
        }
        let id = self.env.config.id;
        let shard = key.shard;
        tracing::error!(
            "store {id} cannot read shard {shard} for a transaction: {error}; check the disk and `kvctl status`"
        );
        Status::Unreadable
    }
}

/// Returns the failure of a part that requires an outdated version, or the absence, of a key in memory. The part fails
/// at this instant, and need not lock a hot key.
fn early_failure(now: Now, state: &ShardState, part: &Part) -> Option<PartResult> {
    // The failure names the current version, so the state must be current. A ReadIndex round confirms that later.
    let replica = &state.replica;
    let may_read = replica.has_lease(now) && replica.applied >= replica.raft.commit();
    if !may_read {
        return None;
    }
    for (number, (keyspace, command)) in part.commands().enumerate() {
        for (at, condition) in command.conditions.iter().enumerate() {
            if let Some(version) = refuting_version(now, state, keyspace, condition) {
                let current_version = (version > 0).then_some(version);
                let abort = Abort { reason: AbortReason::ConditionFailed, at: at as u16, current_version, version: 0 };
                // The coordinator reads only the failure, so the earlier commands need no results.
                let commands = std::iter::repeat_n(Ok(Bytes::new()), number).chain([Err(abort)]).collect();
                return Some(PartResult { index: 0, expiry_ms: NEVER_MS, commands, ranges: Vec::new() });
            }
        }
    }
    None
}

/// Returns the current version of the key of `condition`, if it is in memory and above the required version.
/// Returns 0 if a version is required, and the key is known to be absent.
fn refuting_version(now: Now, state: &ShardState, keyspace: KeyspaceId, condition: &Condition) -> Option<u64> {
    let expected = match condition.check {
        Check::Version(version) => version,
        Check::Absent => 0,
        _ => return None,
    };
    let mut current = None;
    state.tree.reader().multi_get_cached([LookupKey::new(keyspace, &condition.key)], |found| match found {
        Lookup::Found { version, expiry_ms, .. } => {
            let is_newer_and_live = version > expected && expiry_ms > state.replica.log_time_now(now);
            current = is_newer_and_live.then_some(version);
        }
        Lookup::Absent => current = (expected > 0).then_some(0),
        Lookup::NeedsIo => {}
    });
    // A part that locks the key may have committed already, and the stored version is then outdated too.
    current.filter(|_| !state.replica.transactions.blocks_read(keyspace, &condition.key))
}

/// Returns the rows of each range and their earliest expiry, or `None` once `is_late` is true.
async fn digest_ranges(
    tree: &Tree<StoreDisk>,
    ranges: &[RangeCondition],
    is_late: impl Fn() -> bool,
) -> Result<Option<ScannedRows>, StorageError> {
    let mut digests = Vec::with_capacity(ranges.len());
    let mut expiry_ms = NEVER_MS;
    for RangeCondition { keyspace, range, rows: expected } in ranges {
        let mut rows = RowDigest::default();
        let mut next = Some(range.start.to_vec());
        // One row more than expected proves a change, so the rest of the range is not read.
        while let Some(start) = next.filter(|_| rows.count <= expected.count) {
            if is_late() {
                return Ok(None);
            }
            tree.reader().order_memtables().await;
            let page = tree.reader().page(*keyspace, &start, range.end.as_deref(), PAGE);
            let read = page.read(|key, record| {
                rows.add(key, record.version);
                expiry_ms = expiry_ms.min(record.expiry_ms);
            });
            next = read.await?.map(|end| end.next_key);
        }
        digests.push(rows);
    }
    Ok(Some(ScannedRows { digests, expiry_ms }))
}
