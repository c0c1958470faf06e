//! Bugs in pulls and in Merkle trees.

use super::stage::{Stage, assert_caught};
use crate::harness::Setup;
use ringkv_wire::eventual::peer::Body;

/// Makes a write that reaches the other owners only by their pulls.
fn write_without_replication(stage: &Stage) {
    stage.lose(|_, message| matches!(message.body, Body::Replicate(_)));
    stage.add_sibling(&stage.key("alice").w(1), "milk");
    stage.converge();
}

#[test]
fn page_dropped_from_a_pull() {
    assert_caught("Seen ahead", Setup::eventual, |stage| {
        stage.plant(|_, message| {
            if let Body::Page { objects, .. } = &mut message.body {
                objects.clear();
            }
        });
        write_without_replication(stage);
    });
}

#[test]
fn seen_taken_at_the_end_of_a_pull() {
    assert_caught("Seen ahead", Setup::eventual, |stage| {
        // The puller gets the comparison from before the write, when the trees were equal, with `seen` from after it.
        stage.plant(|_, message| {
            if let Body::Summary(summary) = &mut message.body {
                summary.inner.clear();
            }
        });
        write_without_replication(stage);
    });
}

#[test]
fn leaf_altered() {
    assert_caught("Merkle mismatch", Setup::eventual, |stage| {
        stage.add_sibling(&stage.key("alice").w(3), "milk");
        stage.plant_in_entries(stage.owners::<3>()[0], |entry| {
            entry.changes.iter_mut().for_each(|change| change.hash_change ^= 1);
        });
    });
}
