//! A follower that the log no longer reaches.

use crate::harness::Harness;

/// While it fetches the leader's tables more is written than the log keeps: what follows on them must still be there.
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
    assert!(caught_up, "it never does");
    harness.verify();
}
