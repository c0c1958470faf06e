//! Recovers the Raft logs of a store from a WAL of version 1, without writing.

mod segment;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use ringkv_wire::codec::Reader;
use ringkv_wire::ids::ShardId;
use segment::{Batch, Record, Segment};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

// The kinds of records that matter here
const ENTRY: u8 = 1;
const SHARD_STATE: u8 = 3;
const SHARD_REMOVED: u8 = 4;
const RECOVERY_POINT: u8 = 7;
const HEADER_END: u8 = 8;
const COMPACTED: u8 = 9;
const OLDEST_SEGMENT: u8 = 10;

/// The Raft log of one replica.
#[derive(Default)]
pub struct Log {
    pub voters: usize,
    pub compacted_index: u64,
    /// The tables must reflect the entries up to this index.
    pub flushed_index: u64,
    /// All entries after `compacted_index`, by index.
    pub entries: BTreeMap<u64, Entry>,
}

pub struct Entry {
    pub term: u64,
    pub index: u64,
    pub log_time_ms: u64,
    pub kind: u8,
    pub body: Bytes,
}

/// The last batch that a recovery has kept of the earlier segments.
#[derive(Clone, Copy)]
struct RecoveryPoint {
    batch: u64,
    segment: u64,
}

/// A segment that belongs to the WAL.
struct LiveSegment<'s> {
    segment: &'s Segment,
    /// The batch at which the recovery point of the next segment ends this one.
    last_batch: Option<u64>,
    follows_recovery: bool,
}

/// The state after the batches so far.
#[derive(Default)]
struct Replay {
    logs: BTreeMap<ShardId, Log>,
    oldest_segment: u64,
    /// The fragments of an incomplete entry.
    fragments: Option<Vec<u8>>,
}

/// Reads the WAL in `dir`. A torn tail is left out, and corruption is an error.
pub fn read(dir: &Path, store_identity: [u8; 16]) -> anyhow::Result<BTreeMap<ShardId, Log>> {
    let mut segments = BTreeMap::new();
    for file in fs::read_dir(dir)? {
        let path = file?.path();
        if let Some(sequence) = segment::sequence_of(&path) {
            segments.insert(sequence, Segment::read(&path, sequence, store_identity)?);
        }
    }
    let live = live_segments(&segments)?;
    let mut replay = Replay::default();
    let mut last: Option<&Batch> = None;
    for LiveSegment { segment, last_batch, follows_recovery } in &live {
        for batch in segment.batches.iter().take_while(|batch| last_batch.is_none_or(|end| batch.number <= end)) {
            // The batch numbers jump after a recovery.
            let may_jump = *follows_recovery && batch.offset == 0;
            let follows =
                |last: &Batch| last.chain == batch.previous_chain && (may_jump || last.number + 1 == batch.number);
            ensure!(last.is_none_or(follows), "{}: batch {} does not continue the WAL", segment.name, batch.number);
            let applied = batch.records.iter().try_for_each(|record| replay.apply(record));
            applied.with_context(|| format!("{}: batch {} is invalid", segment.name, batch.number))?;
            last = Some(batch);
        }
        let is_complete = last_batch.is_none_or(|end| last.is_some_and(|batch| batch.number == end));
        ensure!(is_complete, "{} lacks batches that were synced", segment.name);
    }
    let (first, last) = live.first().zip(last).context("the WAL has no segment with a complete header")?;
    segments.range(last.segment..).try_for_each(|(_, segment)| segment.check_tail(last))?;
    ensure!(first.segment.sequence <= replay.oldest_segment, "the WAL lacks its segment {}", replay.oldest_segment);
    for (shard, log) in &mut replay.logs {
        log.entries.retain(|&index, _| index > log.compacted_index);
        let is_contiguous = log.entries.keys().zip(log.compacted_index + 1..).all(|(&index, next)| index == next);
        ensure!(is_contiguous, "the WAL lacks entries of {shard}");
    }
    Ok(replay.logs)
}

/// Follows the chain of segments back from the newest one with a complete header. Returns them oldest first.
fn live_segments(segments: &BTreeMap<u64, Segment>) -> anyhow::Result<Vec<LiveSegment<'_>>> {
    let is_initialized = |segment: &&Segment| segment.find(HEADER_END).is_some();
    let mut live = Vec::new();
    let mut next = segments.values().rfind(is_initialized);
    let mut last_batch = None;
    while let Some(segment) = next {
        let point = segment.find(RECOVERY_POINT).map(RecoveryPoint::decode).transpose()?;
        live.push(LiveSegment { segment, last_batch, follows_recovery: point.is_some() });
        let previous = point.map_or(segment.sequence.saturating_sub(1), |point| point.segment);
        next = segments.get(&previous).filter(is_initialized).filter(|_| previous < segment.sequence);
        last_batch = point.map(|point| point.batch);
    }
    live.reverse();
    Ok(live)
}

impl RecoveryPoint {
    fn decode(record: &Record) -> anyhow::Result<RecoveryPoint> {
        let mut r = Reader::new(record.bytes.clone());
        Ok(RecoveryPoint { batch: r.u64()?, segment: r.u64()? })
    }
}

impl Replay {
    fn apply(&mut self, record: &Record) -> anyhow::Result<()> {
        let mut r = Reader::new(record.bytes.clone());
        match record.kind {
            ENTRY => self.add_fragment(record)?,
            SHARD_STATE => {
                let log = self.logs.entry(ShardId(r.u32()?)).or_default();
                let _generation_term_and_vote = r.take(28)?;
                log.compacted_index = log.compacted_index.max(r.u64()?);
                let _compacted_term = r.u64()?;
                log.flushed_index = log.flushed_index.max(r.u64()?);
                let _acknowledged_and_configuration_index = r.take(16)?;
                let kept_index = r.u64()?;
                log.entries.split_off(&kept_index.saturating_add(1));
                let _configuration_bytes = r.take(8)?;
                log.voters = r.u16()?.into();
            }
            SHARD_REMOVED => drop(self.logs.remove(&ShardId(r.u32()?))),
            COMPACTED => {
                let log = self.log(ShardId(r.u32()?))?;
                r.expect_zeros(4)?;
                log.compacted_index = log.compacted_index.max(r.u64()?);
            }
            HEADER_END => {
                let _shard_states = r.u64()?;
                self.oldest_segment = r.u64()?;
            }
            OLDEST_SEGMENT => self.oldest_segment = r.u64()?,
            // Votes, peers, the store's state and recovery points
            2 | 5 | 6 | RECOVERY_POINT => {}
            kind => bail!("a record has the unknown kind {kind}"),
        }
        Ok(())
    }

    /// An entry without its first or its last fragment is ignored.
    fn add_fragment(&mut self, record: &Record) -> anyhow::Result<()> {
        if record.is_first_fragment {
            self.fragments = Some(Vec::new());
        }
        self.fragments.iter_mut().for_each(|bytes| bytes.extend_from_slice(&record.bytes));
        let Some(bytes) = self.fragments.take_if(|_| record.is_last_fragment) else { return Ok(()) };
        let mut r = Reader::new(bytes.into());
        let log = self.log(ShardId(r.u32()?))?;
        let _generation = r.u32()?;
        let term = r.u64()?;
        let index = r.u64()?;
        let log_time_ms = r.u64()?;
        let kind = r.u8()?;
        r.expect_zeros(3)?;
        let body_bytes = r.u32()?;
        let _checksums = r.take(8)?;
        let body = r.take(body_bytes as usize)?;
        r.finish()?;
        log.entries.split_off(&index);
        log.entries.insert(index, Entry { term, index, log_time_ms, kind, body });
        Ok(())
    }

    fn log(&mut self, shard: ShardId) -> anyhow::Result<&mut Log> {
        self.logs.get_mut(&shard).with_context(|| format!("{shard} has no state"))
    }
}
