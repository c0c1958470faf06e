//! The controller examines the shards only when it has a reason.

use crate::meta::model::{Model, REPLACE_AFTER_S};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::NodeState;

/// Returns the number of passes in 60 s in which the shards grow and the disks fill.
fn passes_under_writes(model: &mut Model) -> u64 {
    let before = model.controller.passes();
    for second in 0..60_u64 {
        model.sizes = model.map.shards.iter().map(|shard| (shard.id, second << 28)).collect();
        model.free_bytes = Some((1000 - second) << 30);
        model.run(1);
    }
    model.controller.passes() - before
}

#[test]
fn idle_controller_makes_one_pass_in_30_s_and_still_replaces_a_node_on_time() {
    for nodes in [3, 6] {
        let mut model = Model::new(nodes, 2, 8);
        model.apply(Command::LimitKeyspace { name: "default".into(), bytes: Some(1 << 50) });
        model.run(5);
        assert_eq!(passes_under_writes(&mut model), 2);
        model.kill(3);
        model.run(REPLACE_AFTER_S);
        assert_eq!(model.map.nodes[2].state, NodeState::Active);
        model.step();
        assert_eq!(model.map.nodes[2].state, NodeState::Dead);
        model.run(15);
        assert_eq!(passes_under_writes(&mut model), 2);
    }
}
