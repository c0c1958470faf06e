//! A node that was down for a short time catches up from the log, without a snapshot.

use super::disk_space::{VALUE_BYTES, setup};
use super::wait_for_status;

#[test]
#[ignore = "run by .ci/slow"]
fn stopped_node_catches_up_from_the_log_although_the_others_restarted_and_idled() {
    let harness = setup().start();
    (0..400).for_each(|n| assert!(harness.put(&format!("large{n}"), VALUE_BYTES)));
    let usual_bytes = harness.max_wal_bytes();
    harness.cluster.kill(2, true);
    for restarted in [0, 1] {
        (0..8).for_each(|_| harness.fill(100));
        harness.restart(restarted, true);
    }
    harness.sleep(60_000);
    let extended_bytes = harness.max_wal_bytes();
    harness.cluster.start(2);
    wait_for_status(&harness, "healthy");
    harness.settle();
    assert_eq!(harness.counter("snapshots_installed"), 0);
    assert!(extended_bytes > 2 * usual_bytes, "the outage must outlast the usual retention");
    harness.wait_until("the WALs shrink", || harness.max_wal_bytes() <= usual_bytes);
    harness.verify();
}
