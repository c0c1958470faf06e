//! Crash recovery tests: a crash at every disk write, and further crashes during recovery.

mod levels;

use crate::harness::{Replica, crash, table_files};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::error::StorageError;

/// Runs 3 flushes, a full compaction and another flush, which covers every kind of disk change.
fn script(replica: &mut Replica) -> Result<(), StorageError> {
    for round in 0..4u8 {
        for key in 0..12u8 {
            let value = vec![round; 50 + usize::from(key)];
            replica.write(1, &[key % 7, key], (key % 5 != round).then_some(value.as_slice()));
        }
        replica.flush()?;
        if round == 2 {
            block_on(replica.tree.compact_fully())?;
        }
    }
    Ok(())
}

#[test]
fn recovers_from_a_crash_at_every_write() {
    let mut crashes = 0;
    for (power, seed) in [(false, 1), (true, 2), (true, 3), (true, 4)] {
        for writes in 0.. {
            let disk = FaultDisk::new(seed * 1000 + writes);
            let mut replica = Replica::new(disk.clone());
            disk.crash_after_writes(writes);
            if script(&mut replica).is_ok() {
                break;
            }
            crashes += 1;
            replica.reopen(crash(&disk, power)).expect("recovery failed");
            replica.check();
            assert_eq!(table_files(&replica.disk).len(), replica.tree.levels().table_count());
            // The recovered tree must accept further writes.
            replica.write(1, b"after", Some(b"crash"));
            replica.flush().expect("flush failed");
            replica.check_after_power_loss();
        }
    }
    assert!(crashes > 120, "{crashes} crashes");
}

#[test]
fn recovers_from_a_crash_at_every_write_of_first_open() {
    for power in [false, true] {
        let mut opened = false;
        for writes in 0..40 {
            let disk = FaultDisk::new(writes + 7);
            disk.crash_after_writes(writes);
            opened = crate::harness::open(&disk, 1).is_ok();
            let mut replica = Replica::new(crash(&disk, power));
            replica.write(1, b"k", Some(b"v"));
            replica.flush().expect("flush failed");
            replica.check_after_power_loss();
        }
        assert!(opened, "opening must take fewer than 40 disk changes");
    }
}

#[test]
fn recovers_from_repeated_crashes_during_recovery() {
    for writes in (0..60).step_by(3) {
        let disk = FaultDisk::new(writes);
        let mut replica = Replica::new(disk.clone());
        disk.crash_after_writes(writes);
        let _ = script(&mut replica);
        let mut disk = crash(&disk, true);
        for attempt in 0..12 {
            disk.crash_after_writes(attempt);
            let opened = crate::harness::open(&disk, 100 + attempt);
            assert!(opened.is_ok() || disk.is_down(), "{:?}", opened.err());
            disk = crash(&disk, attempt % 2 == 0);
        }
        replica.reopen(disk).expect("recovery failed");
        replica.check();
    }
}
