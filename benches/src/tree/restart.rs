//! The `restart` scenario: crash recovery time of a `Db` that has a full memtable budget of data only in its journal.

use super::Bench;
use super::harness::incompressible_values;
use crate::data::{USER_BYTES, present, shuffled};
use kvbench::report::figures::{Goal, median};
use ringkv_db::{Builder, Db};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Instant;

const OPEN_SECONDS_TARGET: f64 = 2.0;
/// Number of recoveries. The median is reported.
const ROUNDS: usize = 5;
/// The smallest memtable budget that a `Db` accepts.
const BUDGET_BYTES_MIN: usize = 1 << 20;

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    let dir = bench.temp_dir();
    let budget = bench.memtable_bytes().max(BUDGET_BYTES_MIN);
    let open = |builder: Builder, path: &Path| builder.open(path).expect("failed to open the database");
    // Use 4 times the budget, so that nothing is flushed before the simulated crash.
    let path = dir.path().join("filled");
    let db = open(Db::builder().memtable_bytes(4 * budget), &path);
    let tree = db.tree("t").expect("failed to open the tree");
    let values = incompressible_values();
    let entries = budget as u64 / USER_BYTES;
    for number in shuffled(entries, 1) {
        tree.put(&present(number), values.borrowed(number)).expect("put failed");
    }
    let mut longest = 0.0_f64;
    let seconds = median((0..ROUNDS).map(|round| {
        // A copy of the open database's files equals the state that a killed process leaves.
        let killed = copy_uncached(&path, dir.path().join(format!("killed-{round}")));
        let started = Instant::now();
        let db = open(Db::builder().memtable_bytes(budget), &killed);
        let got = db.tree("t").and_then(|tree| tree.get(&present(entries - 1))).expect("get failed");
        let elapsed = started.elapsed().as_secs_f64();
        assert!(got.is_some(), "the last of {entries} keys must be recovered");
        longest = longest.max(elapsed);
        elapsed
    }));
    assert_eq!(db.stats().flushes, 0, "all data must be in the journal only");
    bench.row("entries to replay", None, entries as f64, "entries");
    bench.row("recovery and first read", Some(Goal::AtMost(OPEN_SECONDS_TARGET)), seconds, "s");
    bench.row(format!("slowest of {ROUNDS}"), None, longest, "s");
}

/// Copies a directory recursively and evicts the copy from the page cache.
fn copy_uncached(from: &Path, to: PathBuf) -> PathBuf {
    fs::create_dir(&to).expect("failed to create the copy's directory");
    for entry in fs::read_dir(from).expect("failed to list the directory") {
        let entry = entry.expect("failed to read a directory entry");
        let copy = to.join(entry.file_name());
        if entry.file_type().expect("failed to get the file type").is_dir() {
            copy_uncached(&entry.path(), copy);
            continue;
        }
        fs::copy(entry.path(), &copy).expect("failed to copy a file");
        let file = File::open(&copy).expect("failed to open the copy");
        file.sync_all().expect("fsync failed");
        fadvise(&file, 0, None, Advice::DontNeed).expect("fadvise failed");
    }
    to
}
