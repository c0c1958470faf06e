//! An independent model of a WAL's durable contents, for tools and the simulator.
//!
//! A [`DurableModel`] observes every write that reaches stable storage, in any order. It accepts batches under the same
//! rules as recovery: complete, in numerical order, and each chained to its predecessor. It therefore knows which state
//! would survive a crash at any moment, without relying on the WAL's own bookkeeping.

use super::HardState;
use super::record::{Assembler, DiskRecord, RecordPart, decode_parts};
use super::segment::batch::{self, Batch, Decoded, FLAG_FIRST, FLAG_HEADER};
use super::segment::parse_sequence;
use super::segment::sector::Seed;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{ReplicaId, ShardId};
use std::collections::{BTreeMap, VecDeque};

/// The durable Raft state of one shard: its hard state and the term of each log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableLog {
    /// The replica that owns the log.
    pub replica: ReplicaId,
    /// The term and vote.
    pub hard: HardState,
    /// `(index, term)` of the last compacted entry. The log starts at the next index.
    pub compacted: (u64, u64),
    terms: VecDeque<u64>,
}

impl DurableLog {
    /// Creates a log of an initial replica whose entries after `compacted` have the given `terms`.
    pub fn new(hard: HardState, compacted: (u64, u64), terms: impl IntoIterator<Item = u64>) -> DurableLog {
        DurableLog { replica: ReplicaId::INITIAL, hard, compacted, terms: terms.into_iter().collect() }
    }

    /// Returns the index of the last entry, or the compacted index if the log is empty.
    pub fn last_index(&self) -> u64 {
        self.compacted.0 + self.terms.len() as u64
    }

    /// Returns the term at [`DurableLog::last_index`].
    pub fn last_term(&self) -> u64 {
        self.terms.back().copied().unwrap_or(self.compacted.1)
    }

    /// Returns the term at `index`, or `None` if `index` is below the compacted index or above the last index.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.compacted.0)? {
            0 => Some(self.compacted.1),
            distance => self.terms.get(usize::try_from(distance - 1).ok()?).copied(),
        }
    }

    /// Removes the entries after `index`.
    pub fn truncate_after(&mut self, index: u64) {
        self.terms.truncate(usize::try_from(index.saturating_sub(self.compacted.0)).unwrap_or(usize::MAX));
    }

    fn append(&mut self, entry: &Entry) {
        if entry.index <= self.compacted.0 || entry.index > self.last_index() + 1 {
            return; // The entry is already compacted, or follows a gap, which recovery would reject.
        }
        self.truncate_after(entry.index - 1);
        self.push(entry.term);
    }

    /// Appends an entry with the given term.
    pub fn push(&mut self, term: u64) {
        self.terms.push_back(term);
    }

    /// Removes the entries up to `compacted`, an `(index, term)` pair that may be past the last entry.
    ///
    /// Does nothing unless the index is above the current compacted index.
    pub fn compact_to(&mut self, compacted: (u64, u64)) {
        if compacted.0 > self.compacted.0 {
            let discarded = usize::try_from(compacted.0 - self.compacted.0).unwrap_or(usize::MAX).min(self.terms.len());
            self.terms.drain(..discarded);
            self.compacted = compacted;
        }
    }
}

/// Reconstructs the durable state of all shards from the disk writes of a WAL.
pub struct DurableModel {
    seed: Seed,
    /// Number and chain checksum of the last accepted batch.
    last: Option<(u64, u32)>,
    /// Durable batches whose predecessors are not yet durable, by number.
    out_of_order: BTreeMap<u64, Batch>,
    assembler: Assembler<()>,
    shards: BTreeMap<ShardId, DurableLog>,
}

impl DurableModel {
    /// Creates a model of an empty WAL with the given [`super::WalOptions::store_identity`].
    pub fn new(store_identity: [u8; 16]) -> DurableModel {
        DurableModel {
            seed: Seed::new(&store_identity),
            last: None,
            out_of_order: BTreeMap::new(),
            assembler: Assembler::default(),
            shards: BTreeMap::new(),
        }
    }

    /// Reports that `bytes` are durable at `offset` of the file `name`. Files other than segments are ignored.
    pub fn on_durable_write(&mut self, name: &str, offset: u64, bytes: &[u8]) {
        let Some(sequence) = parse_sequence(name) else { return };
        let Decoded::Batch(batch) = batch::decode(bytes, offset, sequence, self.seed) else { return };
        if self.last.is_none() || (batch.flags & FLAG_FIRST != 0 && starts_with_recovery_point(&batch)) {
            // The first observed batch, or a segment written by recovery, starts a new run of batch numbers.
            self.last = Some((batch.number - 1, batch.prev_chain));
            self.out_of_order.clear();
            self.assembler = Assembler::default();
        }
        if self.last.is_some_and(|(last, _)| batch.number > last) {
            self.out_of_order.insert(batch.number, batch);
        }
        while let Some((last, chain)) = self.last
            && let Some(batch) = self.out_of_order.remove(&(last + 1))
        {
            if batch.prev_chain != chain {
                return; // The chain is broken, so recovery would accept neither this batch nor a later one.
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
                        // A rewritten entry in a segment header must not truncate the log: the originals remain valid
                        // until the whole header is durable.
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
                if durable.replica != state.replica {
                    *durable = DurableLog { replica: state.replica, ..DurableLog::default() };
                }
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
            DiskRecord::Entry(_) | DiskRecord::Committed { .. } => {}
            DiskRecord::RecoveryPoint(_) | DiskRecord::HeaderEnd { .. } | DiskRecord::OldestSegment(_) => {}
        }
    }

    /// Returns the durable state of `shard`.
    pub fn shard(&self, shard: ShardId) -> Option<&DurableLog> {
        self.shards.get(&shard)
    }

    /// Returns the durable state of all shards.
    pub fn shards(&self) -> &BTreeMap<ShardId, DurableLog> {
        &self.shards
    }

    /// Sets a shard's state to the result of a recovery. Recovered state is durable even if the model observed no sync
    /// for it.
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
    use crate::wal::{Record, ShardState, Wal, WalOptions};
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
        let generation = Generation(1);
        let kind = EntryKind::Empty;
        Record::Entry(Entry { shard: SHARD, generation, term, index, log_time_ms: 1, kind, body, body_crc })
    }

    fn state() -> Record {
        Record::ShardState(ShardState::new_voter(SHARD, Generation(1)))
    }

    fn observed_disk() -> (FaultDisk, Rc<RefCell<DurableModel>>) {
        let disk = FaultDisk::new(5);
        let model = Rc::new(RefCell::new(DurableModel::new([7; 16])));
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
            // The WAL now spans more than one segment. A new leader replaces the end of the log.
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
            // The disk acknowledged a write that it lost, so batches chained to the lost one are not durable either.
            wal.append(vec![entry(3, 1)]).await.unwrap();
            assert_eq!(terms(&model), [1]);
        });
    }
}
