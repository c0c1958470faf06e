//! A new keyspace gets shards that work, or is refused.

use crate::meta::commands::{create, pause};
use crate::meta::eventual::{assert_refused, create_eventual};
use crate::meta::model::{Model, REPLACE_AFTER_S};
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::hash::Routing;

/// Returns the commands for a strong and an eventual keyspace with 8 shards.
fn both_modes(name: &str, replicas: u8) -> [Command; 2] {
    let eventual = create_eventual(&format!("{name}-eventual"), Some(replicas), 8, (None, None));
    [create(name, Some(replicas), Some(8)), eventual]
}

#[test]
fn pool_with_a_stopped_shard_takes_no_keyspace() {
    for (first, second) in both_modes("a", 1).into_iter().zip(both_modes("b", 1)) {
        let mut model = Model::new(3, 1, 4);
        model.apply(first);
        model.kill(3);
        assert!(matches!(model.command(second.clone()), AdminReply::Unavailable(_)));
        model.run(3);
        assert_refused(&mut model, second.clone(), "n3 (kv-3:7400) is down");
        model.revive(3);
        model.apply(second);
    }
}

#[test]
fn new_pool_avoids_a_node_that_has_just_stopped_also_under_a_new_leader() {
    for has_new_leader in [false, true] {
        for command in both_modes("a", 1) {
            let mut model = Model::new(3, 1, 4);
            let before = model.replicas_on(3);
            model.kill(3);
            if has_new_leader {
                model.elect_new_leader();
            }
            model.apply(command);
            model.run(5);
            assert_eq!(model.replicas_on(3), before);
        }
    }
}

#[test]
fn one_node_of_three_prevents_only_the_keyspaces_that_need_it() {
    for seconds in [0, 5, 2 * REPLACE_AFTER_S] {
        let mut model = Model::new(3, 1, 4);
        model.kill(3);
        model.run(seconds);
        model.apply(create("shared", None, None));
        both_modes("a", 3).into_iter().for_each(|command| model.apply(command));
        model.run(4);
        assert_refused(&mut model, create_eventual("all", None, 2, (Some(3), None)), "3");
        model.revive(3);
        model.run(30);
        model.assert_at_rest();
    }
}

#[test]
fn full_nodes_get_no_new_keyspace() {
    let mut model = Model::new(3, 1, 4);
    let ensure = |name: &str| Command::EnsureKeyspace { name: name.into(), routing: Routing::Whole, eventual: None };
    model.apply(pause(true));
    model.full.extend([2, 3].map(NodeId));
    model.run(10);
    for command in both_modes("a", 3).into_iter().chain([ensure("a")]) {
        assert_refused(&mut model, command, "add a node); or ask for another pool with --replicas 1");
    }
    model.apply(ensure("default"));
    let before = model.replicas_on(1);
    both_modes("a", 1).into_iter().for_each(|command| model.apply(command));
    assert_eq!(model.replicas_on(1), before + 16);
}
