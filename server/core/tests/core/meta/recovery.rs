//! The rules of a recovery in a running cluster.

use super::model::{Model, REPLACE_AFTER_S};
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::msg::recovery::{Fate, RecoveryReport};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ReplicaRole, ShardInfo, ShardState};

const SHARD: ShardId = ShardId::new(1, 0);

fn nodes_of(model: &Model, shard: ShardId) -> Vec<NodeId> {
    model.map.shard(shard).expect("the map has the shard").stores().map(|store| store.node).collect()
}

/// Kills the first `count` nodes of [`SHARD`], and waits until they are silent.
fn destroy(model: &mut Model, count: usize) -> Vec<NodeId> {
    let lost = nodes_of(model, SHARD)[..count].to_vec();
    lost.iter().for_each(|node| model.kill(node.0));
    model.run(4);
    lost
}

/// Returns the first answer that does not only wait for descriptions.
fn plan(model: &mut Model, lost: &[NodeId]) -> Result<RecoveryReport, String> {
    model.command(Command::PlanRecovery { lost: lost.to_vec() });
    match model.command(Command::PlanRecovery { lost: lost.to_vec() }) {
        AdminReply::Recovery(report) => Ok(report),
        other => Err(format!("{other:?}")),
    }
}

fn recover(model: &mut Model, lost: &[NodeId]) -> RecoveryReport {
    let report = plan(model, lost).expect("the plan succeeds");
    model.apply(Command::Recover { lost: lost.to_vec(), digest: report.digest() });
    report
}

fn create(model: &mut Model, name: &str, replicas: u8, eventual: Option<EventualSetting>) {
    let name = name.to_owned();
    let routing = Routing::Whole;
    let replicas = Some(replicas);
    model.apply(Command::CreateKeyspace { name, routing, replicas, shards: Some(8), watch_ms: None, eventual });
}

#[test]
fn only_a_command_recovers_and_only_the_shards_without_a_majority() {
    let mut model = Model::new(7, 1, 32);
    let lost = destroy(&mut model, 2);
    let before = model.map.clone();
    let has_lost_two = |shard: &&ShardInfo| shard.stores().filter(|store| lost.contains(&store.node)).count() == 2;
    let stopped =
        Vec::from_iter(before.shards.iter().filter(has_lost_two).map(|it| it.id).filter(|&id| id.pool() == 1));
    assert!((1..32).contains(&stopped.len()));
    model.run(3 * REPLACE_AFTER_S);
    assert!(stopped.iter().all(|&id| model.map.shard(id).unwrap().previous().count() == 3), "{:?}", model.map.shards);

    let epoch = model.map.epoch;
    let shown = plan(&mut model, &lost).unwrap();
    assert_eq!((model.map.epoch, Vec::from_iter(shown.shards.iter().map(|it| it.shard))), (epoch, stopped));
    let other_losses = model.command(Command::Recover { lost: lost.clone(), digest: !shown.digest() });
    assert!(matches!(other_losses, AdminReply::Refused(_)) && model.map.epoch == epoch, "{other_losses:?}");

    recover(&mut model, &lost);
    model.run(60);
    model.assert_at_rest();
    assert!(model.map.first_index > 0 && lost.iter().all(|&node| model.map.is_removed(node)));
}

#[test]
fn report_names_the_shards_that_wait_for_a_node_that_was_not_named() {
    let mut model = Model::new(7, 1, 32);
    let lost = destroy(&mut model, 2);
    let stopped = Vec::from_iter(plan(&mut model, &lost).unwrap().shards.iter().map(|it| it.shard));
    for named in 0..2 {
        let report = plan(&mut model, &lost[..named]).unwrap();
        assert_eq!((report.shards.len(), report.silent_nodes.len()), (0, 2 - named));
        assert_eq!(report.unavailable, stopped);
    }
    assert_eq!(plan(&mut model, &lost).unwrap().unavailable, []);
}

#[test]
fn recovery_waits_for_every_survivor_and_takes_the_best_log() {
    let mut model = Model::new(9, 1, 1);
    model.apply(Command::AlterKeyspace { name: "default".into(), replicas: 4, whole_pool: true });
    model.run(10);
    let behind = nodes_of(&model, SHARD)[2];
    let best = nodes_of(&model, SHARD)[3];
    let lost = destroy(&mut model, 2);
    model.last_indexes.extend([(behind, 5), (best, 9)]);

    model.mute.insert(best);
    assert!(plan(&mut model, &lost).unwrap_err().contains("has not described"));
    model.kill(best.0);
    model.run(4);
    assert!(plan(&mut model, &lost).unwrap_err().contains("is down"));
    model.revive(best.0);
    model.mute.clear();
    model.leading.push(SHARD);
    model.run(4);
    assert!(plan(&mut model, &lost).unwrap_err().contains("still has a leader"));
    model.leading.clear();
    assert_eq!(recover(&mut model, &lost).shards[0].store.node, best);
}

#[test]
fn recovery_is_refused_for_a_node_that_reports_and_while_a_shard_is_new() {
    let mut model = Model::new(7, 1, 8);
    let running = nodes_of(&model, SHARD);
    assert!(plan(&mut model, &running[..2]).unwrap_err().contains("still reports"));
    assert!(plan(&mut model, &[NodeId(99)]).unwrap_err().contains("does not exist"));

    model.holds_founders = true;
    create(&mut model, "later", 5, None);
    let lost = destroy(&mut model, 2);
    assert!(plan(&mut model, &lost).unwrap_err().contains("still being created"));
    model.holds_founders = false;
    model.run(2);
    assert!(!recover(&mut model, &lost).shards.is_empty());
}

#[test]
fn shards_without_any_replica_start_empty_on_a_running_node() {
    let mut model = Model::new(7, 1, 8);
    create(&mut model, "cache", 1, None);
    let eventual = EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: None };
    create(&mut model, "carts", 1, Some(eventual));
    model.run(2);
    let lost = destroy(&mut model, 1);
    let report = recover(&mut model, &lost);
    assert!(report.shards.iter().all(|it| it.fate == Fate::Lost && !lost.contains(&it.store.node)), "{report:?}");
    let mut pools = Vec::from_iter(report.shards.iter().map(|it| it.shard.pool()));
    pools.dedup();
    assert_eq!(pools, [2, 3]);
    model.run(60);
    model.assert_at_rest();
}

#[test]
fn second_loss_during_a_recovery_is_recovered_too() {
    let mut model = Model::new(9, 1, 1);
    let lost = destroy(&mut model, 2);
    let survivor = nodes_of(&model, SHARD)[2];
    model.holds_founders = true;
    recover(&mut model, &lost);
    let first_index = model.map.first_index;
    let shard = model.map.shard(SHARD).unwrap();
    assert_eq!((shard.state, shard.replicas[0].role), (ShardState::Moving, ReplicaRole::Survivor));
    model.run(20);
    model.kill(survivor.0);
    model.run(4);
    assert_eq!(recover(&mut model, &[survivor]).shards[0].fate, Fate::Lost);
    assert!(model.map.first_index > first_index);
}
