//! Admin commands: their effect, and that a refused one changes nothing.

use crate::meta::model::{Model, profile};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::{AdminReply, Command, InitOptions, SettingsChange};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{NodeProfile, ShardState};
use std::collections::BTreeMap;

pub fn create(name: &str, replicas: Option<u8>, shards: Option<u32>) -> Command {
    Command::CreateKeyspace {
        name: name.into(),
        routing: Routing::HashTag,
        replicas,
        shards,
        watch_ms: None,
        eventual: None,
    }
}

pub fn alter(name: &str, replicas: u8, whole_pool: bool) -> Command {
    Command::AlterKeyspace { name: name.into(), replicas, whole_pool }
}

pub fn pause(paused: bool) -> Command {
    Command::Configure(SettingsChange { paused: Some(paused), ..SettingsChange::default() })
}

#[test]
fn fourth_node_receives_a_quarter_of_the_replicas_and_of_the_leaders() {
    let mut model = Model::new(3, 2, 64);
    let join = Command::Join(profile(4, 2));
    assert_eq!(model.plan(vec![join.clone()]).pending.len(), 48);
    model.apply(join);
    model.run(30);
    model.assert_at_rest();
    assert_eq!((model.copied, model.replicas_on(4)), (48, 48));
    let mut leaders: BTreeMap<NodeId, usize> = BTreeMap::new();
    model.map.shards[1..].iter().for_each(|shard| *leaders.entry(shard.replicas[0].store.node).or_default() += 1);
    assert_eq!(leaders.into_values().collect::<Vec<_>>(), [16; 4]);
}

#[test]
fn plan_that_would_block_the_event_loop_is_refused() {
    let mut model = Model::new(3, 2, 16);
    let join = |weight, stores| Command::Join(NodeProfile { weight, ..profile(4, stores) });
    assert!(!model.plan(vec![join(800, 64)]).pending.is_empty());
    for assumed in
        [vec![pause(true); 1_000], vec![join(10_000, 2)], vec![join(100, 256)], vec![create("wide", None, Some(4_096))]]
    {
        let reply = model.command(Command::Plan(assumed));
        assert!(matches!(&reply, AdminReply::Refused(reason) if reason.contains("a plan can assume")), "{reply:?}");
    }
}

#[test]
fn single_node_grows_to_five_and_drains_back_to_three() {
    let mut model = Model::new(1, 1, 16);
    let meta_voters = |model: &Model| model.map.shard(ShardId::META).unwrap().replicas.len();
    for (node, voters) in [(2, 2), (3, 3), (4, 3), (5, 5)] {
        model.apply(Command::Join(profile(node, 1)));
        model.run(30);
        model.assert_at_rest();
        assert_eq!(meta_voters(&model), voters);
    }
    for node in [1, 4] {
        model.apply(Command::Drain(NodeId(node)));
        model.run(30);
        model.apply(Command::Remove(NodeId(node)));
        assert!(model.map.is_removed(NodeId(node)));
    }
    model.assert_at_rest();
    assert_eq!(meta_voters(&model), 3);
}

#[test]
fn refused_commands_name_the_cause_and_change_nothing() {
    let mut model = Model::new(3, 1, 16);
    model.apply(create("users", None, None));
    let configure = |replace_after_ms, move_bytes_per_s| {
        Command::Configure(SettingsChange { replace_after_ms, move_bytes_per_s, ..SettingsChange::default() })
    };
    for (command, cause) in [
        (Command::Init(InitOptions::default()), "already belongs"),
        (Command::Drain(NodeId(1)), "--replicas 2 --whole-pool` for default, users"),
        (Command::Drain(NodeId(9)), "does not exist"),
        (Command::Activate(NodeId(0)), "does not exist"),
        (Command::Remove(NodeId(2)), "still has 17 replicas"),
        (Command::Join(profile(4, 0)), "stores"),
        (Command::Join(NodeProfile { rack: "r".repeat(256), ..profile(4, 1) }), "rack"),
        (create("users", None, None), "exists already"),
        (create("a b", None, None), "invalid keyspace name"),
        (create("", None, None), "invalid keyspace name"),
        (create("a", Some(0), None), "1 to 9"),
        (create("a", Some(4), None), "need 4 active nodes"),
        (create("a", None, Some(12)), "power of two"),
        (create("a", None, Some(0)), "power of two"),
        (create("a", None, Some(4096)), "use 16 shards"),
        (alter("users", 1, false), "also stores default"),
        (alter("users", 5, true), "need 5 active nodes"),
        (alter("nothing", 1, true), "does not exist"),
        (Command::DropKeyspace { name: "nothing".into(), id: None }, "does not exist"),
        (Command::DropKeyspace { name: "default".into(), id: Some(ringkv_wire::ids::KeyspaceId(9)) }, "has replaced"),
        (configure(Some(0), None), "1 s to 1 year"),
        (configure(None, Some(1)), "64 KiB/s"),
        (Command::Plan(vec![Command::Drain(NodeId(1))]), "needs 3 nodes"),
        (Command::Plan(vec![Command::Plan(Vec::new())]), "another plan"),
    ] {
        let before = model.map.clone();
        let reply = model.command(command.clone());
        assert!(matches!(&reply, AdminReply::Refused(reason) if reason.contains(cause)), "{command:?}: {reply:?}");
        assert_eq!(model.map, before, "{command:?}");
    }
}

#[test]
fn retried_request_is_applied_once_even_by_a_new_leader() {
    let mut model = Model::new(3, 1, 16);
    let first = model.request(1000, create("users", None, None));
    model.elect_new_leader();
    assert_eq!(model.request(1000, create("users", None, None)), first);
    assert!(matches!(model.request(1001, create("users", None, None)), AdminReply::Refused(_)));
    model.apply(Command::DropKeyspace { name: "users".into(), id: None });
    assert!(matches!(model.request(1001, create("users", None, None)), AdminReply::Refused(_)), "a delayed copy");
}

#[test]
fn keyspaces_share_pools_and_the_last_one_deletes_its_pool() {
    let mut model = Model::new(3, 2, 16);
    for name in ["a", "b"] {
        model.apply(create(name, Some(1), Some(8)));
    }
    let ids = |model: &Model| model.map.keyspaces.iter().map(|info| (info.id.0, info.pool)).collect::<Vec<_>>();
    assert_eq!(ids(&model), [(1, 1), (2, 2), (3, 2)]);
    model.apply(alter("a", 3, true));
    model.run(20);
    model.assert_at_rest();
    assert_eq!(model.copied, 16);
    for name in ["a", "b"] {
        model.apply(Command::DropKeyspace { name: name.into(), id: None });
    }
    model.apply(create("a", Some(2), None));
    assert_eq!((ids(&model), model.map.pools.len()), (vec![(1, 1), (4, 3)], 3));
}

#[test]
fn paused_cluster_starts_no_move() {
    let mut model = Model::new(3, 1, 16);
    model.apply(pause(true));
    model.apply(Command::Join(profile(4, 1)));
    model.run(10);
    assert_eq!((model.copied, model.plan(Vec::new()).pending.len()), (0, 12));
    model.apply(pause(false));
    model.run(20);
    assert_eq!(model.copied, 12);
}

#[test]
fn raising_versions_replaces_the_shards_only_of_a_cluster_without_keyspaces() {
    let mut model = Model::new(3, 1, 4);
    let raise = |first_index| Command::RaiseVersions { first_index, next_keyspace: None };
    model.run(5);
    assert!(matches!(model.command(raise(900)), AdminReply::Refused(reason) if reason.contains("default")));
    model.apply(Command::DropKeyspace { name: "default".into(), id: None });
    for invalid in [0, (1 << 52) + 1] {
        assert!(matches!(model.command(raise(invalid)), AdminReply::Refused(_)));
    }
    let before = model.map.clone();
    model.apply(raise(900));
    assert_eq!((model.map.first_index, model.map.shards.len(), &model.map.shards[0]), (900, 5, &before.shards[0]));
    assert!(model.map.shards[1..].iter().flat_map(|shard| &shard.replicas).all(|replica| replica.id.0 > before.epoch));
    model.apply(raise(7));
    assert_eq!(model.map.first_index, 900);
}

#[test]
fn versions_of_later_pools_are_raised_only_while_no_shard_starts() {
    let mut model = Model::new(3, 1, 4);
    model.holds_founders = true;
    model.apply(create("single", Some(1), Some(4)));
    let next = model.map.next_keyspace;
    let raise = |next_keyspace| Command::RaiseVersions { first_index: 900, next_keyspace: Some(next_keyspace) };
    assert!(matches!(model.command(raise(next)), AdminReply::Refused(_)));
    assert!(model.map.shards.iter().any(|shard| shard.state == ShardState::New));
    model.holds_founders = false;
    model.run(5);
    assert!(matches!(model.command(raise(model.map.keyspaces[0].id)), AdminReply::Refused(_)));
    let before = model.map.clone();
    model.apply(raise(next));
    assert_eq!((model.map.first_index, &model.map.shards), (900, &before.shards));
}

#[test]
fn backup_is_recorded_in_the_map_at_most_once_a_minute() {
    let mut model = Model::new(3, 1, 4);
    model.run(5);
    model.apply(Command::RecordBackup);
    let mut encoded = Vec::new();
    model.map.encode(&mut encoded);
    assert!(ringkv_wire::ring::topology::ClusterMap::decode(encoded.into()).unwrap().last_backup_ms.is_some());
    assert!(matches!(model.command(Command::RecordBackup), AdminReply::Refused(reason) if reason.contains("minute")));
}
