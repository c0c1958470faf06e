//! Scripted tests that edit messages and clocks. The store must tolerate delayed and dropped messages, and the checkers
//! must catch a forged map and a stopped clock.

use crate::canaries::raft::time::IgnoresClientClocks;
use crate::harness::{SHARD, Setup};
use kvsim::model::VIOLATION;
use kvsim::world::cluster::{StoreRunner, production_runner};
use kvsim::world::flaw::{Flaw, always, flawed_runner};
use ringkv_wire::ids::{NodeId, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::peer::PeerMessage;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Withholds the replies of node 4 while `is_holding` is set. Afterward, it delivers them and repeats the messages that
/// node 4 has received, as soon as the same stores exchange messages about the same shard again.
struct DelaysMessages {
    is_holding: Rc<Cell<bool>>,
    released: Rc<Cell<usize>>,
    is_node_4: bool,
    held: RefCell<Vec<(StoreId, PeerMessage)>>,
}

impl Flaw for DelaysMessages {
    fn on_receive(&self, from: StoreId, messages: &mut Vec<PeerMessage>) {
        let mut held = self.held.borrow_mut();
        if !self.is_holding.get() {
            let is_due = |(sender, old): &mut (StoreId, PeerMessage)| {
                *sender == from && messages.iter().any(|new| new.shard == old.shard)
            };
            let due: Vec<PeerMessage> = held.extract_if(.., is_due).map(|(_, message)| message).collect();
            self.released.update(|released| released + due.len());
            messages.extend(due);
        } else if from.node == NodeId(4) {
            held.extend(messages.drain(..).map(|message| (from, message)));
        } else if self.is_node_4 {
            held.extend(messages.iter().map(|message| (from, message.clone())));
        }
    }
}

#[test]
fn store_of_a_cancelled_move_is_added_again_despite_delayed_messages() {
    let is_holding = Rc::new(Cell::new(true));
    let released = Rc::new(Cell::new(0));
    let shared = (is_holding.clone(), released.clone());
    let runner = flawed_runner(Box::new(move |ctx| {
        let (is_holding, released) = shared.clone();
        let is_node_4 = ctx.config.id.node == NodeId(4);
        Rc::new(DelaysMessages { is_holding, released, is_node_4, held: RefCell::default() })
    }));
    let harness = Setup { shards: 4, replace_after_ms: 60_000, runner, ..Setup::default() }.start();
    let node = harness.join();
    harness.write_all();
    harness.sleep(5_000);
    assert!(!harness.shards_on(node).is_empty() && harness.counter("map_moves_settled") == 0);
    harness.admin(Command::Drain(node));
    harness.settle();
    assert!(harness.shards_on(node).is_empty() && harness.counter("map_moves_cancelled") > 0);
    is_holding.set(false);
    harness.admin(Command::Activate(node));
    harness.write_all();
    harness.settle();
    assert!(released.get() > 0 && harness.counter("replicas_recreated") > 0);
    assert_eq!(harness.shards_on(node).len(), 3);
    harness.verify();
}

/// Drops the Raft messages of the meta group while the flag is set.
struct DropsMetaTraffic(Rc<Cell<bool>>);

impl Flaw for DropsMetaTraffic {
    fn on_send(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        messages.retain(|message| !self.0.get() || message.shard != ShardId::META);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn data_is_served_without_the_meta_group() {
    let is_dropping = Rc::new(Cell::new(false));
    let flag = is_dropping.clone();
    let runner = flawed_runner(always(move || DropsMetaTraffic(flag.clone())));
    let harness = Setup { nodes: 4, shards: 8, replace_after_ms: 1_000, runner, ..Setup::default() }.start();
    is_dropping.set(true);
    harness.sleep(2_000);
    let epoch = harness.cluster.map().epoch;
    for n in 0..4 {
        harness.cluster.kill(n, n % 2 == 0);
        harness.write_all();
        harness.cluster.start(n);
        harness.read_all();
        harness.sleep(2_000);
    }
    // With a meta leader, the long absence of this node would change the map.
    harness.cluster.kill(0, true);
    harness.sleep(20_000);
    harness.write_all();
    assert_eq!(harness.cluster.map().epoch, epoch);
    harness.cluster.start(0);
    is_dropping.set(false);
    harness.verify();
}

#[test]
fn split_needs_no_meta_group_once_the_children_are_listed() {
    let is_dropping = Rc::new(Cell::new(false));
    let flag = is_dropping.clone();
    let harness = Setup {
        replace_after_ms: 60_000,
        runner: flawed_runner(always(move || DropsMetaTraffic(flag.clone()))),
        ..Setup::default()
    }
    .start();
    let cluster = &harness.cluster;
    let parent = harness.serving_shards()[0];
    let flag = is_dropping.clone();
    cluster.checker.watch_splits(Box::new(move |_, _, _| !flag.replace(true)));
    harness.admin(Command::Split(parent));
    let epoch = cluster.map().epoch;
    harness.sleep(2_000);
    harness.write_all();
    cluster.kill(0, true);
    cluster.start(0);
    harness.write_all();
    let sealed = cluster.checker.model().split_index(parent).expect("the parent must be sealed");
    assert!(harness.serving_shards().iter().all(|child| cluster.checker.last_applied(*child) > sealed + 10));
    assert!(cluster.map().epoch == epoch && cluster.map().shard(parent).is_some());
    is_dropping.set(false);
    harness.verify();
}

/// Imitates a controller that reuses replica IDs: in the maps for node 4, its replica of a shard keeps its first ID.
#[derive(Clone, Default)]
struct ReusesReplicaIds(Rc<RefCell<BTreeMap<ShardId, ReplicaId>>>);

impl Flaw for ReusesReplicaIds {
    fn on_meta_send(&self, to: StoreId, message: &mut MetaMessage) {
        let (MetaMessage::Map(map), NodeId(4)) = (message, to.node) else { return };
        for shard in Arc::make_mut(map).shards.iter_mut() {
            for replica in shard.replicas.iter_mut().filter(|replica| replica.store == to) {
                replica.id = *self.0.borrow_mut().entry(shard.id).or_insert(replica.id);
            }
        }
    }
}

#[test]
#[should_panic(expected = "Deleted replica")]
fn reused_replica_id_is_caught() {
    let flaw = ReusesReplicaIds::default();
    // The checker would notice the forged map first.
    let harness = Setup {
        shards: 4,
        replace_after_ms: 60_000,
        runner: flawed_runner(always(move || flaw.clone())),
        ignored_violations: &["second map"],
        ..Setup::default()
    }
    .start();
    let node = harness.join();
    harness.settle();
    for command in [Command::Drain(node), Command::Activate(node)] {
        harness.admin(command);
        harness.settle();
    }
}

/// Pauses the leader until its successor has overwritten a key. A read of that key is the first input after the pause.
/// Few random runs have that order, so this canary has a script.
fn read_from_a_paused_leader(clock_stops: bool, runner: StoreRunner) {
    let harness = Setup { runner, ignored_violations: &[VIOLATION], ..Setup::default() }.start();
    let reader = harness.new_caller(harness.cluster.net.add_machine());
    let start_read = || {
        let reader = reader.clone();
        harness.spawn(async move { reader.get("k0", 10_000, ReadLevel::Linearizable).await })
    };
    assert!(harness.wait_for(start_read()));
    let leader = harness.leader(SHARD);
    let machine = harness.cluster.nodes[leader].machine;
    if clock_stops {
        harness.cluster.pause_machine(leader);
    } else {
        harness.cluster.pause(leader, true);
    }
    harness.cut(machine, 0..3, true);
    assert!(harness.put("k0", 10));
    assert_ne!(harness.leader(SHARD), leader);
    let read = start_read();
    harness.sleep(20);
    assert!(read.borrow().is_none(), "the read must wait for the paused leader");
    harness.cluster.pause(leader, false);
    assert!(harness.wait_for(read));
    harness.check_history();
}

#[test]
fn lease_expires_during_a_pause() {
    read_from_a_paused_leader(false, flawed_runner(always(|| IgnoresClientClocks)));
    read_from_a_paused_leader(true, production_runner());
}

#[test]
#[should_panic(expected = "key k0: not linearizable")]
fn stale_read_after_a_pause_is_caught() {
    read_from_a_paused_leader(true, flawed_runner(always(|| IgnoresClientClocks)));
}
