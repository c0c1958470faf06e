//! Serves a read from a shard's tree, after the replication layer has decided that the read may proceed.
//!
//! The fast path looks up all keys in memory and encodes the results directly into the connection's buffer. If any key
//! needs a disk read, the partial reply is discarded and a task looks up all keys again.

use crate::host::Host;
use crate::metrics::Operation;
use crate::store::meter::Access;
use crate::store::net::ReplyTo;
use crate::store::shard_state::{ShardState, TreeWriter};
use crate::store::slot::{ReplicaKey, Slot};
use crate::store::{Store, TaskResult};
use futures_util::stream::{self, StreamExt};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{Lookup, LookupKey, Value};
use ringkv_wire::ids::{KeyspaceId, Now};
use ringkv_wire::limits;
use ringkv_wire::msg::client::{
    RESULT_HEADER_BYTES, ReadBasis, ReadKeys, ReadResult, RequestHeader, STATUS_HEADER_BYTES, StatusHeader, put_found,
    put_read_result,
};
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;
use ringkv_wire::value::{self, ttl_left};
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

/// Maximum number of disk read tasks per store. Further reads that need the disk are rejected as busy.
const DISK_READS_MAX: usize = 128;
/// Maximum number of concurrent lookups in one disk read task.
const CONCURRENT_GETS_MAX: usize = 16;
/// If the first value is larger than this, the remaining keys are read one at a time.
const SMALL_VALUE_BYTES: usize = 64 << 10;
/// Maximum size of one shard's reply. Values that do not fit get `Retry`, and the client requests them again.
const REPLY_BYTES_MAX: usize = limits::MESSAGE_BYTES_MAX - (1 << 20);

/// One shard's part of a read request, or a query.
#[derive(Clone)]
pub(super) struct PendingRead {
    pub(super) reply_to: ReplyTo,
    pub(super) target: ReadTarget,
    /// The epoch of the client's map.
    pub(super) epoch: u64,
    /// The evidence for the read's freshness. The reply reports this.
    pub(super) basis: ReadBasis,
    pub(super) on_expired: OnExpired,
}

#[derive(Clone)]
pub(super) enum ReadTarget {
    Keys(ReadKeys),
    Query(Query),
}

/// The treatment of a key that has expired by the leader's clock, but not yet by applied log time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnExpired {
    /// Pass the read to [`Store::await_expiry`].
    Await,
    /// Return the key. The read accepts any age, or it has waited once, so the key had not expired when it arrived.
    Serve,
    /// Let the client retry, because this replica cannot advance log time now.
    Retry,
}

impl PendingRead {
    pub(super) fn new(reply_to: ReplyTo, header: &RequestHeader, target: ReadTarget) -> PendingRead {
        PendingRead { reply_to, target, epoch: header.epoch, basis: ReadBasis::None, on_expired: OnExpired::Await }
    }
}

/// The outcome of trying a read without disk I/O.
enum CachedRead {
    Replied,
    /// A key does not belong to this shard, or the reply is too large for the current load.
    Rejected(Status),
    /// A key has expired by the leader's clock, at this log time.
    AwaitsExpiry(u64),
    /// At least one key needs a block from disk. The values in memory of the first `keys` keys fit into one reply, and
    /// take `bytes` bytes.
    NeedsIo {
        keys: usize,
        bytes: usize,
    },
}

impl<H: Host> Store<H> {
    /// Serves `read` from memory or starts a disk read. `store_us` is the time that the request has spent in the store.
    pub(super) fn serve_read(&mut self, slot: Slot, read: PendingRead, store_us: u32) {
        let mut header = self.status_header(Some(slot), Status::Ok);
        // The read may have waited for the seal. The children may have had newer values when it arrived.
        if self.shards[slot].replica.seal().is_some() {
            return self.reject_with(read.reply_to, StatusHeader { status: Status::Moved, ..header });
        }
        header.basis = read.basis;
        if let ReadBasis::Proof { .. } = read.basis {
            header.log_time_ms = self.shards[slot].replica.estimate_log_time_ms(self.timing.iteration_start());
        }
        header.store_us = store_us;
        if self.net.conns.is_backlogged(&self.host, read.reply_to.conn) {
            header.status = Status::Busy;
            return self.reject_with(read.reply_to, header);
        }
        let ReadTarget::Keys(keys) = &read.target else { return self.serve_query(slot, read, header) };
        self.counters.reads += if read.on_expired == OnExpired::Await { keys.len() as u64 } else { 0 };
        let (keys_max, bytes) = match self.reply_from_memory(slot, &header, &read, keys) {
            CachedRead::Replied => return self.count_read(Some(slot), &read),
            CachedRead::AwaitsExpiry(expiry_ms) => return self.await_expiry(slot, read, expiry_ms),
            CachedRead::Rejected(status) => {
                header.status = status;
                return self.reject_with(read.reply_to, header);
            }
            CachedRead::NeedsIo { keys, bytes } => (keys, bytes),
        };
        let mut held = HeldBytes::new(self.memory.disk_read_bytes.clone(), self.buffer_bytes() / 2);
        if self.disk_reads >= DISK_READS_MAX || !held.try_add(bytes) {
            header.status = Status::Busy;
            return self.reject_with(read.reply_to, header);
        }
        self.read_from_disk(slot, header, read.clone(), in_lookup_order(keys, keys_max), (keys.len(), held));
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

    /// Returns the log time by which a reply with this `header` judges TTLs, ms.
    pub(super) fn read_time_ms(&self, slot: Slot, header: &StatusHeader) -> u64 {
        header.log_time_ms.max(self.shards[slot].replica.applied_log_time_ms())
    }

    /// Encodes the reply directly into the connection's buffer. The buffer is rolled back unless the result is
    /// `Replied`.
    fn reply_from_memory(
        &mut self,
        slot: Slot,
        header: &StatusHeader,
        read: &PendingRead,
        keys: &ReadKeys,
    ) -> CachedRead {
        let (now_ms, mut expired_ms) = (self.read_time_ms(slot, header), 0);
        let (state, map, max_bytes) = (&self.shards[slot], &self.map, self.net.conns.max_reply_bytes());
        let Some(out) = self.net.conns.read_reply_buffer(read.reply_to.conn, read.reply_to.id) else {
            return CachedRead::Replied;
        };
        let start = out.len();
        let mut rejected = None;
        // `bytes` includes the values that are not copied because the reply will be discarded.
        let (mut misses, mut looked_up, mut first_retry, mut bytes) = (0, 0, None, STATUS_HEADER_BYTES);
        header.encode(keys.len() as u32, out);
        let keys = keys.iter().map(|(keyspace, key)| {
            let lookup_key = LookupKey::new(keyspace, key);
            rejected = rejected.or_else(|| state.check_ownership(map, read.epoch, lookup_key));
            lookup_key
        });
        state.tree.multi_get_cached(keys, |found| {
            match found {
                Lookup::Found { expiry_ms, .. } if expiry_ms <= now_ms && read.on_expired != OnExpired::Serve => {
                    expired_ms = expired_ms.max(expiry_ms);
                    put_read_result(&ReadResult::Retry, out);
                }
                Lookup::Found { version, value, expiry_ms } if fits_in_reply(bytes, value.len()) => {
                    bytes += RESULT_HEADER_BYTES + value.len();
                    if misses == 0 && bytes <= max_bytes {
                        put_found(version, value, ttl_left(expiry_ms, now_ms), out);
                    }
                }
                Lookup::Found { .. } => {
                    first_retry.get_or_insert(looked_up);
                    put_read_result(&ReadResult::Retry, out);
                }
                Lookup::Absent => put_read_result(&ReadResult::Absent, out),
                // Continue, so that the ownership of the remaining keys is checked.
                Lookup::NeedsIo => misses += 1,
            }
            looked_up += 1;
        });
        let awaits_expiry = expired_ms > 0 && read.on_expired == OnExpired::Await;
        if rejected.is_none() && misses == 0 && !awaits_expiry {
            if bytes <= max_bytes {
                let encoded_bytes = out.len() - start;
                self.net.conns.count_reply_bytes(encoded_bytes);
                return CachedRead::Replied;
            }
            rejected = Some(Status::Busy);
        }
        self.counters.reads_from_disk += misses;
        out.truncate(start);
        self.net.conns.add_in_flight(read.reply_to.conn, 1);
        match rejected {
            Some(status) => CachedRead::Rejected(status),
            None if awaits_expiry => CachedRead::AwaitsExpiry(expired_ms),
            None => CachedRead::NeedsIo { keys: first_retry.unwrap_or(looked_up), bytes },
        }
    }

    /// Spawns a task that reads the keys from the tables. It sees the tree's current state or a later one, and both are
    /// linearizable for a confirmed read.
    ///
    /// The request has `count` keys, and those that are not in `keys` get `Retry`. `held` covers the values that the
    /// lookups copy from the memtables at once.
    fn read_from_disk(
        &mut self,
        slot: Slot,
        header: StatusHeader,
        read: PendingRead,
        keys: Vec<(usize, (KeyspaceId, &[u8]))>,
        (count, mut held): (usize, HeldBytes),
    ) {
        self.disk_reads += 1;
        let tree = self.shards[slot].tree.clone();
        let mailbox = self.mailbox.clone();
        let (id, has_peers) = (self.config.id, self.shards[slot].replica.has_peers());
        let get = |(position, (keyspace, key))| {
            let got = tree.get(keyspace, key);
            async move { (position, got.await) }
        };
        let gets: Vec<_> = keys.into_iter().map(get).collect();
        held.add(size_of_val(&gets[..]));
        let (key, now_ms) = (self.shards[slot].key(), self.read_time_ms(slot, &header));
        self.host.spawn(async move {
            let expired_ms = Cell::new(0);
            let result = |got: Result<Option<Value>, StorageError>| match got {
                Ok(Some(found)) if found.expiry_ms <= now_ms && read.on_expired != OnExpired::Serve => {
                    expired_ms.set(expired_ms.get().max(found.expiry_ms));
                    (ReadResult::Retry, true)
                }
                Ok(Some(Value { value, version, expiry_ms })) => {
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
            let results = DiskReadResults::read(gets, count, held, result).await;
            mailbox.post(TaskResult::DiskRead(DiskRead { key, read, header, results, expired_ms: expired_ms.get() }));
        });
    }

    /// Handles the result of a disk read task.
    pub(super) fn on_disk_read(&mut self, now: Now, done: DiskRead) {
        let DiskRead { key, read, header, results, expired_ms } = done;
        self.disk_reads -= 1;
        self.counters.unreadable += results.unreadable;
        let slot = self.shards.slot_of(key);
        if let Some(slot) = slot.filter(|_| results.unreadable > 0) {
            self.check_corruption(now, slot);
        }
        match slot.filter(|&slot| self.shards[slot].replica.is_leader()) {
            Some(slot) if expired_ms > 0 && read.on_expired == OnExpired::Await => {
                self.await_expiry(slot, read, expired_ms)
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
        header.store_us = reply_to.elapsed_us(self.host.now());
        let bytes = STATUS_HEADER_BYTES + results.encoded_bytes();
        let is_backlogged = self.net.conns.is_backlogged(&self.host, reply_to.conn);
        if is_backlogged || bytes > self.net.conns.max_reply_bytes() || results.bytes.is_empty() {
            header.status = Status::Busy;
            return self.reject_with(reply_to, header);
        }
        self.count_read(slot, read);
        if let Some(out) = self.net.conns.read_reply_buffer(reply_to.conn, reply_to.id) {
            header.encode(results.ranges.len() as u32, out);
            results.encode(out);
            self.net.conns.count_reply_bytes(bytes);
        }
    }
}

/// Returns the first `count` keys in lookup order, each with its position in the request.
///
/// The first key stays first, so that a retried request always makes progress. The rest are sorted, so that keys in the
/// same block are read concurrently and share one disk read.
fn in_lookup_order(keys: &ReadKeys, count: usize) -> Vec<(usize, (KeyspaceId, &[u8]))> {
    let mut keys: Vec<_> = keys.iter().take(count.max(1)).enumerate().collect();
    keys[1..].sort_unstable_by_key(|&(_, key)| key);
    keys
}

/// One task's part of the bytes that all disk read tasks hold. Dropping it releases them.
struct HeldBytes {
    all: Rc<Cell<usize>>,
    all_max: usize,
    own: usize,
}

impl HeldBytes {
    fn new(all: Rc<Cell<usize>>, all_max: usize) -> HeldBytes {
        HeldBytes { all, all_max, own: 0 }
    }

    fn add(&mut self, bytes: usize) {
        self.own += bytes;
        self.all.set(self.all.get() + bytes);
    }

    /// Adds `bytes` unless the other tasks exceed the limit. One task can therefore always proceed.
    fn try_add(&mut self, bytes: usize) -> bool {
        let has_room = self.all.get() - self.own <= self.all_max;
        self.add(if has_room { bytes } else { 0 });
        has_room
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.all.set(self.all.get() - self.own);
    }
}

/// A finished disk read task.
pub(super) struct DiskRead {
    key: ReplicaKey,
    read: PendingRead,
    header: StatusHeader,
    results: DiskReadResults,
    /// The latest expiry among the keys that have expired only by the leader's clock, or 0.
    expired_ms: u64,
}

/// The results of one disk read task.
struct DiskReadResults {
    /// The encoded results, in the order of completion.
    bytes: Vec<u8>,
    /// The range of each key's result in `bytes`, in request order. An empty range means `Retry`.
    ranges: Vec<Range<usize>>,
    /// Number of keys whose lookup failed.
    unreadable: u64,
    held: HeldBytes,
}

impl DiskReadResults {
    /// Runs `gets`, each of which yields its position among the `count` keys of the request. Stops when the reply is
    /// full or the tasks hold too much. `result` converts a lookup's output and tells whether the lookup succeeded.
    async fn read<G>(
        gets: Vec<impl Future<Output = (usize, G)>>,
        count: usize,
        held: HeldBytes,
        result: impl Fn(G) -> (ReadResult, bool),
    ) -> DiskReadResults {
        let mut results =
            DiskReadResults { bytes: Vec::with_capacity(128 * count), ranges: vec![0..0; count], unreadable: 0, held };
        let mut gets = gets.into_iter();
        let Some(first) = gets.next() else { return results };
        let (position, got) = first.await;
        if !results.push(position, result(got)) {
            return results;
        }
        let is_small = results.bytes.len() <= SMALL_VALUE_BYTES;
        // Unordered, so that a finished lookup does not hold its value outside the account.
        let mut others = stream::iter(gets).buffer_unordered(if is_small { CONCURRENT_GETS_MAX } else { 1 });
        while let Some((position, got)) = others.next().await {
            if !results.push(position, result(got)) {
                break;
            }
        }
        results
    }

    /// Stores one result if it fits into the reply. Returns whether it fit.
    fn push(&mut self, position: usize, (result, is_read): (ReadResult, bool)) -> bool {
        let start = self.bytes.len();
        let value_bytes = if let ReadResult::Found(value) = &result { value.len() } else { 0 };
        self.unreadable += u64::from(!is_read);
        // The first small result needs no room, so that every task that has started makes progress.
        let is_exempt = start == 0 && value_bytes <= SMALL_VALUE_BYTES;
        let fits =
            fits_in_reply(STATUS_HEADER_BYTES + start, value_bytes) && (self.held.try_add(value_bytes) || is_exempt);
        if fits {
            put_read_result(&result, &mut self.bytes);
            self.ranges[position] = start..self.bytes.len();
        }
        fits
    }

    fn encoded_bytes(&self) -> usize {
        let missing = self.ranges.iter().filter(|range| range.is_empty()).count();
        self.bytes.len() + missing * RESULT_HEADER_BYTES
    }

    /// Appends the results to `out`, in request order.
    fn encode(&self, out: &mut Vec<u8>) {
        for range in &self.ranges {
            match &self.bytes[range.clone()] {
                [] => put_read_result(&ReadResult::Retry, out),
                encoded => out.extend_from_slice(encoded),
            }
        }
    }
}

/// Returns whether a value of `bytes` fits into a reply that is `so_far` bytes long. The first value always fits.
fn fits_in_reply(so_far: usize, bytes: usize) -> bool {
    so_far == STATUS_HEADER_BYTES || so_far + bytes <= REPLY_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use ringkv_wire::msg::client::decode_read_reply;

    /// Returns the length and first byte of each value in the reply. `values` lists (position in the request, length)
    /// in lookup order.
    fn reply_for(values: &[(usize, usize)]) -> Vec<Option<(usize, u8)>> {
        let gets = values.iter().map(|&(position, bytes)| std::future::ready((position, (position, bytes)))).collect();
        let result = |(position, bytes)| {
            let value = vec![position as u8; bytes].into();
            (ReadResult::Found(value::Value { value, version: 1, ttl: None }), true)
        };
        let held = HeldBytes::new(Rc::default(), 0);
        let answers =
            DiskReadResults::read(gets, values.len(), held, result).now_or_never().expect("all lookups are ready");
        let mut reply = Vec::new();
        StatusHeader::new(Status::Ok).encode(values.len() as u32, &mut reply);
        answers.encode(&mut reply);
        assert_eq!(reply.len(), STATUS_HEADER_BYTES + answers.encoded_bytes());
        let (_, results) = decode_read_reply(reply.into()).expect("the reply is well formed").remove(0);
        let summarize = |result| match result {
            ReadResult::Found(value) => Some((value.len(), value[0])),
            _ => None,
        };
        results.iter().map(summarize).collect()
    }

    #[test]
    fn first_key_is_read_first_and_the_rest_in_key_order() {
        let keys = ["c", "d", "a", "b"].map(|key| (KeyspaceId(16), key.as_bytes()));
        let positions: Vec<_> =
            in_lookup_order(&ReadKeys::new(keys.into_iter()), 4).into_iter().map(|(position, _)| position).collect();
        assert_eq!(positions, [0, 2, 3, 1]);
    }

    #[test]
    fn results_are_encoded_in_request_order() {
        let values: Vec<_> = (0..100).map(|n| (n * 37 % 100, 1 + n)).collect();
        let found = reply_for(&values);
        assert!(values.iter().all(|&(position, bytes)| found[position] == Some((bytes, position as u8))));
        assert_eq!(reply_for(&[]), []);
    }

    #[test]
    fn overflowing_values_get_retry_but_the_first_always_fits() {
        let max = REPLY_BYTES_MAX;
        assert_eq!(reply_for(&[(2, max / 2), (0, max / 3), (3, max / 3), (1, 1)]).iter().flatten().count(), 2);
        assert_eq!(reply_for(&[(1, max + 1), (0, 1)]), [None, Some((max + 1, 1))]);
    }
}
