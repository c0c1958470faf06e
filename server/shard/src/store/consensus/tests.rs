//! Tests of how a store persists and recovers the membership of a Raft group.

mod harness;

use harness::{Harness, STORES};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::config::Configuration;

fn initial() -> Configuration {
    Configuration::from_voters(&STORES)
}

/// Returns the configuration in which a fourth store has replaced the third.
fn moved() -> Configuration {
    Configuration::from_voters(&[STORES[0], STORES[1], StoreId::new(4, 0)])
}

fn joint() -> Configuration {
    Configuration { outgoing: initial().voters, ..moved() }
}

#[test]
fn configuration_survives_wal_recycling_and_a_restart() {
    let mut harness = Harness::new();
    harness.append_config(joint(), true);
    let last = harness.append_config(moved(), true);
    // The second round checks that a flush after a restart records the recovered configuration.
    for _ in 0..2 {
        harness.recycle_wal_past(harness.shard().replica.raft.last_index());
        harness = harness.restart();
        let raft = &harness.shard().replica.raft;
        assert!(raft.compacted().0 > last.0, "the recovered log must not hold the configuration entry");
        assert_eq!(*raft.config(), last);
    }
}

#[test]
fn flush_records_the_configuration_at_the_applied_index() {
    let mut harness = Harness::new();
    harness.deliver(&harness.next_append(EntryKind::Empty, Vec::new(), true));
    let first = harness.append_config(joint(), false);
    assert_eq!(harness.flush(), (0, initial()), "a later leader may still truncate the joint configuration");
    // This append commits the joint configuration, but not its own entry.
    harness.append_config(moved(), false);
    assert_eq!(harness.flush(), first);
}
