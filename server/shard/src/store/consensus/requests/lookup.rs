//! Serves a read from a shard's tree, after the replication layer has decided that the read may proceed.
//!
//! The fast path looks up all keys in memory and encodes the results directly into the connection's buffer. If a key
//! needs a disk read, the results so far are set aside, and a task finishes the lookups of the missing keys. They
//! pin the tree's tables, so all results show the same state of the tree.

use crate::host::StoreDisk;
use crate::metrics::Operation;
use crate::store::consensus::transactions::Waiting;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::ReadHandler;
use crate::store::meter::Access;
use crate::store::net::{Insertions, ReplyTo};
use crate::store::shard_state::{ReplicaKey, ShardState, Slot};
use crate::store::slice;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt};
use ringkv_core::share::{Shares, Tenant};
use ringkv_core::transaction::{Claim, KeyLock, Wait};
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::throttle::yield_budget::yield_now;
use ringkv_storage::tree::{DiskGet, Lookup, LookupKey, Outline};
use ringkv_wire::limits;
use ringkv_wire::msg::client::{
    RESULT_HEADER_BYTES, ReadBasis, ReadFlags, ReadKeys, ReadResult, RequestHeader, STATUS_HEADER_BYTES, StatusHeader,
    put_found, put_found_without_value, put_read_result,
};
use ringkv_wire::msg::query::Query;
use ringkv_wire::msg::watch::POLL_WAIT_MS;
use ringkv_wire::status::Status;
use ringkv_wire::value::{self, ttl_left};
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// Maximum number of disk read tasks per store. Further reads that need the disk are rejected as busy. The engine
/// limits the blocks in flight, so this bounds only the requests that wait.
const DISK_READS_MAX: usize = 4096;
/// The number of lookups that a task starts between two yields.
const LOOKUPS_PER_YIELD: usize = 32;
/// The memory that one lookup takes while it waits for the disk, without its key.
const LOOKUP_BYTES: usize = 1 << 10;
/// A task may always hold one value up to this size. A larger one is not copied into its reply.
const SMALL_VALUE_BYTES: usize = 64 << 10;
/// Maximum size of one shard's reply. Values that do not fit get `Retry`, and the client requests them again.
const REPLY_BYTES_MAX: usize = limits::MESSAGE_BYTES_MAX - (1 << 20);

/// The tasks that read keys from disk.
#[derive(Default)]
pub(crate) struct DiskReads {
    pub(crate) tasks: Shares,
    /// Bytes that the tasks hold.
    bytes: Rc<RefCell<Shares>>,
}

/// One shard's part of a read request, or a query.
#[derive(Clone)]
pub(crate) struct PendingRead {
    pub(crate) reply_to: ReplyTo,
    pub(crate) target: ReadTarget,
    /// The epoch of the client's map.
    pub(crate) epoch: u64,
    /// The evidence for the read's freshness. The reply reports this.
    pub(crate) basis: ReadBasis,
    pub(crate) on_expired: OnExpired,
    pub(crate) on_locked: OnLocked,
    /// The leader's log time when the read began to wait for an expiry, ms; 0 if it has not waited.
    pub(crate) waited_from_ms: u64,
    pub(crate) flags: ReadFlags,
    /// The longest time for which a long poll is held, ms.
    pub(crate) wait_ms_max: u16,
    /// The number of the client's earlier attempts.
    pub(crate) attempts: u16,
}

#[derive(Clone)]
pub(crate) enum ReadTarget {
    Keys(ReadKeys),
    Query(Query),
}

/// The treatment of a key that has expired by the leader's clock, but not yet by applied log time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnExpired {
    /// Pass the read to `RaftHandler::await_expiry`.
    Await,
    /// Return the key, because the read accepts any age or has waited once. A key that had expired before that wait is
    /// left for a retry: the awaited entry may be older than the read.
    Serve,
    /// Let the client retry, because this replica cannot advance log time now.
    Retry,
}

/// The treatment of a key that a prepared transaction may write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLocked {
    /// Wait for the locked keys.
    Wait,
    /// Wait again, and keep further transactions from all keys of the read, so that it cannot starve.
    WaitForAll,
    /// Answer the other keys, and let the client retry this one.
    Report,
    /// Return the stored value, because the read accepts any age.
    Ignore,
}

impl PendingRead {
    pub(crate) fn new(reply_to: ReplyTo, header: &RequestHeader, target: ReadTarget) -> PendingRead {
        PendingRead {
            reply_to,
            target,
            epoch: header.epoch,
            basis: ReadBasis::None,
            on_expired: OnExpired::Await,
            on_locked: OnLocked::Wait,
            waited_from_ms: 0,
            flags: ReadFlags::default(),
            // A call's timeout allows for one whole wait, which an earlier attempt may have used.
            wait_ms_max: POLL_WAIT_MS as u16 / if header.attempt == 0 { 1 } else { 8 },
            attempts: header.attempt,
        }
    }

    /// Returns the latest expiry that keeps a key out of a reply at log time `now_ms`.
    fn expired_until_ms(&self, now_ms: u64) -> u64 {
        if self.on_expired == OnExpired::Serve { self.waited_from_ms } else { now_ms }
    }
}

/// The outcome of trying a read without disk I/O.
enum CachedRead {
    Replied,
    /// A key does not belong to this shard, or the reply is too large for the current load.
    Rejected(Status),
    /// A key has expired by the leader's clock, at this log time.
    AwaitsExpiry(u64),
    /// At least one key needs a block from disk.
    NeedsIo(PartialReply, Vec<DiskGet<StoreDisk>>),
}

/// The results of a read, with a gap for each key that needs the disk.
struct PartialReply {
    /// The encoded results of the other keys, in request order.
    hits: Vec<u8>,
    misses: Vec<Miss>,
    /// The size of the reply without the missing results.
    bytes: usize,
    keys: usize,
}

/// A key that needs the disk.
struct Miss {
    /// The key's position in the request.
    position: usize,
    /// The offset in `PartialReply::hits` at which the result belongs.
    offset: usize,
    /// `Retry` until the key is read.
    result: ReadResult,
}

impl ReadHandler<'_> {
    /// Serves `read` from memory or starts a disk read. `store_us` is the time that the request has spent in the store.
    pub(in crate::store::consensus) fn serve_read(&mut self, slot: Slot, read: PendingRead, store_us: u32) {
        let mut header = self.replies().status_header(Some(slot), Status::Ok);
        // The read may have waited for the seal. The children may have had newer values when it arrived.
        if self.shards[slot].replica.seal().is_some() {
            return self.replies().reject_with(read.reply_to, StatusHeader { status: Status::Moved, ..header });
        }
        // A read that ignores a lock may miss an acknowledged transaction, so it can claim no freshness.
        let locks = self.shards[slot].replica.transactions();
        let meets_lock = || match &read.target {
            ReadTarget::Keys(keys) => keys.iter().any(|key| locks.blocks_read(key.0, key.1)),
            _ => true,
        };
        let skips_lock = read.on_locked == OnLocked::Ignore && locks.part_count() > 0 && meets_lock();
        header.basis = if skips_lock { ReadBasis::None } else { read.basis };
        if let ReadBasis::Proof { .. } = header.basis {
            header.log_time_ms = self.shards[slot].replica.estimate_log_time_ms(self.env.timing.iteration_start());
        }
        header.store_us = store_us;
        let max_bytes = self.net.conns.max_retry_reply_bytes(&self.env.host, read.reply_to.conn, read.attempts);
        if max_bytes == 0 {
            header.status = Status::Busy;
            return self.replies().reject_with(read.reply_to, header);
        }
        let ReadTarget::Keys(keys) = &read.target else { return self.queries().serve_query(slot, read, header) };
        let locks = self.shards[slot].replica.transactions();
        let mut locked = Vec::new();
        if locks.part_count() > 0 && read.on_locked != OnLocked::Ignore {
            locked.extend(keys.iter().enumerate().filter(|(_, key)| locks.blocks_read(key.0, key.1)).map(|(at, _)| at));
            if !locked.is_empty() && read.on_locked != OnLocked::Report {
                return self.await_unlock(slot, &read, keys, &locked);
            }
            self.counters.keys_refused_as_locked += locked.len() as u64;
        }
        self.counters.reads += if read.on_expired == OnExpired::Await { keys.len() as u64 } else { 0 };
        let (reply, gets) = match self.reply_from_memory(slot, &header, &read, (keys, &locked), max_bytes) {
            CachedRead::Replied => return self.count_read(Some(slot), &read),
            CachedRead::AwaitsExpiry(expiry_ms) => return self.raft().await_expiry(slot, read, expiry_ms),
            CachedRead::Rejected(status) => {
                header.status = status;
                return self.replies().reject_with(read.reply_to, header);
            }
            CachedRead::NeedsIo(reply, gets) => (reply, gets),
        };
        let tenant = read.reply_to.tenant;
        let all = self.disk_reads.bytes.clone();
        let mut held = HeldBytes { all, all_max: self.env.buffer_bytes() / 2, tenant, own: 0 };
        if !self.disk_reads.tasks.admits(tenant, DISK_READS_MAX) || !held.try_add(reply.bytes) {
            header.status = Status::Busy;
            return self.replies().reject_with(read.reply_to, header);
        }
        self.net.spend(reply.misses.len() * slice::MISS_COST);
        self.read_from_disk(slot, header, read, gets, (reply, held));
    }

    /// Lets a read wait for the keys at the positions `locked`, or rejects it. A follower leaves it to the leader.
    #[cold]
    fn await_unlock(&mut self, slot: Slot, read: &PendingRead, keys: &ReadKeys, locked: &[usize]) {
        let is_awaited = |at: &usize| read.on_locked == OnLocked::WaitForAll || locked.binary_search(at).is_ok();
        let awaited = keys.iter().enumerate().filter(|(at, _)| is_awaited(at));
        let locks = awaited.map(|(_, (keyspace, key))| KeyLock::shared(keyspace, Bytes::copy_from_slice(key)));
        let wait = Wait::Read(Claim::of_keys(locks));
        let bytes = keys.iter().map(|(_, key)| key.len()).sum();
        if let Err(status) = self.raft().wait_for_transactions(slot, Waiting::Read(read.clone()), bytes, wait) {
            self.replies().reject_for(Some(slot), read.reply_to, status);
        }
    }

    /// Measures a read that was answered. `slot` is `None` if the replica has been deleted since.
    #[inline]
    fn count_read(&mut self, slot: Option<Slot>, read: &PendingRead) {
        self.meter.count_reply(read.reply_to);
        if let (Some(slot), ReadTarget::Keys(keys)) = (slot, &read.target) {
            let ShardState { shard, meter, .. } = &mut self.shards[slot];
            self.meter.count_keys(Operation::Read, keys.len());
            self.meter.count_accesses((*shard, meter), Access::Read, keys.len(), keys.iter());
        }
    }

    /// Encodes the reply directly into the connection's buffer. The buffer is rolled back unless the result is
    /// `Replied`. `locked` lists the positions of the keys that get `Locked`, in ascending order.
    fn reply_from_memory(
        &mut self,
        slot: Slot,
        header: &StatusHeader,
        read: &PendingRead,
        (keys, locked): (&ReadKeys, &[usize]),
        max_bytes: usize,
    ) -> CachedRead {
        let now_ms = self.shards.read_time_ms(slot, header);
        let mut expired_ms = 0;
        let expired_until_ms = read.expired_until_ms(now_ms);
        let state = &self.shards[slot];
        let map = &self.env.map;
        let Some(out) = self.net.conns.read_reply_buffer(read.reply_to.conn, read.reply_to.id) else {
            return CachedRead::Replied;
        };
        let start = out.len();
        let mut rejected = None;
        let mut shared = Insertions::default();
        // `bytes` includes the values that are not copied because the read will be rejected.
        let mut misses = Vec::new();
        let mut looked_up = 0;
        let mut bytes = STATUS_HEADER_BYTES;
        header.encode(keys.len() as u32, out);
        let results_start = out.len();
        let keys = keys.iter().map(|(keyspace, key)| {
            let lookup_key = LookupKey::new(keyspace, key);
            rejected = rejected.or_else(|| state.check_ownership(map, read.epoch, lookup_key));
            lookup_key
        });
        // The places among `gets` of the lookups for locked keys, which are not finished.
        let mut unwanted = Vec::new();
        let mut gets = state.tree.reader().multi_get(keys, |found| {
            match found {
                _ if locked.binary_search(&looked_up).is_ok() => {
                    unwanted.extend((found == Lookup::NeedsIo).then_some(misses.len() + unwanted.len()));
                    put_read_result(&ReadResult::Locked, out);
                }
                Lookup::Found { expiry_ms, .. } if expiry_ms <= expired_until_ms => {
                    expired_ms = expired_ms.max(expiry_ms);
                    put_read_result(&ReadResult::Retry, out);
                }
                Lookup::Found { version, expiry_ms, .. } if read.flags.omits_values => {
                    bytes += RESULT_HEADER_BYTES;
                    put_found(version, &[], ttl_left(expiry_ms, now_ms), out);
                }
                Lookup::Found { version, value, buffer, expiry_ms } if fits_in_reply(bytes, value.len()) => {
                    bytes += RESULT_HEADER_BYTES + value.len();
                    if bytes <= max_bytes {
                        put_or_share((version, ttl_left(expiry_ms, now_ms)), (value, buffer), out, &mut shared);
                    }
                }
                Lookup::Found { .. } => put_read_result(&ReadResult::Retry, out),
                Lookup::Absent => put_read_result(&ReadResult::Absent, out),
                Lookup::NeedsIo if read.flags.is_cached_only => put_read_result(&ReadResult::Uncached, out),
                Lookup::NeedsIo => {
                    let offset = out.len() + shared.bytes - results_start;
                    misses.push(Miss { position: looked_up, offset, result: ReadResult::Retry });
                }
            }
            looked_up += 1;
        });
        let outcome = match rejected {
            Some(status) => CachedRead::Rejected(status),
            None if expired_ms > 0 && read.on_expired == OnExpired::Await => CachedRead::AwaitsExpiry(expired_ms),
            None if bytes > max_bytes => CachedRead::Rejected(Status::Busy),
            None if misses.is_empty() => {
                let encoded_bytes = out.len() + shared.bytes - start;
                if shared.bytes > 0 {
                    self.counters.reply_bytes_shared += shared.bytes as u64;
                    self.net.conns.finish_reply_with(read.reply_to.conn, shared);
                }
                self.net.conns.count_reply_bytes(read.reply_to.tenant, encoded_bytes);
                return CachedRead::Replied;
            }
            None => {
                self.counters.reads_from_disk += misses.len() as u64;
                let hits = shared.copy(out, results_start);
                let mut places = 0..;
                gets.retain(|_| places.next().is_some_and(|place| unwanted.binary_search(&place).is_err()));
                CachedRead::NeedsIo(PartialReply { hits, misses, bytes, keys: looked_up }, gets)
            }
        };
        out.truncate(start);
        self.net.conns.add_in_flight(read.reply_to.conn, 1);
        outcome
    }

    /// Spawns a task that runs `gets`, one for each missing key of `reply`. `held` covers the results so far.
    fn read_from_disk(
        &mut self,
        slot: Slot,
        header: StatusHeader,
        read: PendingRead,
        gets: Vec<DiskGet<StoreDisk>>,
        (reply, mut held): (PartialReply, HeldBytes),
    ) {
        self.disk_reads.tasks.add(read.reply_to.tenant, 1);
        let id = self.env.config.id;
        let has_peers = self.shards[slot].replica.has_peers();
        held.add(gets.len() * LOOKUP_BYTES);
        let bytes_max = if read.flags.omits_values { 0 } else { usize::MAX };
        let gets = gets.into_iter().enumerate();
        let gets = gets.map(move |(miss, get)| get.read_up_to(bytes_max).map(move |got| (miss, got)));
        let key = self.shards[slot].key();
        let now_ms = self.shards.read_time_ms(slot, &header);
        self.env.spawn_read(async move {
            Activity::DiskRead.enter();
            let expired_ms = Cell::new(0);
            let result = |got: Result<Option<Outline>, StorageError>| match got {
                Ok(Some(found)) if found.expiry_ms <= read.expired_until_ms(now_ms) => {
                    expired_ms.set(expired_ms.get().max(found.expiry_ms));
                    (ReadResult::Retry, true)
                }
                Ok(Some(Outline { value, version, expiry_ms, .. })) => {
                    let value = value.unwrap_or_default();
                    (ReadResult::Found(value::Value { value, version, ttl: ttl_left(expiry_ms, now_ms) }), true)
                }
                Ok(None) => (ReadResult::Absent, true),
                // The client retries at the next leader or after the repair. `check_corruption` logs the error once.
                Err(error) if has_peers && error.is_corruption() => (ReadResult::Retry, false),
                Err(error) => {
                    tracing::error!(
                        "store {id} cannot read a key of shard {}: {error}; check the disk and `kvctl status`",
                        header.shard
                    );
                    (ReadResult::Unreadable, false)
                }
            };
            let results = DiskReadResults::read(gets, reply, held, result).await;
            TaskResult::DiskRead(DiskRead { key, read, header, results, expired_ms: expired_ms.get() })
        });
    }

    /// Handles the result of a disk read task.
    pub(crate) fn on_disk_read(&mut self, done: DiskRead) {
        let DiskRead { key, read, header, results, expired_ms } = done;
        self.disk_reads.tasks.remove(read.reply_to.tenant, 1);
        self.counters.unreadable += results.unreadable;
        let slot = self.shards.slot_of(key);
        if let Some(slot) = slot.filter(|_| results.unreadable > 0) {
            self.raft().check_corruption(slot);
        }
        match slot.filter(|&slot| self.shards[slot].replica.is_leader()) {
            Some(slot) if expired_ms > 0 && read.on_expired == OnExpired::Await => {
                self.raft().await_expiry(slot, read, expired_ms)
            }
            _ => self.reply_from_disk(slot, &read, header, &results),
        }
    }

    /// Sends the reply of a disk read, or rejects the read as busy if there is no memory for it.
    fn reply_from_disk(
        &mut self,
        slot: Option<Slot>,
        read: &PendingRead,
        mut header: StatusHeader,
        results: &DiskReadResults,
    ) {
        let reply_to = read.reply_to;
        header.store_us = reply_to.elapsed_us(self.env.host.boot_ns());
        let bytes = results.reply.bytes;
        let max_bytes = self.net.conns.max_retry_reply_bytes(&self.env.host, reply_to.conn, read.attempts);
        if bytes > max_bytes || !results.has_progress {
            header.status = Status::Busy;
            return self.replies().reject_with(reply_to, header);
        }
        self.count_read(slot, read);
        if let Some(out) = self.net.conns.read_reply_buffer(reply_to.conn, reply_to.id) {
            let shared = results.reply.encode(&header, out);
            if shared.bytes > 0 {
                self.counters.reply_bytes_shared += shared.bytes as u64;
                self.net.conns.finish_reply_with(reply_to.conn, shared);
            }
            self.net.conns.count_reply_bytes(reply_to.tenant, bytes);
        }
    }
}

/// One task's part of the bytes that all disk read tasks hold. Dropping it releases them.
struct HeldBytes {
    all: Rc<RefCell<Shares>>,
    all_max: usize,
    tenant: Tenant,
    own: usize,
}

impl HeldBytes {
    fn add(&mut self, bytes: usize) {
        self.own += bytes;
        self.all.borrow_mut().add(self.tenant, bytes);
    }

    /// Adds `bytes` unless the other tasks exceed the limit. One task can therefore always proceed.
    fn try_add(&mut self, bytes: usize) -> bool {
        let all = self.all.borrow();
        let has_room = all.total() - self.own <= self.all_max || all.admits(self.tenant, self.all_max);
        drop(all);
        self.add(if has_room { bytes } else { 0 });
        has_room
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.all.borrow_mut().remove(self.tenant, self.own);
    }
}

/// A finished disk read task.
pub(crate) struct DiskRead {
    key: ReplicaKey,
    read: PendingRead,
    header: StatusHeader,
    results: DiskReadResults,
    /// The latest expiry among the keys that have expired only by the leader's clock, or 0.
    expired_ms: u64,
}

/// The results of one disk read task.
struct DiskReadResults {
    reply: PartialReply,
    /// Whether the reply answers any key.
    has_progress: bool,
    /// Number of keys whose lookup failed.
    unreadable: u64,
    held: HeldBytes,
}

impl DiskReadResults {
    /// Runs all `gets` together, each of which yields its index among the misses of `reply`. Stops when the reply is
    /// full or the tasks hold too much. `result` converts a lookup's output and tells whether the lookup succeeded.
    async fn read<G>(
        gets: impl ExactSizeIterator<Item: Future<Output = (usize, G)>>,
        reply: PartialReply,
        held: HeldBytes,
        result: impl Fn(G) -> (ReadResult, bool),
    ) -> DiskReadResults {
        let mut awaits_first_key = reply.misses.first().is_some_and(|miss| miss.position == 0);
        let mut results = DiskReadResults { has_progress: !reply.hits.is_empty(), reply, unreadable: 0, held };
        let pauses = stream::iter(0..gets.len()).then(|started| async move {
            if started > 0 && started.is_multiple_of(LOOKUPS_PER_YIELD) {
                yield_now().await;
            }
        });
        let mut gets = pin!(pauses.zip(stream::iter(gets)).map(|((), get)| get).buffer_unordered(usize::MAX));
        let mut is_full = false;
        while (awaits_first_key || !is_full)
            && let Some((miss, got)) = gets.next().await
        {
            awaits_first_key &= miss != 0;
            is_full |= !results.push(miss, result(got));
        }
        results
    }

    /// Stores one result if it fits into the reply. Returns whether there may be room for more.
    fn push(&mut self, miss: usize, (result, is_read): (ReadResult, bool)) -> bool {
        let value_bytes = if let ReadResult::Found(value) = &result { value.len() } else { 0 };
        self.unreadable += u64::from(!is_read);
        let fits = fits_in_reply(self.reply.bytes, value_bytes);
        // The first small result needs no room, so that every task that has started makes progress.
        let is_exempt = !self.has_progress && value_bytes <= SMALL_VALUE_BYTES;
        if !(fits || self.reply.misses[miss].position == 0) || !(self.held.try_add(value_bytes) || is_exempt) {
            return false;
        }
        if !fits {
            // The first key displaces the others, so that they cannot starve a large value that is retried.
            self.reply.keep_only_first_key();
        }
        self.reply.bytes += RESULT_HEADER_BYTES + value_bytes;
        self.reply.misses[miss].result = result;
        self.has_progress = true;
        fits
    }
}

impl PartialReply {
    /// Replaces the results of all keys but the first, which is a miss, with `Retry`.
    fn keep_only_first_key(&mut self) {
        self.misses.truncate(1);
        self.hits = Vec::new();
        (1..self.keys).for_each(|_| put_read_result(&ReadResult::Retry, &mut self.hits));
        self.bytes = STATUS_HEADER_BYTES + self.hits.len();
    }

    /// Appends `header` and the results to `out`, in request order. Returns the large values, which are not copied.
    fn encode(&self, header: &StatusHeader, out: &mut Vec<u8>) -> Insertions {
        header.encode(self.keys as u32, out);
        let mut shared = Insertions::default();
        let mut from = 0;
        for miss in &self.misses {
            out.extend_from_slice(&self.hits[from..miss.offset]);
            match &miss.result {
                ReadResult::Found(value::Value { value, version, ttl }) if value.len() > SMALL_VALUE_BYTES => {
                    put_or_share((*version, *ttl), (value, Some(value)), out, &mut shared);
                }
                result => put_read_result(result, out),
            }
            from = miss.offset;
        }
        out.extend_from_slice(&self.hits[from..]);
        shared
    }
}

/// Appends a result to `out`. A value that has a `buffer` goes to `shared` instead of being copied.
#[inline]
fn put_or_share(
    (version, ttl): (u64, Option<Duration>),
    (value, buffer): (&[u8], Option<&Bytes>),
    out: &mut Vec<u8>,
    shared: &mut Insertions,
) {
    match buffer {
        Some(buffer) => shared.push(put_found_without_value(version, value.len(), ttl, out), buffer.slice_ref(value)),
        None => put_found(version, value, ttl, out),
    }
}

/// Returns whether a value of `bytes` fits into a reply that is `so_far` bytes long. The first value always fits.
fn fits_in_reply(so_far: usize, bytes: usize) -> bool {
    so_far == STATUS_HEADER_BYTES || so_far + bytes <= REPLY_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::msg::client::decode_read_reply;

    /// Returns the length and first byte of each value in the reply. `values` lists (position in the request, length)
    /// of the misses, in the order of completion. The other `keys` are hits of 1 byte.
    fn reply_for(keys: usize, values: &[(usize, usize)]) -> Vec<Option<(usize, u8)>> {
        let mut partial = PartialReply { hits: Vec::new(), misses: Vec::new(), bytes: 0, keys };
        for position in 0..keys {
            match values.iter().any(|value| value.0 == position) {
                true => partial.misses.push(Miss { position, offset: partial.hits.len(), result: ReadResult::Retry }),
                false => put_found(1, &[position as u8], None, &mut partial.hits),
            }
        }
        partial.bytes = STATUS_HEADER_BYTES + partial.hits.len();
        let miss = |position| values.iter().filter(|value| value.0 < position).count();
        let gets = values.iter().map(|&value| std::future::ready((miss(value.0), value)));
        let result = |(position, bytes)| {
            let value = vec![position as u8; bytes].into();
            (ReadResult::Found(value::Value { value, version: 1, ttl: None }), true)
        };
        let held = HeldBytes { all: Rc::default(), all_max: 0, tenant: Tenant::CLUSTER, own: 0 };
        let answers = ringkv_storage::disk::fault::block_on(DiskReadResults::read(gets, partial, held, result));
        let mut reply = Vec::new();
        let reply = answers.reply.encode(&StatusHeader::new(Status::Ok), &mut reply).copy(&reply, 0);
        let (_, results) = decode_read_reply(reply.into()).expect("the reply is well formed").remove(0);
        let summarize = |result| match result {
            ReadResult::Found(value) => Some((value.len(), value[0])),
            _ => None,
        };
        results.iter().map(summarize).collect()
    }

    #[test]
    fn hits_and_misses_are_encoded_in_request_order() {
        let found = reply_for(6, &[(5, 50), (0, 7), (2, 20), (3, 30)]);
        assert_eq!(found, [(7, 0), (1, 1), (20, 2), (30, 3), (1, 4), (50, 5)].map(Some));
    }

    #[test]
    fn overflowing_values_get_retry_but_the_first_key_always_fits() {
        let half = REPLY_BYTES_MAX / 2;
        assert_eq!(reply_for(3, &[(2, half), (1, half)]), [Some((1, 0)), None, Some((half, 2))]);
        assert_eq!(reply_for(4, &[(2, half), (1, half), (0, half)]), [Some((half, 0)), None, None, None]);
    }
}
