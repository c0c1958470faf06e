use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::harness::{Fixture, INCARNATION, flip_bit, kvctl, overwrite};

const DUMP: &[&str] = &["wal", "dump"];
const VERIFY: &[&str] = &["wal", "verify"];

/// Returns the segment file of a dumped record, and the offset of its batch.
fn record_position(fixture: &Fixture, record: &Value) -> (PathBuf, u64) {
    let name = format!("segment-{:016x}.log", record["segment"].as_u64().unwrap());
    (fixture.store_dir().join("log").join(name), record["offset"].as_u64().unwrap())
}

fn indexes(records: &[Value]) -> Vec<u64> {
    records.iter().map(|record| record["index"].as_u64().unwrap()).collect()
}

#[test]
fn dump_lists_every_record_in_order() {
    let fixture = Fixture::with_wal(60);
    let output = fixture.inspect(DUMP, &["--json", "--shard", "s1.7"]);
    assert_eq!((output.code, output.stderr.as_str()), (0, ""));
    let entries = output.of_kind("entry");
    assert_eq!(indexes(&entries), (1..=61).collect::<Vec<_>>());
    assert!(output.objects().iter().all(|record| record["shard"] == "s1.7"));
    let third = &entries[2];
    assert_eq!((&third["puts"], &third["deletes"], &third["entry"]), (&1.into(), &1.into(), &"operations".into()));
    assert_eq!((&third["smallest_key"], &third["largest_key"]), (&"1:a".into(), &"1:key 003\\n".into()));
    assert_eq!(output.of_kind("hard state")[0]["vote"], "n2/1#1");
    let segments: Vec<u64> = entries.iter().map(|entry| entry["segment"].as_u64().unwrap()).collect();
    assert!(segments.is_sorted() && segments.first() < segments.last(), "{segments:?}");

    let some = fixture.inspect(DUMP, &["--json", "--shard", "16777223", "--from", "50", "--limit", "9"]);
    let kinds = some.of_kind("entry");
    assert_eq!((some.objects().len(), kinds.first().map(|entry| entry["index"].clone())), (9, Some(50.into())));
}

#[test]
fn text_dump_has_a_header_and_one_line_per_record() {
    let fixture = Fixture::with_wal(5);
    let output = fixture.inspect(DUMP, &[]);
    let objects = fixture.json(DUMP).objects();
    assert_eq!(output.stdout.lines().count(), objects.len() + 1);
    assert!(output.stdout.lines().next().unwrap().contains("batch"));
    let line = output.stdout.lines().find(|line| line.contains("1:key 004\\n")).unwrap();
    let columns: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(columns[2..6], ["entry", "s1.0", "1", "4"], "{line}");
}

#[test]
fn intact_wal_verifies_and_lists_its_shards() {
    let fixture = Fixture::with_wal(60);
    let output = fixture.json(VERIFY);
    assert_eq!(output.code, 0, "{output:?}");
    let log = &output.of_kind("wal")[0];
    assert_eq!((&log["store"], &log["entries"]), (&"n3/0".into(), &121.into()));
    assert!(log["segments"].as_u64() > Some(2) && log["synced"].as_u64() <= log["last_batch"].as_u64(), "{log}");
    let shards = output.of_kind("shard");
    let fields_of = |at: usize| ["shard", "first", "last", "term", "vote"].map(|name| shards[at][name].to_string());
    assert_eq!(fields_of(0), ["\"s1.0\"", "1", "60", "1", "null"]);
    assert_eq!(fields_of(1), ["\"s1.7\"", "1", "61", "9", "\"n2/1#1\""]);
    assert!(output.of_kind("tail").is_empty());
    let text = fixture.inspect(VERIFY, &[]);
    assert!(text.stdout.contains("no torn tail") && text.stdout.ends_with("no corruption found\n"), "{}", text.stdout);
}

#[test]
fn bit_flip_is_located_and_earlier_records_are_dumped() {
    let fixture = Fixture::with_wal(60);
    let entries = fixture.inspect(DUMP, &["--json", "--shard", "s1.0"]).of_kind("entry");
    let (file, offset) = record_position(&fixture, &entries[39]);
    flip_bit(&file, offset + 1000);
    let output = fixture.json(VERIFY);
    assert_eq!(output.code, 4, "{output:?}");
    let corruption = &output.of_kind("corruption")[0];
    assert_eq!(corruption["file"].as_str(), file.to_str());
    assert_eq!(corruption["offset"], (offset + 1000) / 512 * 512);
    assert!(
        corruption["expected"].as_str().unwrap().contains("crc")
            && corruption["got"].as_str().unwrap().contains("corrupt")
    );

    let text = fixture.inspect(VERIFY, &[]);
    assert_eq!(text.code, 4);
    let shown = file.display().to_string();
    let sector = (offset + 1000) / 512 * 512;
    assert!(text.stdout.contains(&format!("CORRUPT {shown} at offset {sector}: expected")), "{}", text.stdout);
    let dumped = fixture.inspect(DUMP, &["--json", "--shard", "s1.0"]);
    assert_eq!((dumped.code, dumped.of_kind("corruption").len()), (4, 1));
    assert_eq!(indexes(&dumped.of_kind("entry")), (1..=39).collect::<Vec<_>>());
}

#[test]
fn torn_tail_is_distinguished_from_corruption() {
    let fixture = Fixture::with_wal(10);
    let last = fixture.json(DUMP).of_kind("entry").pop().unwrap();
    assert_eq!(last["index"], 11);
    let (file, offset) = record_position(&fixture, &last);
    let before = fs::read(&file).unwrap();
    // Simulate a torn write: one sector of the last batch still has its previous contents.
    overwrite(&file, offset + 512, &[0; 512]);
    let output = fixture.json(VERIFY);
    assert_eq!(output.code, 0, "{output:?}");
    let tail = &output.of_kind("tail")[0];
    assert_eq!((&tail["offset"], tail["segment"].as_u64()), (&offset.into(), last["segment"].as_u64()));
    assert_eq!(output.of_kind("shard")[1]["last"], 10);
    assert!(fixture.inspect(VERIFY, &[]).stdout.contains(&format!("torn tail at offset {offset} of segment-")));
    assert!(fixture.inspect(DUMP, &[]).stderr.contains("torn tail"));

    fs::write(&file, before).unwrap();
    flip_bit(&file, offset + 600);
    let output = fixture.json(VERIFY);
    assert_eq!((output.code, &output.of_kind("corruption")[0]["offset"]), (4, &(offset + 512).into()));
}

#[test]
fn missing_segment_or_wal_is_corruption() {
    let fixture = Fixture::with_wal(60);
    let first = fixture.inspect(DUMP, &["--json", "--limit", "1"]).objects().remove(0);
    let (file, _) = record_position(&fixture, &first);
    fs::remove_file(&file).unwrap();
    let output = fixture.json(VERIFY);
    assert_eq!((output.code, output.of_kind("corruption")[0]["file"].as_str()), (4, file.to_str()));

    fs::remove_dir_all(fixture.store_dir().join("log")).unwrap();
    let output = fixture.inspect(VERIFY, &[]);
    assert!(output.code == 4 && output.stdout.contains("expected the store's WAL, got no directory"), "{output:?}");
    fs::create_dir(fixture.store_dir().join("log")).unwrap();
    assert_eq!(fixture.inspect(VERIFY, &[]).code, 4);
}

#[test]
fn identity_flags_replace_the_identity_file_and_must_match() {
    let fixture = Fixture::with_wal(3);
    let ours = format!("{INCARNATION:016x}");
    fs::remove_file(fixture.data_dir().join("identity")).unwrap();
    let output = fixture.inspect(VERIFY, &[]);
    assert!(output.code == 2 && output.stderr.contains("pass --node, --store and --incarnation"), "{output:?}");
    assert_eq!(fixture.inspect(VERIFY, &["--node", "3", "--incarnation", &ours]).code, 0);
    let output = fixture.inspect(VERIFY, &["--node", "4", "--incarnation", &ours]);
    assert!(output.code == 4 && output.stdout.contains("another store"), "{output:?}");
    let elsewhere = fixture.data_dir().join("copy");
    fs::rename(fixture.store_dir(), &elsewhere).unwrap();
    assert!(kvctl(VERIFY, &elsewhere, &["--node", "3", "--incarnation", &ours]).stderr.contains("pass --store"));
    assert_eq!(kvctl(VERIFY, &elsewhere, &["--node", "3", "--incarnation", &ours, "--store", "0"]).code, 0);
}

#[test]
fn locked_or_missing_store_is_rejected_and_unchanged() {
    let fixture = Fixture::with_wal(3);
    let lock = fs::File::open(fixture.data_dir().join("LOCK")).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap();
    let output = fixture.inspect(VERIFY, &[]);
    assert!(output.code == 2 && output.stderr.contains("(pid 1); stop it first"), "{output:?}");
    drop(lock);
    assert_eq!(fixture.inspect(VERIFY, &[]).code, 0);
    assert_eq!(kvctl(VERIFY, &fixture.data_dir().join("store-0001"), &[]).code, 2);
    assert!(!fixture.data_dir().join("store-0001").exists());
    assert!(kvctl(VERIFY, fixture.data_dir(), &[]).stderr.contains("pass one of its stores"));
}
