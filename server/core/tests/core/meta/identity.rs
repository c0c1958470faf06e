//! Only a name or an operator replaces a node, and only an operator gives up its undelivered writes.

use crate::meta::eventual::{assert_refused, with_one_shard};
use crate::meta::model::{Model, REPLACE_AFTER_S, profile};
use ringkv_wire::ids::{Incarnation, NodeId};
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::{NodeProfile, NodeState};

fn state(model: &Model, node: u32) -> Option<NodeState> {
    model.map.node(NodeId(node)).map(|node| node.state)
}

/// Returns a cluster with an eventual pool, in which node 4 has taken the name and the replicas of node 2.
fn with_replaced_node() -> Model {
    let mut model = with_one_shard(3, 3);
    model.kill(2);
    model.run(4);
    model.apply(Command::Join(NodeProfile { incarnation: Incarnation(99), ..profile(2, 1) }));
    model.run(3 * REPLACE_AFTER_S);
    model.assert_at_rest();
    assert_eq!((state(&model, 2), model.replicas_on(2)), (Some(NodeState::Replaced), 0));
    model
}

#[test]
fn reused_ip_address_replaces_no_node_even_if_it_is_the_default_name() {
    const ADDRESS: &str = "10.0.0.4:7400";
    let join = |number, name: &str| {
        Command::Join(NodeProfile { name: name.into(), address: ADDRESS.parse().unwrap(), ..profile(number, 1) })
    };
    for [old, new] in [["db4", "db5"], [ADDRESS; 2]] {
        let mut model = Model::new(3, 1, 4);
        model.apply(join(4, old));
        model.run(10);
        assert!(matches!(model.command(join(5, new)), AdminReply::Unavailable(_)), "the address is in use");
        model.kill(4);
        model.run(4);
        model.apply(join(5, new));
        model.run(REPLACE_AFTER_S / 2);
        assert_eq!([4, 5].map(|node| state(&model, node)), [Some(NodeState::Active); 2]);
    }
}

#[test]
fn replaced_node_is_not_awaited_and_is_removed_only_by_force() {
    let mut model = with_replaced_node();
    assert_eq!(model.plan(Vec::new()).down, []);
    assert_refused(&mut model, Command::Remove(NodeId(2)), "--force");
    model.apply(Command::ForceRemove(NodeId(2)));
}

#[test]
fn replaced_node_is_removed_with_the_last_eventual_keyspace() {
    let mut model = with_replaced_node();
    model.apply(Command::DropKeyspace { name: "carts".into(), id: None });
    assert_eq!(state(&model, 2), None);
}

#[test]
fn replaced_node_can_return_and_does_not_block_the_replacement_of_its_successor() {
    let mut model = with_replaced_node();
    model.revive(2);
    model.kill(4);
    model.run(4);
    model.apply(Command::Join(NodeProfile { name: profile(2, 1).name, ..profile(5, 1) }));
    assert_eq!([2, 4].map(|node| state(&model, node)), [NodeState::Active, NodeState::Replaced].map(Some));
}

#[test]
fn eviction_needs_force_unless_the_node_has_delivered() {
    let mut model = with_one_shard(5, 3);
    let evict = |node, force| Command::Evict { node: NodeId(node), force, keep_tokens: false };
    assert_refused(&mut model, evict(5, false), "eventual keyspaces");
    model.apply(evict(5, true));
    model.apply(Command::Drain(NodeId(4)));
    model.run(30);
    model.apply(evict(4, false));
    assert_eq!([4, 5].map(|node| state(&model, node)), [None; 2]);
}
