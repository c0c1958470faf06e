//! Tests that an interrupted and restarted recovery finds the same records.

use super::harness::{
    OwnedOp, SEGMENT_BYTES, Segments, TestJournal, copy_journal, image_of, options, read_segments, recover,
};
use super::power::{Machine, one_in};
use crate::journal::header::{HEADER_BYTES, SegmentHeader};
use crate::journal::{Op, Segment, open};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ringkv_storage::disk::files::Root;
use ringkv_storage::error::{DiskError, StorageError};
use std::io;

/// Resets every segment that is not in `before` to the prepared state, as if its activation had not been durable.
fn deactivate_new_segments(before: &Segments, after: &mut Segments) {
    for (name, bytes) in after.iter_mut().filter(|(name, _)| !before.contains_key(*name)) {
        let number = u64::from_str_radix(&name[..16], 16).expect("number");
        let header = SegmentHeader::decode(bytes, name, number).expect("valid header");
        bytes[..HEADER_BYTES].copy_from_slice(&SegmentHeader { activation: None, ..header }.encode());
    }
}

/// Runs a recovery whose last sync fails, and returns the resulting files.
fn interrupted_recovery(before: &Segments, flushed_seq: u64) -> Segments {
    let dir = image_of(before);
    let fails = Box::new(|_: &_, _| Err(io::Error::from_raw_os_error(5)));
    let opened = TestJournal::open_with_sync(dir.path(), flushed_seq, fails);
    assert!(matches!(opened, Err(StorageError::Poisoned { .. })));
    read_segments(dir.path())
}

/// Returns the files after a power loss during a random workload, and the flushed sequence number.
fn random_crash_image(rng: &mut ChaCha8Rng) -> (Segments, u64) {
    let mut machine = Machine::new();
    for _ in 0..20 + rng.next_u64() % 60 {
        machine.step(rng);
    }
    if one_in(rng, 2) {
        machine.append_random(rng, 20);
    }
    (read_segments(machine.crash_image(rng).path()), machine.flushed_seq)
}

fn recover_contents(state: &Segments, flushed_seq: u64) -> (Vec<(u64, OwnedOp)>, u64) {
    recover(image_of(state).path(), flushed_seq).expect("opened")
}

#[test]
fn interrupted_recovery_yields_the_same_records() {
    for seed in 0..30 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (before, flushed_seq) = random_crash_image(&mut rng);
        let expected = recover_contents(&before, flushed_seq);
        let mut after = interrupted_recovery(&before, flushed_seq);
        assert_eq!(recover_contents(&after, flushed_seq), expected, "seed {seed}, killed");
        deactivate_new_segments(&before, &mut after);
        assert_eq!(recover_contents(&after, flushed_seq), expected, "seed {seed}, power loss");
        for _ in 0..8 {
            // Choose the old or the new state for each file. A renamed file exists under at least one of its names.
            let mut mixed = Segments::new();
            for (name, bytes) in &before {
                match after.get(name) {
                    Some(now) => {
                        drop(mixed.insert(name.clone(), if one_in(&mut rng, 2) { now } else { bytes }.clone()))
                    }
                    None if one_in(&mut rng, 2) => drop(mixed.insert(name.clone(), bytes.clone())),
                    None => {}
                }
            }
            let renamed = before.keys().any(|name| !after.contains_key(name) && !mixed.contains_key(name));
            if renamed || one_in(&mut rng, 2) {
                let created = after.iter().filter(|(name, _)| !before.contains_key(*name));
                mixed.extend(created.map(|(name, bytes)| (name.clone(), bytes.clone())));
            }
            assert_eq!(recover_contents(&mixed, flushed_seq), expected, "seed {seed}, partially applied");
        }
    }
}

#[test]
fn recovery_is_idempotent() {
    for seed in 100..115 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (before, flushed_seq) = random_crash_image(&mut rng);
        let dir = image_of(&before);
        let first = recover(dir.path(), flushed_seq).expect("opened");
        for _ in 0..3 {
            assert_eq!(recover(dir.path(), flushed_seq).expect("opened"), first, "seed {seed}");
        }
    }
}

#[test]
fn replay_error_leaves_the_files_unchanged() {
    let mut machine = Machine::new();
    (0..40).for_each(|fill| machine.append(&[OwnedOp::put(b"key", &[fill; 1000])]));
    let before = read_segments(machine.dir.path());
    let flushed_seq = 0;
    let records = 40_usize;
    for accepted in [0, 1, records - 1] {
        let dir = image_of(&before);
        let root = Root::open(dir.path()).expect("temp dir");
        let mut left: usize = accepted;
        let mut apply = |_, _: Op<'_>| {
            left = left.checked_sub(1).ok_or(DiskError::NotFound { path: "memory".to_owned() })?;
            Ok(())
        };
        assert!(open(&root, flushed_seq, options(SEGMENT_BYTES), &mut apply, Box::new(Segment::sync_pages)).is_err());
        assert_eq!(read_segments(dir.path()), before);
        drop(copy_journal(dir.path()));
    }
}

#[test]
fn frames_after_a_torn_write_are_not_resurrected() {
    let value = |fill: u8| OwnedOp::put(b"key", &[fill; 4000]);
    for lost in 1..3 {
        let mut machine = Machine::new();
        machine.append(&[value(1)]);
        machine.sync();
        // Tear record `lost + 1` of 3. Any later record stays intact on disk.
        let hole = HEADER_BYTES + lost * 4052;
        for fill in 2..=3 {
            machine.append(&[value(fill)]);
        }
        let mut torn = read_segments(machine.dir.path());
        let first = torn.first_entry().expect("segment file").into_mut();
        first[hole + 100..hole + 200].fill(0);
        let dir = image_of(&torn);
        let (mut journal, records) = TestJournal::open(dir.path(), 0).expect("opened");
        assert_eq!(records.len(), lost);
        journal.append(&[value(9)]);
        drop(journal);
        let (records, last) = recover(dir.path(), 0).expect("opened");
        assert_eq!((last, &records[lost].1), (lost as u64 + 1, &value(9)));
        assert_eq!(records.len(), lost + 1);
    }
}
