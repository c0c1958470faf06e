use std::fs;

use serde_json::Value;

use super::harness::{Fixture, covers, flip_bit, overwrite};

const STATS: &[&str] = &["sst", "stats"];
const DUMP: &[&str] = &["sst", "dump"];
const VERIFY: &[&str] = &["sst", "verify"];

fn keys(records: &[Value]) -> Vec<&str> {
    records.iter().map(|record| record["key"].as_str().unwrap()).collect()
}

#[test]
fn stats_match_the_manifest_and_the_tables() {
    let fixture = Fixture::with_tables();
    let output = fixture.json(STATS);
    assert_eq!(output.code, 0, "{output:?}");
    let tables = output.of_kind("table");
    let of = |at: usize| {
        ["tree", "newer_runs", "entries", "tombstones", "version_min", "version_max"].map(|n| tables[at][n].to_string())
    };
    assert_eq!(of(0), ["\"s1.7\"", "0", "101", "1", "1025024", "2048000"]);
    assert_eq!(of(1), ["\"s1.7\"", "1", "1000", "0", "1024", "1024000"]);
    let older = &tables[1];
    let file = &fixture.tables()[0];
    assert_eq!(older["file"].as_str(), file.to_str());
    assert_eq!(
        (older["smallest_key"].as_str(), older["largest_key"].as_str()),
        (Some("1:key 000\\n"), Some("1:key 999\\n"))
    );
    assert_eq!(older["bytes"], fs::metadata(file).unwrap().len());
    assert_eq!((older["key_bytes"].as_u64(), older["value_bytes"].as_u64()), (Some(8_000), Some(100_000)));
    let number = |name: &str| older[name].as_f64().unwrap();
    assert!((number("index_bytes_per_key") - number("index_bytes") / 1000.0).abs() < 0.01);
    assert!((7.0..20.0).contains(&number("filter_bits_per_key")), "{older}");

    // Passing the file alone, or the whole data directory, gives the same statistics.
    let mut lone = fixture.inspect_path(STATS, file, &["--json"]).of_kind("table").remove(0);
    for name in ["level", "run", "tree", "newer_runs"] {
        assert_eq!(lone[name], Value::Null);
        lone[name] = older[name].clone();
    }
    assert_eq!(&lone, older);
    assert_eq!(fixture.inspect_path(STATS, fixture.data_dir(), &["--json"]).objects(), output.objects());
    assert!(fixture.inspect(STATS, &[]).stdout.contains("key 999"));
}

#[test]
fn file_not_in_the_manifest_belongs_to_no_tree() {
    let fixture = Fixture::with_tables();
    fs::copy(&fixture.tables()[0], fixture.store_dir().join("tables/00000000000000ff.sst")).unwrap();
    let tables = fixture.json(STATS).of_kind("table");
    assert_eq!(
        tables.iter().map(|table| table["tree"].as_str()).collect::<Vec<_>>(),
        [Some("s1.7"), Some("s1.7"), None]
    );
}

#[test]
fn unfinished_output_of_a_compaction_is_no_corruption() {
    let fixture = Fixture::with_tables();
    let table = fs::read(&fixture.tables()[0]).unwrap();
    let with_hole = [&[0; 4096], &table[4096..]].concat();
    for (number, bytes) in [("fd", &[][..]), ("fe", &table[..4096]), ("ff", &with_hole)] {
        fs::write(fixture.store_dir().join(format!("tables/00000000000000{number}.sst")), bytes).unwrap();
    }
    for command in [STATS, DUMP, VERIFY] {
        let output = fixture.inspect(command, &[]);
        assert_eq!((output.code, output.stderr.matches("the manifest does not list").count()), (0, 3));
    }
}

#[test]
fn dump_lists_all_records_in_order() {
    let fixture = Fixture::with_tables();
    let older = fixture.tables()[0].clone();
    let newer = fixture.tables()[1].clone();
    let output = fixture.inspect_path(DUMP, &older, &["--json"]);
    let records = output.objects();
    assert_eq!((output.code, records.len()), (0, 1000));
    let expected: Vec<String> = (0..1000).map(|key| format!("1:key {key:03}\\n")).collect();
    assert_eq!(keys(&records), expected);
    assert_eq!((&records[7]["version"], &records[7]["value_bytes"]), (&8192.into(), &100.into()));
    assert!(records[7].get("value").is_none());

    let some = fixture.inspect_path(DUMP, &newer, &["--json", "--values", "--limit", "2"]).objects();
    assert_eq!(keys(&some), ["1:key 000\\n", "1:key 005\\n"]);
    assert_eq!((some[0]["value"].as_str(), &some[1]["kind"]), (Some("w".repeat(50).as_str()), &"tombstone".into()));
    let text = fixture.inspect_path(DUMP, &newer, &["--limit", "2"]).stdout;
    assert!(text.lines().count() == 3 && text.contains("2048000 tombstone"), "{text}");
    assert_eq!(
        fixture.inspect(DUMP, &["--json", "--limit", "102"]).objects().len(),
        102,
        "the limit spans both tables"
    );
}

#[test]
fn corrupt_blocks_are_reported_with_key_ranges_and_skipped() {
    let fixture = Fixture::with_tables();
    assert_eq!(fixture.json(VERIFY).objects()[0]["corruptions"], 0);
    let older = fixture.tables()[0].clone();
    let flipped = [3 * 4096 + 100, 9 * 4096 + 1];
    flipped.iter().for_each(|offset| flip_bit(&older, *offset));
    let output = fixture.json(VERIFY);
    assert_eq!(output.code, 4, "{output:?}");
    let corruptions = output.of_kind("corruption");
    assert_eq!(corruptions.len(), 2);
    for (corruption, flipped) in corruptions.iter().zip(flipped) {
        // The reported offset is the start of the block.
        let offset = corruption["offset"].as_u64().unwrap();
        assert!((offset..offset + 4096).contains(&flipped), "{corruption}");
    }
    assert!(corruptions.iter().all(|corruption| corruption["file"].as_str() == older.to_str()));
    assert!(corruptions[0]["expected"].as_str().unwrap().starts_with("crc"), "{output:?}");
    assert_eq!(output.of_kind("verified")[0]["corruptions"], 2);
    let text = format!("at offset {}: expected crc", corruptions[1]["offset"]);
    assert!(fixture.inspect(VERIFY, &[]).stdout.contains(&text));

    let dumped = fixture.inspect_path(DUMP, &older, &["--json"]);
    assert_eq!((dumped.code, dumped.of_kind("corruption").len()), (4, 2));
    let values = dumped.of_kind("value");
    let remaining = keys(&values);
    let missing: Vec<String> =
        (0..1000).map(|key| format!("1:key {key:03}\\n")).filter(|key| !remaining.contains(&key.as_str())).collect();
    assert!((2..200).contains(&missing.len()) && missing.len() + remaining.len() == 1000);
    for key in &missing {
        assert_eq!(corruptions.iter().filter(|corruption| covers(corruption, key)).count(), 1, "{key}");
    }
    assert!(!remaining.iter().any(|key| corruptions.iter().any(|corruption| covers(corruption, key))));
}

#[test]
fn stats_list_a_run_in_key_order_with_level_and_compression() {
    let fixture = Fixture::fully_compacted(&[]);
    let output = fixture.json(STATS);
    let tables = output.of_kind("table");
    assert!(output.code == 0 && tables.len() > 3, "{output:?}");
    for table in &tables {
        assert_eq!(["level", "run", "newer_runs"].map(|name| table[name].as_u64().unwrap()), [6, 0, 0]);
        let of = |name: &str| table["compression"][name].as_u64().unwrap();
        assert_eq!(of("uncompressed") + of("lz4") + of("zstd"), table["blocks"]);
    }
    let first = &tables[0];
    let last = &tables[tables.len() - 1];
    assert_eq!(
        (&first["compression"]["lz4"], &last["compression"]["uncompressed"]),
        (&0.into(), &0.into()),
        "only some values compress"
    );
    let ends = |table: &Value| ["smallest_key", "largest_key"].map(|name| table[name].as_str().unwrap().to_owned());
    let ends: Vec<_> = tables.iter().flat_map(ends).collect();
    assert!(ends.is_sorted() && ends[0] == "1:key 000\\n", "{ends:?}");
    assert!(fixture.inspect(STATS, &[]).stdout.contains(" lz4"));

    // Key ranges of blocks are also correct in a table whose keys share a prefix.
    let table = fixture.tables().remove(1);
    let original = fixture.inspect_path(DUMP, &table, &["--json"]).objects();
    flip_bit(&table, 4096 + 100);
    let output = fixture.inspect_path(DUMP, &table, &["--json"]);
    let corruption = output.of_kind("corruption").remove(0);
    let remaining = output.of_kind("value");
    let lost: Vec<&str> = keys(&original).into_iter().filter(|key| !keys(&remaining).contains(key)).collect();
    assert!(lost.len() > 1 && lost.len() + remaining.len() == original.len());
    assert_eq!(
        keys(&original).into_iter().filter(|key| covers(&corruption, key)).collect::<Vec<_>>(),
        lost,
        "{corruption}"
    );
    let output = fixture.json(STATS);
    assert_eq!((output.code, output.of_kind("corruption")), (4, vec![corruption]), "stats must read every block");

    // A missing table is reported with the key range from the manifest.
    fs::remove_file(&table).unwrap();
    let missing = fixture.json(VERIFY).of_kind("corruption").remove(0);
    assert_eq!([&missing["keys_from"], &missing["keys_to"]], [&tables[1]["smallest_key"], &tables[1]["largest_key"]]);
}

#[test]
fn unopenable_table_is_reported_and_the_others_are_read() {
    let fixture = Fixture::with_tables();
    let older = fixture.tables()[0].clone();
    let end = fs::metadata(&older).unwrap().len();
    flip_bit(&older, end - 100);
    let output = fixture.json(STATS);
    assert_eq!((output.code, output.of_kind("table").len(), output.of_kind("corruption").len()), (4, 1, 1));
    assert_eq!(output.of_kind("corruption")[0]["offset"], end - 128);
    fs::File::options().write(true).open(&older).unwrap().set_len(5000).unwrap();
    assert_eq!(fixture.json(VERIFY).of_kind("corruption")[0]["offset"], 5000);
    fs::remove_file(&older).unwrap();
    let output = fixture.json(VERIFY);
    assert_eq!((output.code, output.of_kind("corruption")[0]["got"].as_str()), (4, Some("no file")));
}

#[test]
fn corrupt_manifest_is_reported_and_tables_are_still_read() {
    let fixture = Fixture::with_tables();
    overwrite(&fixture.store_dir().join("CURRENT"), 9, b"x");
    let output = fixture.json(VERIFY);
    assert_eq!((output.code, &output.of_kind("verified")[0]["tables"]), (4, &2.into()));
    assert!(output.of_kind("corruption")[0]["file"].as_str().unwrap().ends_with("CURRENT"));
    assert_eq!(fixture.json(STATS).of_kind("table")[0]["tree"], Value::Null);
}

#[test]
fn locked_directories_and_non_table_paths_are_rejected() {
    let fixture = Fixture::with_tables();
    let lock = fs::File::open(fixture.data_dir().join("LOCK")).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap();
    for path in [fixture.data_dir(), &fixture.store_dir()] {
        assert_eq!(fixture.inspect_path(VERIFY, path, &[]).code, 2);
    }
    // Tables are immutable, so a single file can be read without the lock.
    assert_eq!(fixture.inspect_path(VERIFY, &fixture.tables()[0], &[]).code, 0);
    assert_eq!(fixture.inspect_path(VERIFY, &fixture.data_dir().join("none"), &[]).code, 2);
    assert_eq!(fixture.inspect_path(VERIFY, &fixture.store_dir().join("tables"), &[]).code, 2);
    assert_eq!(fixture.inspect_path(VERIFY, &fixture.data_dir().join("identity"), &[]).code, 4);
}
