//! Death by SIGKILL: every write that returned is there.

use super::child::{
    ChildProcess, SharedCounters, WRITERS, acked_slot, open, started_slot, verify_last_write, verify_sequential_puts,
};
use rand::RngExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Deaths in one directory.
const ROUNDS: usize = 20;

fn newest_segment(dir: &Path) -> u64 {
    let Ok(files) = std::fs::read_dir(dir.join("log")) else { return 0 };
    let number = |name: &str| u64::from_str_radix(name.get(..16)?, 16).ok();
    files.filter_map(|file| number(file.unwrap().file_name().to_str()?)).max().unwrap_or(0)
}

/// Nothing that was acknowledged is lost, no batch is there by half, nothing is there that nobody wrote: while memtables are flushed,
/// tables merged, segments of the log begun and used again.
#[test]
fn acknowledged_writes_survive_kill_9() {
    let dir = tempfile::tempdir().unwrap();
    let (db_dir, counters_path) = (dir.path().join("db"), dir.path().join("told"));
    let counters = SharedCounters::open(&counters_path);
    let (mut writes, mut rotations) = (0, 0);
    for round in 0..ROUNDS {
        let segments = newest_segment(&db_dir);
        let before: Vec<u64> = (0..WRITERS).map(|writer| counters.get(acked_slot(writer))).collect();
        let mut process = ChildProcess::start("lanes", &db_dir, &counters_path);
        // Sometimes it dies while it opens.
        if !round.is_multiple_of(5) {
            process
                .wait_until("wrote", || (0..WRITERS).all(|writer| counters.get(acked_slot(writer)) > before[writer]));
        }
        let max_ms = if round.is_multiple_of(4) { 30 } else { 500 };
        std::thread::sleep(Duration::from_micros(rand::rng().random_range(0..max_ms * 1000)));
        if round % 7 == 6 {
            // Now and then the log goes on in its next file before; a slow disk is not waited for.
            let deadline = Instant::now() + Duration::from_secs(3);
            while newest_segment(&db_dir) < segments + 4 && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        process.kill();
        // The opening took one, and one was made ready.
        rotations += newest_segment(&db_dir).saturating_sub(segments + 2);
        let db = open(&db_dir);
        for (writer, before) in before.iter().enumerate() {
            let (last, min, max) =
                (verify_last_write(&db, writer), counters.get(acked_slot(writer)), counters.get(started_slot(writer)));
            assert!((min..=max.max(min)).contains(&last), "round {round}: {last} of {min} to {max}");
            writes += last - before;
            counters.set(acked_slot(writer), last);
        }
        if round.is_multiple_of(3) {
            db.compact().unwrap();
            (0..WRITERS)
                .for_each(|writer| assert_eq!(verify_last_write(&db, writer), counters.get(acked_slot(writer))));
        }
    }
    assert!(writes > 1000, "too slow to say anything: {writes} writes");
    eprintln!("{writes} writes, {rotations} log segments begun while they went on");
}

#[test]
fn a_million_puts_survive_kill_9() {
    let count = 1_000_000;
    let dir = tempfile::tempdir().unwrap();
    let (db_dir, counters_path) = (dir.path().join("db"), dir.path().join("told"));
    let counters = SharedCounters::open(&counters_path);
    counters.set(1, count);
    let mut process = ChildProcess::start("count", &db_dir, &counters_path);
    process.wait_until("wrote all", || counters.get(0) == count);
    process.kill();
    for _ in 0..2 {
        assert_eq!(verify_sequential_puts(&db_dir), count);
    }
}
