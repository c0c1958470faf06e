//! The advice on disk space names what fills the disks, and following it helps.

use super::disk_space::{VALUE_BYTES, setup};
use super::wait_for_status;
use crate::harness::{Harness, Setup};
use ringkv_admin::doctor::Report;
use ringkv_storage::disk::{Disk, OpenMode, remove_dir_all};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::msg::admin::Command;

pub const DISK_BYTES: u64 = 10 << 20;

pub fn start(setup: Setup) -> Harness {
    let nodes = setup.nodes;
    let harness = setup.start();
    (0..nodes).for_each(|n| harness.disk(n).set_size(Some(DISK_BYTES)));
    harness
}

/// Returns the findings of `kvctl doctor` whose problem contains `words`, as text.
fn findings(harness: &Harness, words: &str) -> String {
    let mut report = Report::default();
    report.check_cluster(&harness.survey(), None);
    report.findings.all.retain(|finding| finding.problem.contains(words));
    let shown = report.findings.all.iter().map(|finding| (&finding.problem, &finding.remedy, &finding.evidence));
    format!("{:?}", Vec::from_iter(shown))
}

#[test]
#[ignore = "run by .ci/slow"]
fn files_that_fill_a_disk_are_named_and_their_removal_helps() {
    let harness = start(Setup { shards: 2, ..setup() });
    for (folder, item, remedy) in
        [("videos", "other files", "other programs"), ("store-0000/lost+found", "kept files", "lost+found")]
    {
        harness.write_all();
        let disk = harness.disk(0);
        harness.run(async move {
            disk.create_dir(folder).await.unwrap();
            let file = disk.open(&format!("{folder}/large"), OpenMode::Create).await.unwrap();
            disk.allocate(&file, disk.free_bytes().unwrap() - (320 << 10)).await.unwrap();
        });
        harness.restart(0, false);
        harness.sleep(3_000);
        let text = findings(&harness, "reserve");
        assert!(text.contains(&format!("largest items: {item}")) && text.contains(remedy), "{text}");
        assert!(!text.to_lowercase().contains("delete keys"), "{text}");
        assert_eq!(findings(&harness, "outgrows"), "[]");
        let disk = harness.disk(0);
        harness.run(async move { remove_dir_all(&disk, folder).await.unwrap() });
        wait_for_status(&harness, "healthy");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn change_logs_that_fill_the_disks_are_named_and_follow_a_shorter_retention() {
    let harness = start(Setup { shards: 2, ..setup() });
    harness.admin(Command::WatchKeyspace { name: "default".into(), retention_ms: Some(3_600_000) });
    let put = |n: &usize| harness.put_with_timeout(&format!("k{}", n % 8), VALUE_BYTES, 15_000);
    assert!((0..1_000).take_while(put).count() < 1_000);
    let text = findings(&harness, "reserve");
    assert!(text.contains("largest items: change logs") && text.contains("shorten the retention"), "{text}");
    harness.admin(Command::WatchKeyspace { name: "default".into(), retention_ms: Some(1_000) });
    wait_for_status(&harness, "healthy");
}

#[test]
#[ignore = "run by .ci/slow"]
fn strong_shard_that_outgrows_the_disks_is_named_before_writes_fail() {
    let harness = start(Setup { shards: 4, ..setup() });
    let put = |n: &usize| harness.put_with_timeout(&format!("{{tag}}{n}"), VALUE_BYTES, 15_000);
    assert!((0..100).all(|n| put(&n)));
    assert_eq!(findings(&harness, "outgrows"), "[]");
    assert!((100..330).all(|n| put(&n)));
    let text = findings(&harness, "outgrows");
    assert_eq!(text.matches("its largest keyspace is default").count(), 1, "{text}");
    assert!((330..1_000).take_while(put).count() < 300);
    let text = findings(&harness, "reserve");
    assert!(text.contains("largest items: live keys") && text.contains("delete keys"), "{text}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn eventual_shard_that_outgrows_the_disks_is_named_with_its_largest_keyspace_after_a_restart() {
    let mut harness = start(Setup { shards: 1, resolve: Some(Resolve::Lww), ..setup() });
    let put = || Update::Assign(Some(vec![7; VALUE_BYTES].into()));
    harness.update(&harness.key("small").w(3), put());
    harness.keyspace = harness.create("photos", Resolve::Lww, 3);
    for key in harness.keys("large", 330) {
        harness.update(&key.w(3), put());
    }
    (0..3).for_each(|n| harness.restart(n, false));
    harness.sleep(10_000);
    let text = findings(&harness, "outgrows");
    assert!(text.contains("its largest keyspace is photos") && text.contains("--shards"), "{text}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn room_for_a_rebuild_counts_only_on_nodes_that_can_take_the_replica() {
    let harness = start(Setup { nodes: 4, shards: 1, ..setup() });
    (0..150).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    assert_eq!(findings(&harness, "If a node dies"), "[]");
    let spare = (0..4).min_by_key(|&n| harness.disk(n).used()).unwrap();
    harness.disk(spare).set_size(Some(DISK_BYTES / 3));
    assert!(findings(&harness, "If a node dies").contains("would not fit, in shards s1.0"));
}
