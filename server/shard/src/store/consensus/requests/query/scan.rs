//! Serves the pages of scans. See `docs/design/requests.md`.
//!
//! A confirmed page waits in a queue. The event loop then reads it in place if it is small and cached,
//! within one budget per iteration. Any other page waits for the key order of the memtables if that lags. The loop
//! fixes its view of the tree, and a task reads it. A state later than the confirmed one is equally valid.
//!
//! The page of a pin shares the queue. It needs no confirmation and no replica.

use crate::host::StoreDisk;
use crate::metrics::Operation;
use crate::store::consensus::requests::lookup::{OnExpired, OnLocked, PendingRead};
use crate::store::consensus::transactions::Waiting;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::QueryHandler;
use crate::store::meter::Access;
use crate::store::shard_state::{ReplicaKey, Slot, check_keyspace};
use bytes::Bytes;
use ringkv_core::share::FairQueue;
use ringkv_core::transaction::{Claim, KeyLock, Wait};
use ringkv_storage::error::StorageError;
use ringkv_storage::key::Record;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::tree::{InPlaceReader, NeedsTask, Page, PageEnd, PageLimits};
use ringkv_wire::ids::{KeyspaceId, Now};
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::msg::pin::{PinPoint, PinnedScan};
use ringkv_wire::msg::query::Query;
use ringkv_wire::msg::scan::{SCAN_BYTES_MAX, SCAN_ROWS_MAX, ScanNext, ScanRequest, ScanRow};
use ringkv_wire::range::KeyRange;
use ringkv_wire::status::Status;
use ringkv_wire::value::ttl_left;

/// Maximum number of pages that a store reads at a time.
const RUNNING_MAX: usize = 8;
/// The memory that a running page may need, in bytes: the largest value, in its block and in the reply.
const RUNNING_BYTES: usize = 2 * VALUE_BYTES_MAX;
/// Maximum size of the waiting pages, in bytes. Each counts its payload and [`WAITING_OVERHEAD_BYTES`].
const WAITING_BYTES_MAX: usize = 2 << 20;
const WAITING_OVERHEAD_BYTES: usize = 1024;
/// A page that has waited this long is rejected as busy, ns. After 1 s its client would close the connection and send
/// the page again, and an overloaded store would read only pages that no client awaits.
const WAIT_NS_MAX: u64 = 500_000_000;
/// Maximum number of keys that one page examines.
const RECORDS_MAX: usize = 8192;
/// Maximum capacity of [`Scans::spare_payload`], in bytes.
const SPARE_PAYLOAD_BYTES_MAX: usize = 32 << 10;

/// The scan pages of a store that are in progress.
#[derive(Default)]
pub(crate) struct Scans {
    waiting: FairQueue<Box<PendingPage>>,
    running: usize,
    in_place: InPlaceReader,
    /// The start of the iteration for which the budget of `in_place` was refilled, boot ns.
    refilled_ns: u64,
    /// An empty buffer, kept to reuse its allocation for the pages that are read in place.
    spare_payload: Vec<u8>,
}

pub(crate) struct PendingPage {
    replica: ReplicaKey,
    /// The pin to read instead of the replica's tree.
    pin: Option<PinPoint>,
    read: PendingRead,
    /// The header of a successful reply.
    header: StatusHeader,
    keyspace: KeyspaceId,
    request: ScanRequest,
    /// The page's cost in [`Scans::waiting`].
    bytes: usize,
    /// The time at which the page entered the queue, boot ns.
    queued_ns: u64,
}

/// The result of a task for one page.
pub(crate) enum ScanTaskResult {
    /// The memtables are in key order.
    Ordered(Box<PendingPage>),
    Read(Box<PendingPage>, Result<EncodedPage, StorageError>),
}

pub(crate) struct EncodedPage {
    payload: Vec<u8>,
    rows: u64,
    /// The log time by which TTLs were judged, if that of a row had run out although the row has not expired yet.
    overdue_at_ms: Option<u64>,
}

impl QueryHandler<'_> {
    /// Queues a confirmed page, or rejects it as busy.
    pub(super) fn serve_scan(&mut self, slot: Slot, read: PendingRead, header: StatusHeader, query: Query) {
        let bytes = query.payload.len() + WAITING_OVERHEAD_BYTES;
        let Ok(request) = ScanRequest::decode(query.payload) else {
            return self.replies().reject_with(read.reply_to, StatusHeader { status: Status::Malformed, ..header });
        };
        let replica = self.shards[slot].key();
        let keyspace = query.keyspace;
        let now = self.env.timing.iteration_start();
        self.queue_page(
            now,
            PendingPage { replica, pin: None, read, header, keyspace, request, bytes, queued_ns: now.boot_ns },
        );
    }

    /// Queues the page of a pin, or rejects it.
    pub(in crate::store::consensus) fn serve_pinned_scan(&mut self, read: PendingRead, query: Query) {
        let Query { shard, keyspace, payload, .. } = query;
        let bytes = payload.len() + WAITING_OVERHEAD_BYTES;
        let now = self.env.timing.iteration_start();
        let Ok(PinnedScan { at, request }) = PinnedScan::decode(payload) else {
            return self.replies().reject(read.reply_to, Status::Malformed);
        };
        let Some(replica) = self.pins.find(shard, at.id).map(|pin| pin.replica) else {
            // A follower may still apply the cut.
            let is_behind = self.shards.slot(shard).is_some_and(|slot| self.shards[slot].replica.applied < at.index);
            return self.replies().reject(read.reply_to, if is_behind { Status::Starting } else { Status::PinLost });
        };
        let header = StatusHeader { shard, index: at.index, ..self.replies().status_header(None, Status::Ok) };
        let pin = Some(at);
        let queued_ns = now.boot_ns;
        self.queue_page(now, PendingPage { replica, pin, read, header, keyspace, request, bytes, queued_ns });
    }

    fn queue_page(&mut self, now: Now, pending: PendingPage) {
        let tenant = pending.read.reply_to.tenant;
        if !self.queries.scans.waiting.costs().admits(tenant, WAITING_BYTES_MAX) {
            return self.reject_page(&pending, Status::Busy);
        }
        self.queries.scans.waiting.push(tenant, pending.bytes, Box::new(pending));
        self.start_waiting_pages(now);
    }

    /// Handles the result of a page's task.
    pub(crate) fn on_scan_task_result(&mut self, now: Now, result: ScanTaskResult) {
        self.queries.scans.running -= 1;
        match result {
            // The page itself puts the few writes since the task in order.
            ScanTaskResult::Ordered(pending) => self.start_page(pending, true),
            ScanTaskResult::Read(pending, Ok(page)) => self.finish_page(&pending, &page),
            ScanTaskResult::Read(pending, Err(error)) => self.fail_page(&pending, &error),
        }
        self.start_waiting_pages(now);
    }

    fn start_waiting_pages(&mut self, now: Now) {
        while self.queries.scans.running < (self.env.buffer_bytes() / RUNNING_BYTES).clamp(1, RUNNING_MAX)
            && let Some(pending) = self.queries.scans.waiting.pop()
        {
            if now.boot_ns.saturating_sub(pending.queued_ns) < WAIT_NS_MAX {
                self.start_page(pending, false);
            } else {
                self.reject_page(&pending, Status::Busy);
            }
        }
    }

    /// Serves a page in place, spawns its next task, or rejects it.
    fn start_page(&mut self, mut pending: Box<PendingPage>, is_ordered: bool) {
        if let Some(at) = pending.pin {
            return self.start_pinned_page(pending, at);
        }
        let slot = match self.check_page(&pending) {
            Ok(slot) => slot,
            Err(status) => return self.reject_page(&pending, status),
        };
        let state = &self.shards[slot];
        let ScanRequest { range, reverse, .. } = &pending.request;
        // The page ends before the first key that a transaction may write, and waits only if it starts there.
        let locked = state.replica.transactions().first_blocked_key(pending.keyspace, range, *reverse);
        let locked = locked.filter(|_| pending.read.on_locked != OnLocked::Ignore);
        if let Some(key) = locked.as_ref().filter(|key| pending.request.starts_at(key)) {
            return self.await_unlock(slot, &pending, key.clone());
        }
        pending.header.index = state.replica.applied();
        let range = range_before(&pending.request, locked.as_ref());
        if self.serve_in_place(slot, &pending, &range, locked.clone()).is_ok() {
            return;
        }
        let state = &self.shards[slot];
        self.queries.scans.running += 1;
        if !is_ordered && state.tree.reader().needs_ordering() {
            let tree = state.tree.clone();
            return self.env.spawn(async move {
                Activity::Scan.enter();
                tree.reader().order_memtables().await;
                TaskResult::Scan(ScanTaskResult::Ordered(pending))
            });
        }
        let limits = page_limits(&pending.request);
        let page = state.tree.reader().page(pending.keyspace, &range.start, range.end.as_deref(), limits);
        let now_ms = self.shards.read_time_ms(slot, &pending.header);
        self.env.spawn_scan(async move {
            Activity::Scan.enter();
            let encoded = encode(page, now_ms, locked).await;
            TaskResult::Scan(ScanTaskResult::Read(pending, encoded))
        });
    }

    /// Reads `range` and finishes the page within this iteration. The range ends before the key `locked`, if any.
    fn serve_in_place(
        &mut self,
        slot: Slot,
        pending: &PendingPage,
        range: &KeyRange,
        locked: Option<Bytes>,
    ) -> Result<(), NeedsTask> {
        let scans = &mut self.queries.scans;
        let iteration_ns = self.env.timing.iteration_start().boot_ns;
        if std::mem::replace(&mut scans.refilled_ns, iteration_ns) != iteration_ns {
            scans.in_place.refill();
        }
        let now_ms = self.shards.read_time_ms(slot, &pending.header);
        let mut page = EncodedPage::new(std::mem::take(&mut scans.spare_payload));
        let end = scans.in_place.read(
            &self.shards[slot].tree,
            pending.keyspace,
            (&range.start, range.end.as_deref()),
            page_limits(&pending.request),
            |key, record| page.push_row(key, record, now_ms),
        )?;
        page.push_end(end, locked);
        self.counters.scan_pages_in_place += 1;
        self.finish_page(pending, &page);
        if page.payload.capacity() <= SPARE_PAYLOAD_BYTES_MAX {
            page.payload.clear();
            self.queries.scans.spare_payload = page.payload;
        }
        Ok(())
    }

    #[cold]
    fn await_unlock(&mut self, slot: Slot, pending: &PendingPage, key: Bytes) {
        let waiting = Waiting::Read(pending.read.clone());
        let claim = Claim::of_keys([KeyLock::shared(pending.keyspace, key)]);
        let waits = match pending.read.on_locked {
            OnLocked::Report => Err(Status::Locked),
            _ => self.raft().wait_for_transactions(slot, waiting, pending.bytes, Wait::Read(claim)),
        };
        waits.unwrap_or_else(|status| self.reject_page(pending, status));
    }

    fn start_pinned_page(&mut self, pending: Box<PendingPage>, at: PinPoint) {
        let shard = pending.replica.shard;
        let Some(view) = self.pins.find(shard, at.id).filter(|pin| pin.at == at).map(|pin| pin.view.clone()) else {
            return self.reject_page(&pending, Status::PinLost);
        };
        // The replica may have purged a part of a dropped keyspace before it took the pin.
        if let Err(status) = check_keyspace(shard, &self.env.map, pending.read.epoch, pending.keyspace) {
            return self.reject_page(&pending, status);
        }
        self.queries.scans.running += 1;
        self.env.spawn_scan(async move {
            Activity::Scan.enter();
            let range = &pending.request.range;
            let limits = page_limits(&pending.request);
            let page = view.page(pending.keyspace, &range.start, range.end.as_deref(), limits).await;
            TaskResult::Scan(ScanTaskResult::Read(pending, encode(page, at.log_time_ms, None).await))
        });
    }

    /// Returns the slot of a page's replica, if that can still serve it. Otherwise the page could silently lack rows.
    fn check_page(&self, pending: &PendingPage) -> Result<Slot, Status> {
        let slot = self.shards.slot_of(pending.replica).ok_or(Status::Moved)?;
        let state = &self.shards[slot];
        state.check_keyspace(&self.env.map, pending.read.epoch, pending.keyspace)?;
        // A repair takes the tree back to an earlier index.
        if state.replica.is_rebuilding() || state.replica.applied() < pending.header.index {
            return Err(Status::Starting);
        }
        Ok(slot)
    }

    fn finish_page(&mut self, pending: &PendingPage, page: &EncodedPage) {
        let Some(now_ms) = page.overdue_at_ms.filter(|_| pending.read.on_expired != OnExpired::Serve) else {
            self.counters.scan_pages += 1;
            self.counters.scan_rows += page.rows;
            self.meter.count_keys(Operation::Scan, page.rows as usize);
            self.meter.count_in_keyspace(pending.keyspace, Access::Read, page.rows as usize);
            return self.replies().send_query_reply(pending.read.reply_to, pending.header, &page.payload);
        };
        match self.shards.slot_of(pending.replica).filter(|&slot| self.shards[slot].replica.is_leader()) {
            // Wait for all of `now_ms`, because further rows take the places of the expired ones.
            Some(slot) if pending.read.on_expired == OnExpired::Await => {
                self.raft().await_expiry(slot, pending.read.clone(), now_ms)
            }
            Some(_) => self.reject_page(pending, Status::Busy),
            None => self.reject_page(pending, Status::NotLeader),
        }
    }

    fn fail_page(&mut self, pending: &PendingPage, error: &StorageError) {
        self.counters.unreadable += 1;
        let slot = self.shards.slot_of(pending.replica);
        // No repair reaches a pin, so the retry finds it lost. A new pin of a sole replica would be no better.
        if let Some(at) = pending.pin
            && slot.is_none_or(|slot| error.is_corruption() && self.shards[slot].replica.has_peers())
        {
            self.pins.remove_if(|pin| pin.replica == pending.replica && pin.at == at);
        }
        let Some(slot) = slot else { return self.reject_page(pending, Status::Moved) };
        self.raft().check_corruption(slot);
        // The client retries at the next leader or after the repair. `check_corruption` logs the error once.
        if error.is_corruption() && self.shards[slot].replica.has_peers() {
            return self.reject_page(pending, Status::Starting);
        }
        let id = self.env.config.id;
        let shard = pending.header.shard;
        tracing::error!("store {id} cannot scan shard {shard}: {error}; check the disk and `kvctl status`");
        self.reject_page(pending, Status::Unreadable);
    }

    fn reject_page(&mut self, pending: &PendingPage, status: Status) {
        let slot = self.shards.slot_of(pending.replica);
        self.replies().reject_for(slot, pending.read.reply_to, status);
    }
}

/// Returns the part of the request's range that the page reaches before the key `locked`.
fn range_before(request: &ScanRequest, locked: Option<&Bytes>) -> KeyRange {
    let mut range = request.range.clone();
    match locked {
        Some(key) if request.reverse => range.start = [key, &[0][..]].concat().into(),
        Some(key) => range.end = Some(key.clone()),
        None => {}
    }
    range
}

fn page_limits(request: &ScanRequest) -> PageLimits {
    let ScanRequest { rows, bytes, keys_only, oversized_start, reverse, .. } = *request;
    let rows = rows.min(SCAN_ROWS_MAX) as usize;
    let bytes = bytes.min(SCAN_BYTES_MAX) as usize;
    PageLimits { rows, bytes, records: RECORDS_MAX, keys_only, oversized_start, reverse }
}

/// Reads a page, and returns the payload of its reply with the TTLs that remain at log time `now_ms`. The page's
/// range ends before the key `locked`, if there is one.
async fn encode(page: Page<StoreDisk>, now_ms: u64, locked: Option<Bytes>) -> Result<EncodedPage, StorageError> {
    let mut encoded = EncodedPage::new(Vec::new());
    let end = page.read(|key, record| encoded.push_row(key, record, now_ms)).await?;
    encoded.push_end(end, locked);
    Ok(encoded)
}

impl EncodedPage {
    fn new(mut payload: Vec<u8>) -> EncodedPage {
        payload.reserve(2048);
        EncodedPage { payload, rows: 0, overdue_at_ms: None }
    }

    /// Appends a row with the TTL that remains at log time `now_ms`.
    #[inline]
    fn push_row(&mut self, key: &[u8], record: Record<'_>, now_ms: u64) {
        let ttl_ms = ttl_left(record.expiry_ms, now_ms).map_or(0, |ttl| ttl.as_millis() as u64);
        let value = record.value.unwrap_or_default();
        ScanRow { key, value, version: record.version, ttl_ms }.encode(&mut self.payload);
        self.rows += 1;
        if record.expiry_ms <= now_ms {
            self.overdue_at_ms = Some(now_ms);
        }
    }

    /// Appends the start of the next page: `end`, or else the key `locked`.
    fn push_end(&mut self, end: Option<PageEnd>, locked: Option<Bytes>) {
        let next = end.map(|end| ScanNext { key: end.next_key.into(), row_bytes: end.next_row_bytes as u32 });
        let next = next.or(locked.map(|key| ScanNext { key, row_bytes: 0 }));
        ScanNext::encode_end(next.as_ref(), &mut self.payload);
    }
}
