//! What a log holds durably, told by its writes alone: an onlooker's second opinion, for tools and the simulator.
//!
//! A [`Shadow`] hears of every write that has reached the platter, in whatever order. It takes batches only as a recovery
//! would: whole, in the order of their numbers, each chained to the one before. So it knows what a crash at this moment could
//! not take away, without asking the log.

use super::HardState;
use super::record::{Assembler, DiskRecord, RecordPart, decode_parts};
use super::segment::batch::{self, Batch, Decoded, FLAG_FIRST, FLAG_HEADER};
use super::segment::parse_sequence;
use super::segment::sector::Seed;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use std::collections::{BTreeMap, VecDeque};

/// One shard, as the log holds it durably.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableLog {
    /// Term and vote.
    pub hard: HardState,
    /// Index and term behind which the entries begin.
    pub compacted: (u64, u64),
    terms: VecDeque<u64>,
}

impl DurableLog {
    /// A shard with entries of these terms behind its floor.
    pub fn new(hard: HardState, compacted: (u64, u64), terms: impl IntoIterator<Item = u64>) -> DurableLog {
        DurableLog { hard, compacted, terms: terms.into_iter().collect() }
    }

    /// Index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.compacted.0 + self.terms.len() as u64
    }

    /// Term of the last entry.
    pub fn last_term(&self) -> u64 {
        self.terms.back().copied().unwrap_or(self.compacted.1)
    }

    /// The term at `index`, from the floor to the last entry.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.compacted.0)? {
            0 => Some(self.compacted.1),
            distance => self.terms.get(usize::try_from(distance - 1).ok()?).copied(),
        }
    }

    /// Drops the entries above `index`.
    pub fn truncate_after(&mut self, index: u64) {
        self.terms.truncate(usize::try_from(index.saturating_sub(self.compacted.0)).unwrap_or(usize::MAX));
    }

    fn append(&mut self, entry: &Entry) {
        if entry.index <= self.compacted.0 || entry.index > self.last_index() + 1 {
            return; // Below the floor it says nothing; behind a gap no recovery would take it.
        }
        self.truncate_after(entry.index - 1);
        self.push(entry.term);
    }

    /// Appends an entry of this term.
    pub fn push(&mut self, term: u64) {
        self.terms.push_back(term);
    }

    /// Drops the entries up to `floor` (index, term), all of them when the floor is above the last. A lower floor changes
    /// nothing.
    pub fn compact_to(&mut self, compacted: (u64, u64)) {
        if compacted.0 > self.compacted.0 {
            let discarded = usize::try_from(compacted.0 - self.compacted.0).unwrap_or(usize::MAX).min(self.terms.len());
            self.terms.drain(..discarded);
            self.compacted = compacted;
        }
    }
}

/// See the module.
pub struct DurableModel {
    seed: Seed,
    /// Number and chain of the last batch taken.
    last: Option<(u64, u32)>,
    /// Durable, but not what comes before them.
    out_of_order: BTreeMap<u64, Batch>,
    assembler: Assembler<()>,
    shards: BTreeMap<ShardId, DurableLog>,
}

impl DurableModel {
    /// Of a log that was opened with this identity (see [`super::LogOptions`]); nothing is written yet.
    pub fn new(store_identity: [u8; 16]) -> DurableModel {
        DurableModel {
            seed: Seed::new(&store_identity),
            last: None,
            out_of_order: BTreeMap::new(),
            assembler: Assembler::new(),
            shards: BTreeMap::new(),
        }
    }

    /// `bytes` are durable at `offset` of the segment file `name` (other files say nothing).
    pub fn on_durable_write(&mut self, name: &str, offset: u64, bytes: &[u8]) {
        let Some(sequence) = parse_sequence(name) else { return };
        let Decoded::Batch(batch) = batch::decode(bytes, offset, sequence, self.seed) else { return };
        if self.last.is_none() || (batch.flags & FLAG_FIRST != 0 && starts_with_recovery_point(&batch)) {
            // A recovery has judged what stood before, and goes on from a cut of its own.
            self.last = Some((batch.number - 1, batch.prev_chain));
            self.out_of_order.clear();
            self.assembler = Assembler::new();
        }
        if self.last.is_some_and(|(last, _)| batch.number > last) {
            self.out_of_order.insert(batch.number, batch);
        }
        while let Some((last, chain)) = self.last
            && let Some(batch) = self.out_of_order.remove(&(last + 1))
        {
            if batch.prev_chain != chain {
                return; // Not what a recovery would take; nor anything behind it.
            }
            self.last = Some((batch.number, batch.chain));
            self.apply_batch(&batch);
        }
    }

    fn apply_batch(&mut self, batch: &Batch) {
        for part in decode_parts(batch.records.clone(), batch.count).unwrap_or_default() {
            match part {
                RecordPart::Complete(record) => self.apply_record(record),
                RecordPart::Fragment { first, last, bytes } => {
                    if let Ok(Some((entry, ()))) = self.assembler.feed(first, last, bytes, ())
                        && let Some(durable) = self.shards.get_mut(&entry.shard)
                    {
                        // What a head only writes again stays where it was until all of the head is there.
                        let is_known = durable.term_at(entry.index) == Some(entry.term);
                        if batch.flags & FLAG_HEADER == 0 || !is_known {
                            durable.append(&entry);
                        }
                    }
                }
            }
        }
    }

    fn apply_record(&mut self, record: DiskRecord) {
        match record {
            DiskRecord::HardState { shard, hard, .. } => {
                if let Some(durable) = self.shards.get_mut(&shard) {
                    durable.hard = hard;
                }
            }
            DiskRecord::Shard { state, kept_index } => {
                let durable = self.shards.entry(state.shard).or_default();
                durable.hard = state.hard;
                durable.truncate_after(kept_index);
                durable.compact_to((state.compacted_index, state.compacted_term));
            }
            DiskRecord::Compacted { shard, index, term } => {
                if let Some(durable) = self.shards.get_mut(&shard) {
                    durable.compact_to((index, term));
                }
            }
            DiskRecord::ShardRemoved(shard) => drop(self.shards.remove(&shard)),
            DiskRecord::Entry(_) | DiskRecord::Peer { .. } | DiskRecord::Store { .. } => {}
            DiskRecord::RecoveryPoint(_) | DiskRecord::HeaderEnd { .. } | DiskRecord::OldestSegment(_) => {}
        }
    }

    /// A shard, as it is durable now.
    pub fn shard(&self, shard: ShardId) -> Option<&DurableLog> {
        self.shards.get(&shard)
    }

    /// All shards.
    pub fn shards(&self) -> &BTreeMap<ShardId, DurableLog> {
        &self.shards
    }

    /// A recovery has returned this state, and what it returns is durable: also what no sync was seen for.
    pub fn set_recovered(&mut self, shard: ShardId, durable: DurableLog) {
        self.shards.insert(shard, durable);
    }
}

fn starts_with_recovery_point(batch: &Batch) -> bool {
    let first = decode_parts(batch.records.clone(), batch.count).unwrap_or_default().into_iter().next();
    matches!(first, Some(RecordPart::Complete(DiskRecord::RecoveryPoint(_))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
    use crate::wal::{Record, ReplicaState, ShardState, Wal, WalOptions};
    use bytes::Bytes;
    use ringkv_wire::entry::EntryKind;
    use ringkv_wire::ids::Generation;
    use std::cell::RefCell;
    use std::rc::Rc;

    const SHARD: ShardId = ShardId(3);

    fn options() -> WalOptions {
        WalOptions { segment_bytes: 128 << 10, retention_bytes: 0, ..WalOptions::new([7; 16]) }
    }

    fn entry(index: u64, term: u64) -> Record {
        let body = Bytes::from(vec![index as u8; 9_000]);
        let body_crc = ringkv_wire::checksum(&body);
        let (generation, kind) = (Generation(1), EntryKind::Empty);
        Record::Entry(Entry { shard: SHARD, generation, term, index, log_time_ms: 1, kind, body, body_crc })
    }

    fn state() -> Record {
        Record::ShardState(ShardState {
            shard: SHARD,
            generation: Generation(1),
            state: ReplicaState::Voter,
            hard: HardState::default(),
            compacted_index: 0,
            compacted_term: 0,
            flushed_index: 0,
            acknowledged_index: 0,
            config_index: 0,
            config: Bytes::new(),
        })
    }

    fn observed_disk() -> (FaultDisk, Rc<RefCell<DurableModel>>) {
        let (disk, model) = (FaultDisk::new(5), Rc::new(RefCell::new(DurableModel::new([7; 16]))));
        let observer = model.clone();
        disk.set_sync_observer(Rc::new(move |path, offset, bytes| {
            let name = path.rsplit('/').next().unwrap_or_default();
            observer.borrow_mut().on_durable_write(name, offset, bytes);
        }));
        (disk, model)
    }

    fn terms(model: &Rc<RefCell<DurableModel>>) -> Vec<u64> {
        model.borrow().shard(SHARD).map(|durable| durable.terms.iter().copied().collect()).unwrap_or_default()
    }

    #[test]
    fn model_matches_what_recovery_finds() {
        let (disk, model) = observed_disk();
        block_on(async {
            let (wal, _) = Wal::open(disk.clone(), "log", options()).await.unwrap();
            wal.append(vec![state()]).await.unwrap();
            for index in 1..=20 {
                wal.maintain().await.unwrap();
                wal.append(vec![entry(index, 1)]).await.unwrap();
            }
            // More than a segment by now. A new leader replaces the tail.
            let hard = HardState { term: 4, vote: None };
            wal.append(vec![Record::HardState { shard: SHARD, generation: Generation(1), hard }, entry(18, 4)])
                .await
                .unwrap();
            assert_eq!(terms(&model), [vec![1; 17], vec![4]].concat());
            drop(wal);
            let disk = disk.crash_power();
            let (_, recovered) = Wal::open(disk, "log", options()).await.unwrap();
            let recovered: Vec<u64> = recovered.shards[0].entries.iter().map(|entry| entry.term).collect();
            assert_eq!(terms(&model), recovered);
            assert_eq!(model.borrow().shard(SHARD).unwrap().hard, hard);
        });
    }

    #[test]
    fn lost_write_is_not_durable_in_the_model() {
        let (disk, model) = observed_disk();
        block_on(async {
            let (wal, _) = Wal::open(disk.clone(), "log", options()).await.unwrap();
            wal.append(vec![state(), entry(1, 1)]).await.unwrap();
            disk.inject(Injection { path: "log".into(), skip: 0, fault: Fault::LostWrite });
            wal.append(vec![entry(2, 1)]).await.unwrap();
            // The disk lied: nor is anything held that is chained to the lost batch.
            wal.append(vec![entry(3, 1)]).await.unwrap();
            assert_eq!(terms(&model), [1]);
        });
    }
}
