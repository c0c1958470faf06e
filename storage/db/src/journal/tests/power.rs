//! Power-loss simulation. Each unsynced sector independently keeps its old or its new contents.

use super::harness::{
    OwnedOp, SEGMENT_BYTES, Segments, TestJournal, file_name, image_of, read_segments, segment_files,
};
use crate::journal::Position;
use crate::journal::header::HEADER_BYTES;
use crate::journal::segment::{Segment, SyncPages};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ringkv_storage::key::NEVER_MS;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

const PAGE_BYTES: usize = 4096;

/// The durable contents of each file, by name.
pub type DurableFiles = Arc<Mutex<Segments>>;

/// An open journal, with a model of the written records and of the durable disk contents.
pub struct Machine {
    pub dir: TempDir,
    pub journal: TestJournal,
    durable: DurableFiles,
    /// The last seen name of each inode, which is used to detect recycled files.
    names_by_inode: RefCell<BTreeMap<u64, String>>,
    /// All written records. Index `n` holds sequence number `n + 1`.
    pub written: Vec<OwnedOp>,
    pub synced_seq: u64,
    pub flushed_seq: u64,
}

pub fn one_in(rng: &mut ChaCha8Rng, n: u64) -> bool {
    rng.next_u64().is_multiple_of(n)
}

/// Returns a sync hook that copies the synced pages to `durable`.
pub fn recording_sync(dir: &Path, durable: &DurableFiles) -> SyncPages {
    let dir = dir.to_owned();
    let durable = Arc::clone(durable);
    Box::new(move |segment: &Segment, range: std::ops::Range<usize>| {
        let current = std::fs::read(dir.join(&segment.path))?;
        let name = segment.path.rsplit('/').next().expect("file name").to_owned();
        let mut durable = durable.lock().expect("no panic");
        let on_disk = durable.entry(name).or_insert_with(|| vec![0; current.len()]);
        on_disk.resize(current.len(), 0);
        let pages = range.start / PAGE_BYTES * PAGE_BYTES..range.end.next_multiple_of(PAGE_BYTES);
        on_disk[pages.clone()].copy_from_slice(&current[pages]);
        Ok(())
    })
}

impl Machine {
    pub fn new() -> Machine {
        Machine::boot(tempfile::tempdir().expect("temp dir"), Vec::new(), 0, 0)
    }

    /// Opens the journal in `dir`, and checks that it holds a prefix of `written` that includes all synced records.
    pub fn boot(dir: TempDir, mut written: Vec<OwnedOp>, synced_seq: u64, flushed_seq: u64) -> Machine {
        let durable = DurableFiles::default();
        let (journal, records) =
            TestJournal::open_with_sync(dir.path(), flushed_seq, recording_sync(dir.path(), &durable)).expect("opened");
        let last = journal.next_seq - 1;
        assert!(last >= synced_seq.max(flushed_seq), "recovered {last}, synced {synced_seq}, flushed {flushed_seq}");
        written.truncate(last as usize);
        let expected: Vec<(u64, OwnedOp)> = (1..).zip(written.clone()).skip(flushed_seq as usize).collect();
        assert_eq!(records, expected);
        assert_eq!(written.len() as u64, last);
        let names_by_inode = RefCell::default();
        let machine = Machine { dir, journal, durable, names_by_inode, written, synced_seq: last, flushed_seq };
        machine.mark_all_durable();
        machine
    }

    /// Adds new files to the model as fully durable, because segment creation syncs them.
    fn mark_new_files_durable(&self) {
        let mut durable = self.durable.lock().expect("no panic");
        let mut known = self.names_by_inode.borrow_mut();
        let current: Vec<_> = segment_files(self.dir.path());
        let names: Vec<String> = current.iter().map(|path| file_name(path)).collect();
        for (path, name) in current.iter().zip(&names) {
            let before = known.insert(path.metadata().expect("segment file").ino(), name.clone());
            if durable.contains_key(name) {
                continue;
            }
            let mut bytes = std::fs::read(path).expect("read");
            // In a recycled file only the header was synced. The disk still holds the old frames.
            if let Some(old) = before.and_then(|before| durable.get(&before)) {
                bytes[HEADER_BYTES..].copy_from_slice(&old[HEADER_BYTES..]);
            }
            durable.insert(name.clone(), bytes);
        }
        durable.retain(|name, _| names.contains(name));
    }

    fn mark_all_durable(&self) {
        self.durable.lock().expect("no panic").clear();
        self.names_by_inode.borrow_mut().clear();
        self.mark_new_files_durable();
    }

    pub fn append(&mut self, ops: &[OwnedOp]) {
        self.journal.state.prepare().expect("prepared");
        self.mark_new_files_durable();
        self.journal.append(ops);
        self.written.extend_from_slice(ops);
    }

    /// Appends `count` frames with one random operation each.
    pub fn append_random(&mut self, rng: &mut ChaCha8Rng, count: usize) {
        (0..count).for_each(|_| self.append(&[random_op(rng)]));
    }

    pub fn sync(&mut self) {
        let last = self.journal.next_seq - 1;
        self.journal.state.sync_to(Position(last)).expect("synced");
        self.synced_seq = last;
    }

    /// Simulates a durable flush of all records up to `seq`.
    pub fn flush(&mut self, seq: u64) {
        self.flushed_seq = seq.max(self.flushed_seq);
        self.synced_seq = self.synced_seq.max(self.flushed_seq);
        self.journal.state.release(self.flushed_seq).expect("released");
        self.mark_new_files_durable();
    }

    /// Performs one random operation.
    pub fn step(&mut self, rng: &mut ChaCha8Rng) {
        match rng.next_u64() % 20 {
            0..2 => self.sync(),
            2 if !self.written.is_empty() => {
                let seq = rng.next_u64() % (self.written.len() as u64 + 1);
                self.flush(seq);
            }
            3 => self.append(&[]),
            _ => {
                let count = if one_in(rng, 5) { rng.next_u64() % 6 } else { 1 };
                let ops: Vec<OwnedOp> = (0..count).map(|_| random_op(rng)).collect();
                self.append(&ops);
            }
        }
    }

    /// Returns a possible disk state after a power loss: each unsynced sector has its old or its new contents.
    pub fn crash_image(&self, rng: &mut ChaCha8Rng) -> TempDir {
        let mut segments = read_segments(self.dir.path());
        let block = if one_in(rng, 2) { PAGE_BYTES } else { 512 };
        let keep = rng.next_u64() % 5;
        let durable = self.durable.lock().expect("no panic");
        for (name, current) in &mut segments {
            let mut on_disk = durable.get(name).cloned().unwrap_or_default();
            on_disk.resize(current.len(), 0);
            for (current, on_disk) in current.chunks_mut(block).zip(on_disk.chunks(block)) {
                if rng.next_u64() % 4 >= keep {
                    current.copy_from_slice(on_disk);
                }
            }
        }
        image_of(&segments)
    }

    /// Simulates a power loss and a restart.
    pub fn crash(self, rng: &mut ChaCha8Rng) -> Machine {
        let image = self.crash_image(rng);
        Machine::boot(image, self.written, self.synced_seq, self.flushed_seq)
    }

    /// Simulates a process kill and a restart. All appended records must survive.
    pub fn kill(self) -> Machine {
        let all = self.written.len() as u64;
        drop(self.journal);
        Machine::boot(self.dir, self.written, all, self.flushed_seq)
    }
}

fn random_op(rng: &mut ChaCha8Rng) -> OwnedOp {
    let bytes = match rng.next_u64() % 20 {
        0 => rng.next_u64() % 3 * SEGMENT_BYTES / 2,
        1..5 => rng.next_u64() % 3000,
        _ => rng.next_u64() % 200,
    };
    let mut value = vec![0; bytes as usize];
    rng.fill_bytes(&mut value);
    let key = rng.next_u64().to_le_bytes()[..(rng.next_u64() % 9) as usize].to_vec();
    let value = (!one_in(rng, 4)).then_some(value);
    let expiry_ms = if value.is_some() && one_in(rng, 3) { rng.next_u64() >> 1 } else { NEVER_MS };
    OwnedOp { keyspace: rng.next_u64() as u32, key, value, expiry_ms }
}

#[test]
fn synced_records_survive_power_loss_and_lost_ones_stay_lost() {
    for seed in 0..25 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut machine = Machine::new();
        for _ in 0..6 {
            for _ in 0..rng.next_u64() % 60 {
                machine.step(&mut rng);
            }
            machine = if one_in(&mut rng, 4) { machine.kill() } else { machine.crash(&mut rng) };
        }
    }
}

#[test]
fn old_frames_of_a_recycled_segment_are_never_replayed() {
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    let mut machine = Machine::new();
    let put = |machine: &mut Machine| machine.append(&[OwnedOp::put(b"key", &[5; 1000])]);
    // All frames have the same size, so new frames land at the offsets of the old ones.
    for round in 0..8 {
        for _ in 0..40 {
            put(&mut machine);
        }
        machine.sync();
        let seq = machine.synced_seq;
        machine.flush(seq);
        put(&mut machine);
        if round % 2 == 1 {
            machine = machine.crash(&mut rng);
        }
    }
    assert!(segment_files(machine.dir.path()).len() <= 4, "segment files are recycled");
}

#[test]
fn power_loss_always_recovers_a_prefix() {
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    let mut machine = Machine::new();
    for _ in 0..30 {
        machine.step(&mut rng);
    }
    machine.sync();
    machine.append_random(&mut rng, 40);
    let mut lasts = std::collections::BTreeSet::new();
    for _ in 0..150 {
        let image = machine.crash_image(&mut rng);
        let after = Machine::boot(image, machine.written.clone(), machine.synced_seq, machine.flushed_seq);
        lasts.insert(after.journal.next_seq);
    }
    assert!(lasts.len() > 5, "too few distinct outcomes: {lasts:?}");
}

/// The header of the oldest remaining segment must be durable before older segments are recycled.
#[test]
fn power_loss_after_release_leaves_an_active_segment() {
    let mut rng = ChaCha8Rng::seed_from_u64(11);
    let mut machine = Machine::new();
    while machine.journal.state.bytes() < 3 * SEGMENT_BYTES {
        machine.append(&[OwnedOp::put(b"key", &[5; 1000])]);
    }
    let all = machine.written.len() as u64;
    machine.flush(all);
    // This recycles the spare into a prepared segment.
    machine.append(&[]);
    for _ in 0..30 {
        let image = machine.crash_image(&mut rng);
        Machine::boot(image, machine.written.clone(), machine.synced_seq, machine.flushed_seq);
    }
}
