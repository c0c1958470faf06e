//! From commits to batches: order, group commit, segment switch, acknowledgement.
//!
//! Commits queue in the order of their calls. The next batch takes as many records from the queue's front as fit, of as many commits
//! as there are, when no batch is in flight; when some are, up to four, only once it is worth a write and a flush of its own.
//! Batches are acknowledged in order of their number. The first write or sync that fails poisons the log: whatever is not acknowledged by then, and all that comes
//! later, fails; an answer that comes in after the failure is not trusted, since one failed sync may have eaten the error of
//! another.

use super::index::{BatchPosition, LogMetadata};
use super::record::{CONFIG_BYTES_MAX, DiskRecord};
use super::rewrite::PendingRewrites;
use super::segment::batch::{BatchBuilder, BatchStream, FLAG_FIRST, FLAG_HEADER, PutResult};
use super::segment::{self, HeaderEnd, Segment, SegmentFile};
use super::waiters::{AppendHandle, AppendStatus, Waiters};
use super::{Record, ShardState, WalOptions, WalStats, reclaim};
use crate::disk::{Disk, DiskBuf};
use crate::error::{DiskError, StorageError};
use ringkv_wire::entry::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Entries that go along take no more than such a part of a segment.
const REWRITE_LIMIT_DIVISOR: u64 = 3;
/// One of which more than such a part of a segment is written goes on instead.
const RESTART_LIMIT_DIVISOR: u64 = 8;

/// Batches in flight at most.
pub(crate) const IN_FLIGHT_MAX: usize = 4;
/// So many bytes of entries are worth a batch beside another one. Fewer wait for that one's end: the disk flushes one after the other
/// anyway, and each flush costs processor time here and below.
const CONCURRENT_BATCH_BYTES_MIN: usize = 64 << 10;

/// What a commit carries: the caller's records, or the log's own.
pub(super) enum QueuedRecord {
    Record(Record),
    Internal(DiskRecord),
    /// Segments below this one go; becomes records when its turn comes, from what the log knows then.
    Retire(u64),
}

struct PendingAppend {
    items: VecDeque<QueuedRecord>,
    handle: Rc<AppendHandle>,
    /// Of the entry at the front: bytes already in batches, and where it began.
    fragment_offset: usize,
    fragment_start: Option<BatchPosition>,
}

/// A closed batch on its way to the disk.
struct SealedBatch<F> {
    number: u64,
    handle: Rc<SegmentFile<F>>,
    offset: u64,
    buf: DiskBuf,
}

struct InFlightWrite {
    number: u64,
    write: Pin<Box<dyn Future<Output = Result<(), DiskError>>>>,
    started: bool,
    written: bool,
}

/// Everything the log holds in memory.
pub(crate) struct State<D: Disk> {
    pub(crate) disk: D,
    pub(crate) options: WalOptions,
    pub(crate) metadata: LogMetadata,
    /// Live segments; the last one takes the batches.
    pub(crate) segments: BTreeMap<u64, Segment<D::File>>,
    /// Segments below are not needed; as the log itself says.
    pub(crate) oldest: u64,
    /// Ready for the next switches, in order. The last one is the reserve.
    pub(crate) prepared: VecDeque<Rc<SegmentFile<D::File>>>,
    /// Why no further segment could be prepared.
    pub(crate) prepare_error: Option<DiskError>,
    pub(crate) stream: BatchStream,
    /// Entries that go along into the next segment.
    pub(crate) rewrites: PendingRewrites,
    /// (first, last) batch of each head that is not wholly durable.
    pending_headers: VecDeque<(u64, u64)>,
    /// Highest batch number known durable, all before it too.
    pub(crate) durable: u64,
    pub(crate) poisoned: Option<Arc<DiskError>>,
    pub(crate) stats: WalStats,
    queue: VecDeque<PendingAppend>,
    /// Bytes of the entries in it.
    queued_bytes: usize,
    ready: VecDeque<SealedBatch<D::File>>,
    in_flight: VecDeque<InFlightWrite>,
    next_append_id: u64,
}

impl<D: Disk> State<D> {
    /// `segments` is not empty; its last one takes the next batch.
    pub(crate) fn new(
        disk: D,
        options: WalOptions,
        metadata: LogMetadata,
        segments: BTreeMap<u64, Segment<D::File>>,
        oldest: u64,
        stream: BatchStream,
    ) -> State<D> {
        assert!(!segments.is_empty());
        State {
            disk,
            options,
            metadata,
            segments,
            oldest,
            prepared: VecDeque::new(),
            prepare_error: None,
            rewrites: PendingRewrites::default(),
            pending_headers: VecDeque::new(),
            durable: stream.next_number - 1,
            stream,
            poisoned: None,
            stats: WalStats::default(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            ready: VecDeque::new(),
            in_flight: VecDeque::new(),
            next_append_id: 1,
        }
    }

    /// Sequence of the segment that takes batches.
    pub(crate) fn current_sequence(&self) -> u64 {
        self.segments.keys().next_back().copied().unwrap_or_default()
    }

    /// Bytes left in the segment that takes batches, and its length.
    pub(crate) fn segment_space(&self) -> (u64, u64) {
        self.segments.values().next_back().map_or((0, 0), |s| (s.handle.bytes - s.end, s.handle.bytes))
    }

    /// Whether this is the last segment of a full disk.
    fn on_last_segment(&self) -> bool {
        self.prepare_error.is_some() && self.prepared.is_empty()
    }

    /// What the last segment of a full disk keeps from a record, bytes: half of it is for votes and states, an eighth for
    /// the records that free segments.
    fn reserved_bytes(&self, item: Option<&QueuedRecord>) -> u64 {
        let bytes = self.segment_space().1;
        match item {
            Some(QueuedRecord::Record(Record::Entry(_))) if self.on_last_segment() => bytes / 2,
            Some(QueuedRecord::Record(_)) if self.on_last_segment() => bytes / 8,
            _ => 0,
        }
    }

    /// Oldest segment in which a fragmented entry began that has not ended yet.
    pub(crate) fn fragment_start_segment(&self) -> Option<u64> {
        self.queue.iter().find_map(|append| append.fragment_start).map(|position| position.segment)
    }

    fn new_handle(&mut self) -> Rc<AppendHandle> {
        self.next_append_id += 1;
        Rc::new(AppendHandle { id: self.next_append_id, status: AppendStatus::Queued.into() })
    }

    /// Takes a commit: behind all others.
    pub(crate) fn enqueue(&mut self, records: Vec<Record>) -> Rc<AppendHandle> {
        let ticket = self.new_handle();
        if records.is_empty() {
            ticket.set(AppendStatus::Batched(0));
        } else {
            self.queued_bytes += records.iter().map(entry_bytes).sum::<usize>();
            let items = records.into_iter().map(QueuedRecord::Record).collect();
            self.queue.push_back(PendingAppend {
                items,
                handle: ticket.clone(),
                fragment_offset: 0,
                fragment_start: None,
            });
        }
        ticket
    }

    /// Says that segments below `oldest` go: in front of all, since those in front may wait for a segment.
    pub(crate) fn enqueue_retire(&mut self, oldest: u64) -> Rc<AppendHandle> {
        let ticket = self.new_handle();
        let items = VecDeque::from([QueuedRecord::Retire(oldest)]);
        self.queue.push_front(PendingAppend {
            items,
            handle: ticket.clone(),
            fragment_offset: 0,
            fragment_start: None,
        });
        ticket
    }

    pub(crate) fn poison_error(&self) -> Option<StorageError> {
        self.poisoned.clone().map(|cause| StorageError::Poisoned { cause })
    }

    /// Starts what can be started, polls what may have completed, acknowledges in order.
    pub(crate) fn drive(&mut self, waiters: &Arc<Waiters>) {
        let waker = Waker::from(waiters.clone());
        let mut context = Context::from_waker(&waker);
        let (mut all, mut changed) = (waiters.take_woken(), false);
        loop {
            changed |= self.submit_batches();
            match self.poll_writes(all, &mut context) {
                Ok(false) => break,
                Ok(true) => changed |= self.advance_durable(),
                Err(error) => {
                    self.poison(error);
                    changed = true;
                    break;
                }
            }
            all = false;
        }
        if changed {
            waiters.wake_all();
        }
    }

    /// Whether any write completed.
    fn poll_writes(&mut self, all: bool, context: &mut Context<'_>) -> Result<bool, DiskError> {
        let mut any = false;
        for pending in self.in_flight.iter_mut().filter(|pending| !pending.written && (all || !pending.started)) {
            pending.started = true;
            if let Poll::Ready(result) = pending.write.as_mut().poll(context) {
                result?;
                pending.written = true;
                any = true;
            }
        }
        Ok(any)
    }

    fn advance_durable(&mut self) -> bool {
        let before = self.durable;
        while self.in_flight.front().is_some_and(|pending| pending.written) {
            if let Some(pending) = self.in_flight.pop_front() {
                assert!(pending.number == self.durable + 1);
                self.durable = pending.number;
                self.stats.batches += 1;
                self.stats.syncs += 1;
            }
        }
        while self.pending_headers.front().is_some_and(|(_, last)| *last <= self.durable) {
            self.pending_headers.pop_front();
        }
        self.durable != before
    }

    /// What headers say is synced. Part of a head counts for nothing: without the rest its segment is unborn, and recovery
    /// must not miss it.
    fn synced(&self) -> u64 {
        self.pending_headers.front().map_or(self.durable, |(first, _)| self.durable.min(first - 1))
    }

    /// The log takes no more, for good.
    pub(crate) fn poison(&mut self, cause: DiskError) {
        tracing::error!(error = %cause, "the log is poisoned");
        self.poisoned = Some(Arc::new(cause));
        self.stats.poisoned = true;
        self.in_flight.clear();
        self.ready.clear();
        self.queue.clear();
        self.queued_bytes = 0;
    }

    /// Bytes of entries that have not found a place yet.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Fills the free slots. Whether a commit failed.
    fn submit_batches(&mut self) -> bool {
        let mut failed = false;
        while self.poisoned.is_none() {
            while self.in_flight.len() < IN_FLIGHT_MAX {
                let Some(batch) = self.ready.pop_front() else { break };
                self.start_write(batch);
            }
            let should_wait = !self.in_flight.is_empty() && self.queued_bytes < CONCURRENT_BATCH_BYTES_MIN;
            if should_wait || self.in_flight.len() >= IN_FLIGHT_MAX || self.queue.is_empty() {
                break;
            }
            match self.build_batch() {
                BuildResult::Progress => {}
                BuildResult::Rejected => failed = true,
                BuildResult::Blocked => break,
            }
        }
        failed
    }

    fn start_write(&mut self, batch: SealedBatch<D::File>) {
        let SealedBatch { number, handle, offset, buf } = batch;
        let disk = self.disk.clone();
        let write = Box::pin(async move { disk.write_durable(&handle.file, offset, buf).await.0 });
        self.in_flight.push_back(InFlightWrite { number, write, started: false, written: false });
    }

    /// Makes one batch of the queue's front, or switches to the next segment.
    fn build_batch(&mut self) -> BuildResult {
        let max_bytes = segment::batch_bytes(self.options.segment_bytes) as u64;
        let free_bytes = self.segment_space().0;
        let reserved = self.reserved_bytes(self.queue.front().and_then(|append| append.items.front()));
        let mut builder = BatchBuilder::new(free_bytes.saturating_sub(reserved).min(max_bytes) as usize);
        builder.reserve(self.queued_bytes);
        let (mut finished, mut failed) = (Vec::new(), false);
        while let Some(mut append) = self.queue.pop_front() {
            match self.fill_from(&mut append, &mut builder) {
                Ok(true) => finished.push(append.handle),
                Ok(false) => {
                    self.queue.push_front(append);
                    break;
                }
                Err(error) => {
                    let remaining = append
                        .items
                        .iter()
                        .map(|item| if let QueuedRecord::Record(r) = item { entry_bytes(r) } else { 0 });
                    self.queued_bytes -= remaining.sum::<usize>();
                    append.handle.set(AppendStatus::Failed(error));
                    failed = true;
                }
            }
        }
        finished.iter().for_each(|ticket| ticket.set(AppendStatus::Batched(self.stream.next_number)));
        if !builder.is_empty() {
            self.seal_batch(builder, 0);
        } else if !failed {
            return self.switch_segment();
        }
        if failed { BuildResult::Rejected } else { BuildResult::Progress }
    }

    /// Moves records of a commit into the batch. `false`: the batch is full.
    fn fill_from(&mut self, append: &mut PendingAppend, builder: &mut BatchBuilder) -> Result<bool, StorageError> {
        let batch_bytes = segment::batch_bytes(self.options.segment_bytes);
        while let Some(item) = append.items.front() {
            if self.segment_space().0 <= self.reserved_bytes(Some(item)) {
                return Ok(false);
            }
            let disk_record = match item {
                QueuedRecord::Record(record) => self.validate(record)?,
                QueuedRecord::Internal(disk_record) => disk_record.clone(),
                QueuedRecord::Retire(oldest) => {
                    append.items = reclaim::retire_records(&self.metadata, *oldest);
                    continue;
                }
            };
            if let DiskRecord::Entry(entry) = &disk_record {
                let position = self.next_position();
                match builder.put_entry(entry, append.fragment_offset, batch_bytes) {
                    PutResult::Full => return Ok(false),
                    PutResult::Partial(done) => {
                        append.fragment_offset = done;
                        append.fragment_start.get_or_insert(position);
                        return Ok(false);
                    }
                    PutResult::Done => {}
                }
                let at = append.fragment_start.take().unwrap_or(position);
                append.fragment_offset = 0;
                self.rewrites.invalidate(entry.shard);
                if let Some(log) = self.metadata.shards.get_mut(&entry.shard) {
                    log.append(entry.index, entry.term, at, position.number);
                }
            } else if !builder.put(&disk_record) {
                return Ok(false);
            } else {
                if let DiskRecord::Shard { state: ShardState { shard, .. }, .. }
                | DiskRecord::Compacted { shard, .. }
                | DiskRecord::ShardRemoved(shard) = &disk_record
                {
                    self.rewrites.invalidate(*shard);
                }
                self.metadata.apply(&disk_record);
                if let DiskRecord::OldestSegment(segment) = disk_record {
                    self.oldest = segment;
                }
            }
            if let Some(QueuedRecord::Record(record)) = append.items.pop_front() {
                self.queued_bytes -= entry_bytes(&record);
            }
        }
        Ok(true)
    }

    /// Where the next batch will stand.
    pub(crate) fn next_position(&self) -> BatchPosition {
        let offset = self.segments.values().next_back().map_or(0, |segment| segment.end);
        BatchPosition { segment: self.current_sequence(), offset, number: self.stream.next_number }
    }

    /// Checks a caller's record against what the log holds, and says how it is logged.
    fn validate(&self, record: &Record) -> Result<DiskRecord, StorageError> {
        let shard_log = |shard| self.metadata.shards.get(&shard).ok_or(StorageError::UnknownShard { shard });
        Ok(match record {
            Record::Entry(entry) => {
                let log = shard_log(entry.shard)?;
                let (first, next) = (log.state.compacted_index.saturating_add(1), log.last_index().saturating_add(1));
                if !(first..=next).contains(&entry.index) {
                    return Err(StorageError::LogGap { shard: entry.shard, first, next, got: entry.index });
                }
                DiskRecord::Entry(entry.clone())
            }
            Record::HardState { shard, generation, hard } => {
                if !hard.can_follow(&shard_log(*shard)?.state.hard) {
                    return Err(StorageError::HardStateRegression { shard: *shard });
                }
                DiskRecord::HardState { shard: *shard, generation: *generation, hard: *hard }
            }
            Record::ShardState(state) => self.validate_state(state)?,
            Record::ShardRemoved(shard) => DiskRecord::ShardRemoved(*shard),
            Record::Peer { store, incarnation } => DiskRecord::Peer { store: *store, incarnation: *incarnation },
            Record::Admitted => DiskRecord::Store { admitted: true },
        })
    }

    /// A state with a higher floor is a snapshot: the entries behind it stay only when the log holds the floor's own entry
    /// (Raft §7). The floor that the log raised itself stays, and so does the flushed index.
    fn validate_state(&self, state: &ShardState) -> Result<DiskRecord, StorageError> {
        assert!(state.config.len() <= CONFIG_BYTES_MAX, "{}: configuration too long", state.shard);
        let mut state = state.clone();
        let Some(log) = self.metadata.shards.get(&state.shard) else {
            let kept_index = state.compacted_index;
            return Ok(DiskRecord::Shard { state, kept_index });
        };
        if !state.hard.can_follow(&log.state.hard) {
            return Err(StorageError::HardStateRegression { shard: state.shard });
        }
        state.flushed_index = state.flushed_index.max(log.state.flushed_index);
        if state.compacted_index <= log.state.compacted_index {
            (state.compacted_index, state.compacted_term) = (log.state.compacted_index, log.state.compacted_term);
            return Ok(DiskRecord::Shard { state, kept_index: u64::MAX });
        }
        let matches_log = log.term_of(state.compacted_index) == Some(state.compacted_term);
        let kept_index = if matches_log { u64::MAX } else { state.compacted_index };
        Ok(DiskRecord::Shard { state, kept_index })
    }

    fn blocked_error(&self) -> StorageError {
        match &self.prepare_error {
            Some(DiskError::NoSpace { .. }) | None => StorageError::DiskFull,
            Some(error) => StorageError::Disk(error.clone()),
        }
    }

    /// Closes the batch and lines it up.
    fn seal_batch(&mut self, builder: BatchBuilder, flags: u16) {
        let (number, synced) = (self.stream.next_number, self.synced());
        let Some(segment) = self.segments.values_mut().next_back() else { return };
        let (handle, offset) = (segment.handle.clone(), segment.end);
        let buf = self.stream.seal(builder, handle.sequence, offset, synced, flags);
        segment.end += buf.len() as u64;
        assert!(segment.end <= handle.bytes);
        self.ready.push_back(SealedBatch { number, handle, offset, buf });
    }

    /// Entries that come into the head of the segment which begins now.
    fn take_rewrites(&mut self) -> Vec<Entry> {
        let segment_bytes = self.options.segment_bytes;
        // On a full disk the last segment is for what is under way, and there it may not be known yet that this is the last.
        if self.rewrites.is_empty() || self.prepare_error.is_some() || self.prepared.is_empty() {
            return Vec::new();
        }
        // An entry that has not ended begins anew: its pieces are not parted by others. (Not a very large one, which would never end.)
        let fragmented = self.queue.iter_mut().find(|append| append.fragment_start.is_some());
        match fragmented {
            Some(append) if append.fragment_offset as u64 > segment_bytes / RESTART_LIMIT_DIVISOR => return Vec::new(),
            Some(append) => (append.fragment_start, append.fragment_offset) = (None, 0),
            None => {}
        }
        self.rewrites.take(&self.metadata, (segment_bytes / REWRITE_LIMIT_DIVISOR) as usize)
    }

    /// Goes on in the next prepared segment, opening it with its head. While there is hope for another one, entries leave the
    /// last to votes and states; on a full disk those that were taken before it was known go there too. What finds no room
    /// waits for it: only the log's own records are refused, so that who cares for it can go on.
    fn switch_segment(&mut self) -> BuildResult {
        let Some(item) = self.queue.front().and_then(|append| append.items.front()) else {
            return BuildResult::Blocked;
        };
        let (entry, internal) =
            (matches!(item, QueuedRecord::Record(Record::Entry(_))), !matches!(item, QueuedRecord::Record(_)));
        let needed = if entry && self.prepare_error.is_none() { 2 } else { 1 };
        if self.prepared.len() < needed {
            if self.prepare_error.is_none() || !internal {
                return BuildResult::Blocked;
            }
            let error = self.blocked_error();
            if let Some(append) = self.queue.pop_front() {
                append.handle.set(AppendStatus::Failed(error));
            }
            return BuildResult::Rejected;
        }
        let Some(handle) = self.prepared.pop_front() else { return BuildResult::Blocked };
        assert!(handle.sequence > self.current_sequence());
        self.segments.insert(handle.sequence, Segment { handle, end: 0 });
        let batch_bytes = segment::batch_bytes(self.options.segment_bytes);
        let (first_batch, oldest_segment) = (self.stream.next_number, self.oldest);
        let (rewrites, mut positions) = (self.take_rewrites(), Vec::new());
        let header = segment::header_records(&self.metadata, None, |_| u64::MAX);
        let on_placed = |_: &Entry, start_batch, end_batch| positions.push((start_batch, end_batch));
        let batches =
            segment::pack_header(header, &rewrites, HeaderEnd { first_batch, oldest_segment }, batch_bytes, on_placed);
        self.pending_headers.push_back((first_batch, first_batch + batches.len() as u64 - 1));
        assert!(
            (batches.len() * batch_bytes) as u64 <= self.segment_space().0,
            "too many shards for segments of this size"
        );
        let mut batch_positions = Vec::with_capacity(batches.len());
        for (at, builder) in batches.into_iter().enumerate() {
            batch_positions.push(self.next_position());
            self.seal_batch(builder, if at == 0 { FLAG_HEADER | FLAG_FIRST } else { FLAG_HEADER });
        }
        self.stats.rewritten += rewrites.len() as u64;
        for (entry, (start_batch, end_batch)) in rewrites.iter().zip(positions) {
            if let Some(log) = self.metadata.shards.get_mut(&entry.shard) {
                log.append(entry.index, entry.term, batch_positions[start_batch], batch_positions[end_batch].number);
            }
        }
        BuildResult::Progress
    }
}

fn entry_bytes(record: &Record) -> usize {
    if let Record::Entry(entry) = record { entry.encoded_bytes() } else { 0 }
}

/// What forming a batch did.
enum BuildResult {
    Progress,
    /// A commit was refused.
    Rejected,
    /// Nothing can be done before the next segment is prepared.
    Blocked,
}
