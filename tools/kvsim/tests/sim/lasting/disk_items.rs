//! The items that the stores report add up to the use of the disk, and their remedies free them.

use super::disk_advice::start;
use super::disk_space::{VALUE_BYTES, setup};
use crate::harness::{Harness, Setup};
use ringkv_admin::NodeId;
use ringkv_admin::disk::DiskItem;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::msg::admin::Command;

/// A bound on what a store does not report: its map and lineage files, and the table that it is writing.
const UNREPORTED_BYTES_MAX: u64 = 256 << 10;
const MIB: u64 = 1 << 20;

/// Returns the size of `item` on `node`, after checking the sum of all items.
#[track_caller]
fn size(harness: &Harness, node: NodeId, item: DiskItem) -> u64 {
    let survey = harness.survey();
    let disk = &survey.disks()[&node].usage;
    let error_bytes = disk.items.values().sum::<u64>().abs_diff(disk.total_bytes - disk.free_bytes);
    assert!(
        error_bytes
            <= UNREPORTED_BYTES_MAX * u64::from(survey.map.node(node).expect("the node reports its disk").stores),
        "{disk:?}"
    );
    disk.bytes(item)
}

fn compact(harness: &Harness, node: NodeId) {
    let admin = harness.admin_of(harness.machine(node));
    assert_eq!(harness.run(async move { admin.call(Command::Compact).await }), Ok(()));
    harness.sleep(10_000);
}

#[test]
#[ignore = "run by .ci/slow"]
fn items_add_up_over_two_stores_and_during_a_split() {
    let harness = start(Setup { stores: 2, shards: 2, ..setup() });
    let node = NodeId(1);
    harness.cluster.map().nodes.iter().for_each(|it| harness.disk(harness.machine(it.id)).set_size(Some(40 * MIB)));
    (0..200).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.sleep(30_000);
    assert!((3 * MIB..5 * MIB).contains(&size(&harness, node, DiskItem::LiveKeys)));
    harness.admin(Command::Split(harness.serving_shards()[0]));
    let split_bytes = (0..200).map(|_| {
        harness.sleep(10);
        size(&harness, node, DiskItem::SplitTables)
    });
    assert!(split_bytes.max() > Some(0));
    harness.settle();
    harness.sleep(10_000);
    assert_eq!(size(&harness, node, DiskItem::SplitTables), 0);
    assert!((3 * MIB..5 * MIB).contains(&size(&harness, node, DiskItem::LiveKeys)));
}

#[test]
#[ignore = "run by .ci/slow"]
fn wal_for_an_absent_node_is_shown_and_a_compaction_frees_it() {
    let harness = start(Setup { shards: 2, ..setup() });
    let node = NodeId(1);
    harness.kill(NodeId(3));
    (0..150).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    harness.sleep(30_000);
    assert!(size(&harness, node, DiskItem::RetainedWal) > MIB);
    compact(&harness, node);
    assert!(size(&harness, node, DiskItem::RetainedWal) < MIB / 2);
}

#[test]
#[ignore = "run by .ci/slow"]
fn hints_and_tombstones_are_shown_until_the_absent_owner_returns() {
    let harness = start(Setup { nodes: 4, shards: 1, resolve: Some(Resolve::Lww), ..setup() });
    let [owner, _, absent] = harness.owners();
    let holder = harness.other_nodes()[0];
    harness.kill(absent);
    harness.sleep(5_000);
    for key in harness.keys("large", 100) {
        harness.update(&key.w(3), Update::Assign(Some(vec![7; VALUE_BYTES].into())));
    }
    harness.update_all(harness.keys("gone", 50).into_iter().map(|key| (key, Update::Assign(None))));
    harness.sleep(5_000);
    assert!(size(&harness, holder, DiskItem::Hints) > MIB);
    assert!(size(&harness, owner, DiskItem::Tombstones) > 0);
    harness.start(absent);
    harness.converge();
    compact(&harness, holder);
    assert!(size(&harness, holder, DiskItem::Hints) + size(&harness, holder, DiskItem::DeadData) < MIB / 8);
    assert_eq!(size(&harness, owner, DiskItem::Tombstones), 0);
}
