//! Tests that every write that returned survives `SIGKILL`.

use super::child::{
    ChildProcess, SharedCounters, WRITERS, acked_slot, started_slot, verify_last_write, verify_sequential_puts,
};
use super::harness::open;
use rand::RngExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Number of kills against the same database.
const ROUNDS: usize = 20;

fn newest_segment(dir: &Path) -> u64 {
    let Ok(files) = std::fs::read_dir(dir.join("log")) else { return 0 };
    let number = |name: &str| u64::from_str_radix(name.get(..16)?, 16).ok();
    files.filter_map(|file| number(file.unwrap().file_name().to_str()?)).max().unwrap_or(0)
}

/// No acknowledged write is lost, no batch is partly applied, and no unwritten data appears. The kills hit during
/// flushes, compactions, and the creation and reuse of journal segments.
#[test]
fn acknowledged_writes_survive_kill_9() {
    let dir = tempfile::tempdir().unwrap();
    let db_dir = dir.path().join("db");
    let counters_path = dir.path().join("counters");
    let counters = SharedCounters::open(&counters_path);
    let mut writes = 0;
    let mut rotations = 0;
    for round in 0..ROUNDS {
        let segments = newest_segment(&db_dir);
        let before: Vec<u64> = (0..WRITERS).map(|writer| counters.get(acked_slot(writer))).collect();
        let mut process = ChildProcess::start("writers", &db_dir, &counters_path);
        // Every fifth round does not wait for a write, so that the kill can hit during recovery.
        if !round.is_multiple_of(5) {
            process
                .wait_until("a write", || (0..WRITERS).all(|writer| counters.get(acked_slot(writer)) > before[writer]));
        }
        let max_ms = if round.is_multiple_of(4) { 30 } else { 500 };
        std::thread::sleep(Duration::from_micros(rand::rng().random_range(0..max_ms * 1000)));
        if round % 7 == 6 {
            // Let the journal rotate to new segments before the kill, but wait at most 3 s on a slow disk.
            let deadline = Instant::now() + Duration::from_secs(3);
            while newest_segment(&db_dir) < segments + 4 && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        process.kill();
        // Opening uses one new segment and preallocates another. Those 2 are not rotations.
        rotations += newest_segment(&db_dir).saturating_sub(segments + 2);
        let db = open(&db_dir);
        for (writer, before) in before.iter().enumerate() {
            let last = verify_last_write(&db, writer);
            let min = counters.get(acked_slot(writer));
            let max = counters.get(started_slot(writer));
            assert!((min..=max.max(min)).contains(&last), "round {round}: last write {last} not in {min}..={max}");
            writes += last - before;
            counters.set(acked_slot(writer), last);
        }
        if round.is_multiple_of(3) {
            db.compact().unwrap();
            (0..WRITERS)
                .for_each(|writer| assert_eq!(verify_last_write(&db, writer), counters.get(acked_slot(writer))));
        }
    }
    assert!(writes > 1000, "only {writes} writes: the machine is too slow for this test");
    eprintln!("{writes} writes, {rotations} journal segment rotations");
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_million_puts_survive_kill_9() {
    let count = 1_000_000;
    let dir = tempfile::tempdir().unwrap();
    let db_dir = dir.path().join("db");
    let counters_path = dir.path().join("counters");
    let counters = SharedCounters::open(&counters_path);
    counters.set(1, count);
    let mut process = ChildProcess::start("sequential-puts", &db_dir, &counters_path);
    process.wait_until("the last put", || counters.get(0) == count);
    process.kill();
    for _ in 0..2 {
        assert_eq!(verify_sequential_puts(&db_dir), count);
    }
}
