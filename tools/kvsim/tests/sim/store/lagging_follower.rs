//! Tests catch-up of a follower that lags behind the leader's compacted index.

use crate::harness::{SHARD, Setup};

/// During the snapshot transfer, clients write more than the WAL normally retains. The leader must still keep the
/// entries that follow the snapshot.
#[test]
#[ignore = "run by .ci/long scripts"]
fn follower_catches_up_by_snapshot_under_write_load() {
    let harness = Setup::static_map().start();
    let fill = |keys: std::ops::Range<u32>| keys.for_each(|n| assert!(harness.put(&format!("large{n}"), 20_000)));
    fill(0..50);
    let follower = harness.follower();
    harness.cluster.kill(follower, false);
    fill(0..1000);
    harness.cluster.start(follower);
    let applied = |n| harness.applied(n, SHARD);
    let caught_up = (0..100).any(|_| {
        fill(0..50);
        applied(follower) >= applied(harness.leader(SHARD)).map(|applied| applied - 50)
    });
    assert!(caught_up, "the follower never caught up");
    assert!(harness.counter("snapshots_installed") > 0);
    harness.verify();
}
