//! Tests of joins, drains and cancelled moves, and of serving without the meta group.

use crate::flaw::{Flaw, always};
use crate::harness::{Harness, TIMEOUT_MS};
use crate::host::flawed_runner;
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::peer::PeerMessage;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

#[test]
fn fourth_node_receives_exactly_its_share() {
    let harness = Harness::new(3, 64, 60_000);
    let node = harness.join();
    harness.settle();
    let placed = harness.placed_replicas();
    assert_eq!(placed.len(), 48);
    assert!(placed.iter().all(|(_, member)| member.store.node == node));
    assert_eq!([1, 2, 3, 4].map(|id| harness.shards_on(NodeId(id)).len()), [48; 4]);
    harness.verify();
}

#[test]
fn drained_node_is_removed_and_exits_when_it_returns() {
    let harness = Harness::new(4, 8, 60_000);
    let n = harness.leader(ShardId::META);
    let node = NodeId(n as u32 + 1);
    harness.admin(Command::Drain(node));
    harness.settle();
    harness.cluster.kill(n, true);
    harness.admin(Command::Remove(node));
    harness.cluster.start(n);
    assert!(harness.run_until(TIMEOUT_MS, || harness.cluster.knows_its_removal(n)));
    harness.verify();
}

#[test]
fn leader_with_a_full_disk_can_be_drained() {
    for shard in [ShardId::META, ShardId::new(1, 0)] {
        let harness = Harness::new(4, 8, 60_000);
        let n = harness.leader(shard);
        let (disk, node) = (harness.cluster.nodes[n].disk(), NodeId(n as u32 + 1));
        disk.set_capacity(Some(0));
        (0..10).for_each(|_| harness.write_all());
        harness.admin(Command::Drain(node));
        harness.settle();
        assert_eq!(harness.shards_on(node), []);
        assert!(!disk.paths().iter().any(|path| path.ends_with(".sst")));
        harness.verify();
        assert!(harness.counter("disk_full") > 0);
    }
}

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
    let (is_holding, released) = (Rc::new(Cell::new(true)), Rc::new(Cell::new(0)));
    let shared = (is_holding.clone(), released.clone());
    let runner = flawed_runner(Box::new(move |ctx| {
        let (is_holding, released) = shared.clone();
        let is_node_4 = ctx.config.id.node == NodeId(4);
        Rc::new(DelaysMessages { is_holding, released, is_node_4, held: RefCell::default() })
    }));
    let harness = Harness::with_runner(3, 4, 60_000, runner);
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
fn data_is_served_without_the_meta_group() {
    let is_dropping = Rc::new(Cell::new(false));
    let flag = is_dropping.clone();
    let harness = Harness::with_runner(4, 8, 1_000, flawed_runner(always(move || DropsMetaTraffic(flag.clone()))));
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
fn cluster_recovers_when_all_advertised_addresses_change() {
    let harness = Harness::new(3, 4, 60_000);
    let (cluster, before) = (&harness.cluster, harness.cluster.map());
    for n in 0..3 {
        cluster.kill(n, true);
        cluster.change_address(n);
    }
    (0..3).for_each(|n| cluster.start(n));
    harness.write_all();
    harness.settle();
    assert!(cluster.map().nodes.iter().zip(&before.nodes).all(|(new, old)| new.address != old.address));
    assert_eq!(harness.placed_replicas().len(), 0);
    harness.verify();
}
