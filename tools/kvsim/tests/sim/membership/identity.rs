//! A node whose address or name a new node has taken returns with its writes.

use crate::harness::eventual::blind_put;
use crate::harness::{Harness, Setup};
use ringkv_admin::find_node;
use ringkv_admin::health::{Verdict, notes};
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::NodeState;

const OLD: NodeId = NodeId(3);
/// The machines of that node and of the new one.
const OLD_MACHINE: usize = 2;
const SPARE: usize = 3;
const WRITES: usize = 24;

/// Returns a cluster whose stopped node [`OLD`] has the only copy of some writes.
fn with_undelivered_writes() -> Harness {
    let harness = Setup::eventual().start();
    harness.isolate(OLD);
    harness.update_all(harness.keys("k", WRITES).into_iter().map(|key| (key.via(OLD).w(1), blind_put("value"))));
    harness.kill(OLD);
    harness.set_isolated(OLD, false);
    harness
}

fn assert_delivered_after_return(harness: &Harness) {
    assert!(harness.stored(NodeId(1), "k0").is_empty(), "the writes must be undelivered");
    assert!(!harness.cluster.map().is_removed(OLD));
    harness.start(OLD);
    harness.settle();
    harness.converge();
    for node in harness.owners::<3>() {
        assert!((0..WRITES).all(|n| harness.stored(node, &format!("k{n}")) == ["value"]), "{node}");
    }
    assert_eq!(harness.survey().health.verdict(), Verdict::Healthy);
    harness.verify();
}

#[test]
fn node_whose_address_is_reused_during_a_reboot_stays_a_member() {
    let harness = with_undelivered_writes();
    harness.cluster.swap_addresses(OLD_MACHINE, SPARE);
    let new = harness.join();
    harness.sleep(20_000);
    let map = harness.cluster.map();
    let old = map.node(OLD).expect("the node must stay a member");
    assert_eq!((old.state, &old.address), (NodeState::Active, &map.node(new).unwrap().address));
    harness.write_all();
    assert_delivered_after_return(&harness);
}

#[test]
fn node_that_was_replaced_by_name_delivers_its_writes_when_it_returns() {
    let harness = with_undelivered_writes();
    harness.cluster.copy_name(OLD_MACHINE, SPARE);
    harness.join();
    harness.settle();
    assert_eq!(harness.cluster.map().replica_count(OLD), 0);
    assert_delivered_after_return(&harness);
}

#[test]
fn wiped_node_needs_no_operator_and_does_not_block_an_upgrade() {
    let harness = Setup { protocol_version: VERSION_MIN, ..Setup::eventual() }.start();
    harness.cluster.wipe(OLD_MACHINE);
    harness.cluster.start(OLD_MACHINE);
    harness.wait_until("the replicas are rebuilt", || harness.cluster.map().replica_count(OLD) == 0);
    harness.settle();
    assert_eq!(harness.survey().health.verdict(), Verdict::Healthy);
    (0..3).for_each(|n| harness.restart_with(n, VERSION));
    assert_eq!(harness.cluster.map().version, VERSION);
    harness.verify();
}

#[test]
fn wiped_node_leaves_the_list_by_the_command_that_the_status_names() {
    let harness = Setup::eventual().start();
    harness.cluster.wipe(OLD_MACHINE);
    harness.cluster.start(OLD_MACHINE);
    harness.wait_until("the replicas are rebuilt", || harness.cluster.map().is_superseded(OLD));
    harness.settle();
    let survey = harness.survey();
    let notes = notes(&survey.map, &survey.replies).concat();
    assert!(notes.contains("`kvctl node remove --force 3`"), "{notes}");
    harness.admin(Command::ForceRemove(find_node(&survey.map, "3").unwrap().id));
    harness.settle();
    assert!(harness.cluster.map().is_removed(OLD));
    assert_eq!(harness.survey().health.verdict(), Verdict::Healthy);
    harness.verify();
}
