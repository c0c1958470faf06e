use std::collections::BTreeMap;
use std::fs;

use ringkv_wire::ids::{KeyspaceId, StoreId};
use ringkv_wire::version;

use serde_json::Value;

use super::harness::{Fixture, block_on, covers, flip_bit, flush_point, put, sessions, sessions_with_copy};
use crate::security::files::{foreign_to_service, give_to_service};

const REPAIR: &[&str] = &["repair", "--store"];
const ACCEPT: &[&str] = &["--accept-loss", "--json"];
const ME: StoreId = StoreId::new(3, 0);

/// Returns the tree's keys and the log indexes of their versions, as read by the engine.
fn content(fixture: &Fixture) -> BTreeMap<String, u64> {
    block_on(async {
        let tree = fixture.tree().await;
        let mut content = BTreeMap::new();
        let mut iter = tree.iter();
        while let Some((keyspace, key, value)) = iter.next().await.unwrap() {
            content.insert(format!("{}:{}", keyspace.0, key.escape_ascii()), version::index_of(value.version));
        }
        content
    })
}

/// Creates a single replica whose older table has two corrupt blocks.
fn corrupt_fixture() -> Fixture {
    let fixture = Fixture::with_voters(&[ME]);
    flip_bit(&fixture.tables()[0], 3 * 4096 + 100);
    flip_bit(&fixture.tables()[0], 9 * 4096 + 1);
    fixture
}

#[test]
fn dry_run_reports_the_loss_and_changes_nothing() {
    let fixture = corrupt_fixture();
    let output = fixture.json(REPAIR);
    assert_eq!(output.code, 4, "{output:?}");
    let tree = &output.of_kind("tree")[0];
    let corruptions = output.of_kind("corruption");
    assert_eq!((corruptions.len(), &tree["tree"], tree["refused"].is_null()), (2, &"s1.7".into(), true));
    assert_eq!(tree["may_show_older"], false, "the corrupt blocks are in the oldest table");
    assert_eq!(
        (&corruptions[0]["version_min"], &corruptions[0]["version_max"]),
        (&version::new(1, 0).into(), &version::new(1000, 0).into())
    );
    let remaining =
        fixture.inspect_path(&["sst", "dump"], &fixture.tables()[0], &["--json"]).of_kind("value").len() as u64;
    assert_eq!(tree["records_lost"], 1001 - remaining);
    let text = fixture.inspect(REPAIR, &[]).stdout;
    assert!(text.contains("nothing was changed") && text.contains("--accept-loss"), "{text}");
}

#[test]
fn repair_by_root_leaves_the_files_to_their_owner() {
    let fixture = corrupt_fixture();
    if give_to_service(fixture.data_dir()) {
        let repaired = fixture.repair(ACCEPT);
        assert_eq!((repaired.code, foreign_to_service(fixture.data_dir())), (0, Vec::new()), "{repaired:?}");
    }
}

#[test]
fn accept_loss_drops_exactly_the_reported_keys() {
    let intact = Fixture::with_voters(&[ME]);
    let original = content(&intact);
    let fixture = corrupt_fixture();
    let output = fixture.json(REPAIR);
    let corruptions = output.of_kind("corruption");
    let lost = |key: &str| corruptions.iter().any(|corruption| covers(corruption, key));
    let file = fixture.tables()[0].clone();
    let corrupt_bytes = fs::read(&fixture.tables()[0]).unwrap();
    let repaired = fixture.repair(ACCEPT);
    assert_eq!(repaired.code, 0, "{repaired:?}");
    assert_eq!(repaired.of_kind("repaired")[0]["records_lost"], output.of_kind("tree")[0]["records_lost"]);

    // All keys of the newer table survive, as do the older table's keys outside the corrupt blocks.
    let expected: BTreeMap<String, u64> =
        original.into_iter().filter(|(key, version)| *version > 1000 || !lost(key)).collect();
    assert!(expected.len() > 800 && expected.len() < 999, "{}", expected.len());
    assert_eq!(content(&fixture), expected);
    let flushed = block_on(async { fixture.tree().await.levels().flushed().unwrap() });
    assert_eq!((flushed.index, flushed.term, flushed.config.is_empty()), (2000, 1, false));

    // The corrupt file is preserved in `lost+found`, named after its table ID.
    assert!(!file.exists());
    let kept: Vec<_> =
        fs::read_dir(fixture.store_dir().join("lost+found")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!((kept.len(), fs::read(&kept[0]).unwrap() == corrupt_bytes), (1, true));
    assert_eq!(fixture.inspect(&["sst", "verify"], &[]).code, 0);
    assert_eq!(fixture.inspect(REPAIR, ACCEPT).code, 0, "a second repair has nothing to do");
}

#[test]
fn missing_file_loses_only_its_own_table() {
    let fixture = Fixture::with_voters(&[ME]);
    fs::remove_file(&fixture.tables()[0]).unwrap();
    let output = fixture.json(REPAIR);
    assert_eq!((output.code, output.of_kind("tree")[0]["records_lost"].is_null()), (4, true));
    assert_eq!(fixture.repair(ACCEPT).code, 0);
    let content = content(&fixture);
    assert_eq!((content.len(), content.values().min()), (101, Some(&1001)));
}

/// Creates a fully compacted single replica, plus a newer run with every 100th key and the session table.
fn run_over_last_level() -> Fixture {
    let fixture = Fixture::fully_compacted(&[ME]);
    block_on(async {
        let tree = fixture.tree().await;
        for key in (0..1000).step_by(100) {
            put(&tree, 1101 + key, key, vec![b'x'; 50]);
        }
        tree.flush(flush_point(2100, &[ME]), sessions()).await.unwrap();
    });
    fixture
}

/// Returns the numeric field `name` of each table in `sst stats`.
fn stats(fixture: &Fixture, name: &str) -> Vec<u64> {
    let tables = fixture.json(&["sst", "stats"]).of_kind("table");
    tables.iter().map(|table| table[name].as_u64().unwrap()).collect()
}

#[test]
fn missing_last_level_table_loses_only_its_own_keys() {
    let fixture = run_over_last_level();
    let original = content(&fixture);
    // The last file is the newest run, which `sst stats` lists first.
    let files = fixture.tables();
    let runs = stats(&fixture, "newer_runs");
    assert!(runs.len() > 4 && runs[0] == 0 && runs[1..].iter().all(|newer| *newer == 1), "{runs:?}");
    fs::remove_file(&files[2]).unwrap();
    let output = fixture.json(REPAIR);
    let tree = &output.of_kind("tree")[0];
    let corruption = &output.of_kind("corruption")[0];
    assert_eq!((output.code, &tree["refused"], &tree["records_lost"]), (4, &Value::Null, &Value::Null));
    assert_eq!(tree["may_show_older"], false, "no run is older than the last level");
    let [from, to] = ["keys_from", "keys_to"].map(|name| corruption[name].as_str().unwrap());
    let text = fixture.inspect(REPAIR, &[]).stdout;
    assert!(text.contains(&format!("keys from {from} to {to}; any version")), "{text}");
    assert!(text.contains("a whole table lost") && text.contains("no older value"), "{text}");

    assert_eq!(fixture.repair(ACCEPT).code, 0);
    let lost = |key: &str| from <= key && key <= to;
    let expected: BTreeMap<String, u64> =
        original.clone().into_iter().filter(|(key, version)| *version > 1100 || !lost(key)).collect();
    assert!(expected.len() > 700 && expected.len() < original.len() - 50, "{} of {}", expected.len(), original.len());
    assert_eq!(content(&fixture), expected);
    assert_eq!((stats(&fixture, "newer_runs"), stats(&fixture, "level")[1]), (runs[..runs.len() - 1].to_vec(), 6));
}

#[test]
fn rewritten_tables_keep_their_position_and_compression() {
    let fixture = run_over_last_level();
    let original = content(&fixture);
    let files = fixture.tables();
    let second = &files[1];
    let last = &files[files.len() - 2];
    [second, last].iter().for_each(|file| flip_bit(file, 100));
    let output = fixture.json(REPAIR);
    let tree = &output.of_kind("tree")[0];
    let corruptions = output.of_kind("corruption");
    assert_eq!((corruptions.len(), &tree["refused"], &tree["may_show_older"]), (2, &Value::Null, &false.into()));
    assert_eq!(fixture.repair(ACCEPT).code, 0);
    let lost = |key: &str| corruptions.iter().any(|corruption| covers(corruption, key));
    let expected: BTreeMap<String, u64> =
        original.clone().into_iter().filter(|(key, version)| *version > 1100 || !lost(key)).collect();
    assert!(expected.len() < original.len() - 2);
    assert_eq!(content(&fixture), expected);
    let tables = fixture.json(&["sst", "stats"]).of_kind("table");
    let first = &tables[0]["compression"];
    let last = &tables[tables.len() - 1]["compression"];
    assert_eq!((&first["uncompressed"], &last["uncompressed"]), (&0.into(), &0.into()), "{first} {last}");
}

#[test]
fn corrupt_run_exposes_older_values_and_only_newest_sessions_matter() {
    // The newest run holds the current session table.
    let fixture = run_over_last_level();
    let newest = fixture.tables().pop().unwrap();
    flip_bit(&newest, 100);
    let tree = fixture.json(REPAIR).of_kind("tree").remove(0);
    assert!(tree["may_show_older"] == true && tree["refused"].as_str().unwrap().contains("session table"), "{tree}");
    fs::remove_file(&newest).unwrap();
    let tree = fixture.json(REPAIR).of_kind("tree").remove(0);
    assert!(tree["may_show_older"] == true && tree["refused"].as_str().unwrap().contains("session table"), "{tree}");
    // While the newest run is intact, the older session table may be corrupt or missing.
    let fixture = run_over_last_level();
    flip_bit(&fixture.tables()[0], 10);
    assert_eq!(fixture.json(REPAIR).of_kind("tree")[0]["refused"], Value::Null);
    fs::remove_file(&fixture.tables()[0]).unwrap();
    assert_eq!(fixture.repair(ACCEPT).code, 0);
    // Without a newer run, the current session table is in the first block of the last level's first table.
    let fixture = Fixture::fully_compacted(&[ME]);
    flip_bit(&fixture.tables()[1], 10);
    assert_eq!(fixture.json(REPAIR).of_kind("tree")[0]["refused"], Value::Null);
    flip_bit(&fixture.tables()[0], 10);
    let tree = fixture.json(REPAIR).of_kind("tree").remove(0);
    assert!(tree["refused"].as_str().unwrap().contains("session table"), "{tree}");
}

#[test]
fn duplicated_session_table_survives_loss_of_one_copy() {
    let fixture = Fixture::with_voters(&[ME]);
    block_on(async {
        let tree = fixture.tree().await;
        (0..100).for_each(|key| put(&tree, 2001 + key, key, vec![key as u8; 200]));
        tree.flush(flush_point(2100, &[ME]), sessions_with_copy()).await.unwrap();
    });
    let newest = fixture.tables().pop().unwrap();
    let refused = || fixture.json(REPAIR).of_kind("tree")[0]["refused"].clone();
    // Corrupt the original session table, which is in the block after the 8 KiB record.
    flip_bit(&newest, 2 * 4096 + 1000);
    assert_eq!(refused(), Value::Null);
    flip_bit(&newest, 10);
    assert!(refused().as_str().unwrap().contains("session table"), "both copies are lost");
    flip_bit(&newest, 10);
    assert_eq!(fixture.repair(ACCEPT).code, 0);
    let again = block_on(async { fixture.tree().await.get(KeyspaceId(0), b"again").await.unwrap() });
    assert_eq!(again.map(|copy| copy.version), Some(version::new(2100, 0)), "the copy must survive the repair");
}

#[test]
fn corrupt_index_or_filter_loses_no_records() {
    // Offsets of the footer fields that locate the index and the filter (`storage/FORMAT.md` §2.5).
    for field in [40, 64] {
        let fixture = Fixture::with_voters(&[ME]);
        let original = content(&fixture);
        let file = fixture.tables()[0].clone();
        let bytes = fs::read(&file).unwrap();
        let start = &bytes[bytes.len() - 128 + field..][..8];
        flip_bit(&file, u64::from_le_bytes(start.try_into().unwrap()) + 20);
        let output = fixture.json(REPAIR);
        let tree = &output.of_kind("tree")[0];
        assert_eq!(
            (output.of_kind("corruption").len(), &tree["refused"], &tree["records_lost"]),
            (1, &Value::Null, &0.into())
        );
        assert_eq!(fixture.json(&["sst", "verify"]).of_kind("corruption").len(), 1);
        assert_eq!(fixture.repair(ACCEPT).code, 0);
        assert_eq!(content(&fixture), original);
    }
}

#[test]
fn repair_preserves_level_order() {
    let fixture = Fixture::leveled(&[ME]);
    let original = content(&fixture);
    let levels = stats(&fixture, "level");
    assert!(levels.is_sorted() && [4, 5, 6].iter().all(|level| levels.contains(level)), "{levels:?}");
    let middle = levels.iter().rposition(|level| *level == 5).unwrap();
    let files = fixture.json(&["sst", "stats"]).of_kind("table");
    let corruption = |at: usize| flip_bit(files[at]["file"].as_str().unwrap().as_ref(), 100);
    corruption(files.len() - 1);
    assert_eq!(fixture.json(REPAIR).of_kind("tree")[0]["may_show_older"], false);
    corruption(middle);
    let output = fixture.json(REPAIR);
    let tree = &output.of_kind("tree")[0];
    let corruptions = output.of_kind("corruption");
    assert_eq!((corruptions.len(), &tree["refused"], &tree["may_show_older"]), (2, &Value::Null, &true.into()));
    assert_eq!(fixture.repair(ACCEPT).code, 0);
    // The upper bound is inclusive for a table's last block.
    let hit = |corruption: &Value, key: &str| covers(corruption, key) || corruption["keys_to"] == key;
    let now = content(&fixture);
    let lost = |key: &str| corruptions.iter().any(|corruption| hit(corruption, key));
    assert!(original.iter().all(|(key, version)| lost(key) || now.get(key) == Some(version)));
    assert!(now.iter().all(|(key, version)| *version <= original[key]) && now.len() < original.len());
}

#[test]
fn unsafe_repairs_are_refused() {
    let refused = |fixture: &Fixture, expected: &str| {
        let output = fixture.inspect(REPAIR, ACCEPT);
        assert_eq!(output.code, 4, "{output:?}");
        let reason = output.of_kind("tree")[0]["refused"].as_str().unwrap_or_default().to_owned();
        assert!(reason.contains(expected), "{reason}");
    };
    // A repaired replica would diverge from its peers.
    let fixture = Fixture::with_voters(&[ME, StoreId::new(1, 0), StoreId::new(2, 0)]);
    flip_bit(&fixture.tables()[0], 3 * 4096 + 100);
    refused(&fixture, "other replicas");
    let fixture = Fixture::with_voters(&[StoreId::new(1, 0)]);
    flip_bit(&fixture.tables()[0], 3 * 4096 + 100);
    refused(&fixture, "other replicas");
    // Losing the newest session table prevents a repair. Losing an older one does not.
    let fixture = Fixture::with_voters(&[ME]);
    flip_bit(&fixture.tables()[1], 10);
    refused(&fixture, "session table");
    fs::remove_file(&fixture.tables()[1]).unwrap();
    refused(&fixture, "session table");
    let fixture = Fixture::with_voters(&[ME]);
    flip_bit(&fixture.tables()[0], 10);
    assert_eq!(fixture.repair(ACCEPT).code, 0);
    // A table with a corrupt footer cannot be opened, but its blocks may all be intact.
    let fixture = Fixture::with_voters(&[ME]);
    let end = fs::metadata(&fixture.tables()[0]).unwrap().len();
    flip_bit(&fixture.tables()[0], end - 100);
    refused(&fixture, "cannot be opened");
}

#[test]
fn locked_store_is_refused_and_intact_store_is_unchanged() {
    let fixture = Fixture::with_voters(&[ME]);
    assert!(fixture.inspect(REPAIR, &["--accept-loss"]).stdout.contains("no corrupt trees"));
    flip_bit(&fixture.tables()[0], 3 * 4096 + 100);
    let lock = fs::File::open(fixture.data_dir().join("LOCK")).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockShared).unwrap();
    assert_eq!(fixture.inspect(REPAIR, &[]).code, 4, "a dry run needs only a shared lock");
    let output = fixture.inspect(REPAIR, &["--accept-loss"]);
    assert!(output.code == 2 && output.stderr.contains("stop it first"), "{output:?}");
    drop(lock);
    fs::remove_file(fixture.data_dir().join("LOCK")).unwrap();
    assert_eq!(fixture.inspect(REPAIR, &["--accept-loss"]).code, 2, "a copy without a lock file is read-only");
}

#[test]
fn interrupted_repair_can_be_rerun() {
    let fixture = corrupt_fixture();
    fs::create_dir(fixture.store_dir().join("lost+found")).unwrap();
    fs::write(fixture.store_dir().join("lost+found/rewritten.sst"), "half a table").unwrap();
    assert_eq!(fixture.repair(ACCEPT).code, 0);
    assert_eq!(fs::read_dir(fixture.store_dir().join("lost+found")).unwrap().count(), 1);
    let version =
        block_on(async { fixture.tree().await.get(KeyspaceId(1), b"key 000\n").await.unwrap().unwrap().version });
    assert_eq!(version, version::new(1001, 0));
}
