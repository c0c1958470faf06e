//! Tests catch-up of a follower that lags behind the leader's compacted index.

use crate::harness::Harness;

/// During the snapshot transfer, clients write more than the WAL normally retains. The leader must still keep the
/// entries that follow the snapshot.
#[test]
fn follower_catches_up_by_snapshot_under_write_load() {
    let harness = Harness::new(11, 3);
    let fill = |keys: std::ops::Range<u32>| keys.for_each(|n| assert!(harness.put(&format!("large{n}"), 20_000)));
    fill(0..50);
    let follower = (harness.leader() + 1) % 3;
    harness.cluster.kill(follower, false);
    fill(0..1000);
    harness.cluster.start(follower);
    let applied = |n: usize| {
        harness
            .cluster
            .views()
            .iter()
            .filter(|view| view.id.node.0 as usize == n + 1)
            .map(|view| view.shards[0].applied)
            .max()
    };
    let caught_up = (0..100).any(|_| {
        fill(0..50);
        applied(follower) >= applied(harness.leader()).map(|applied| applied - 50)
    });
    assert!(caught_up, "the follower never caught up");
    harness.verify();
}
