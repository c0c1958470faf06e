//! A replica that has discarded its tree gets tables from a new leader that has applied less than the replica.

use super::disk_space::{VALUE_BYTES, setup};
use super::problems;
use crate::harness::{Harness, SHARD, Setup, TIMEOUT_MS};
use kvsim::world::flaw::{Flaw, flawed_runner};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

/// While the flag is set, only machine 1 can become the leader of [`SHARD`], and machine 2 learns of no commit.
struct HidesCommits(Cell<bool>);

impl Flaw for HidesCommits {
    fn on_send(&self, to: StoreId, messages: &mut Vec<PeerMessage>) {
        let machine = to.node.0 as usize - 1;
        messages.retain_mut(|message| match &mut message.body {
            _ if !self.0.get() || message.shard != SHARD => true,
            PeerBody::TimeoutNow | PeerBody::PreVoteReply { .. } => machine == 1,
            PeerBody::Append { commit, .. } | PeerBody::Heartbeat { commit, .. } if machine == 2 => {
                *commit = 0;
                true
            }
            _ => true,
        });
    }
}

fn put_values(harness: &Harness, numbers: Range<usize>) {
    for n in numbers {
        assert!(harness.put(&format!("large{n}"), VALUE_BYTES), "large{n}");
        harness.sleep(20);
    }
}

/// Makes machine 0 discard its tree while machine 2 is down, and then kills the leader.
fn lose_leader_after_discard() -> Harness {
    let flaw = Rc::new(HidesCommits(Cell::new(false)));
    let shared = flaw.clone();
    let runner = flawed_runner(Box::new(move |_| shared.clone()));
    let limits = StoreLimits { wal_retention_bytes: 64 << 20, ..setup().limits };
    let harness = Setup { shards: 1, limits, runner, ..setup() }.start();
    harness.disk(0).set_size(Some(10 << 20));
    put_values(&harness, 0..280);
    harness.sleep(500);
    flaw.0.set(true);
    harness.restart(harness.leader(SHARD), false);
    put_values(&harness, 280..600);
    assert!(harness.applied(2, SHARD) < harness.applied(0, SHARD));
    harness.cluster.kill(0, false);
    (0..320).for_each(|n| assert!(harness.delete(&format!("large{n}"))));
    harness.write_all();
    harness.sleep(3_000);
    harness.cluster.kill(2, false);
    flaw.0.set(false);
    harness.restart(0, false);
    assert!(harness.run_until(TIMEOUT_MS, || harness.disk(0).used() < 4 << 20), "{}", problems(&harness));
    harness.cluster.kill(1, true);
    harness.sleep(1_000);
    assert!(harness.counter("stale_trees_discarded") > 0);
    harness
}

fn assert_recovery_without_old_leader(harness: &Harness) {
    harness.restart(2, false);
    let is_written = (0..60).any(|_| {
        harness.sleep(1_000);
        harness.put_with_timeout("new", 100, 1_000)
    });
    assert!(is_written, "{}", problems(harness));
    harness.read_all();
    harness.restart(1, false);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn new_leader_supplies_the_tables_that_the_old_one_has_offered() {
    assert_recovery_without_old_leader(&lose_leader_after_discard());
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn new_leader_supplies_tables_to_a_replica_that_has_restarted() {
    let harness = lose_leader_after_discard();
    // No running node knows that the deletes are committed, so the replica needs room for all values.
    harness.disk(0).set_size(Some(40 << 20));
    harness.restart(0, true);
    assert_recovery_without_old_leader(&harness);
}
