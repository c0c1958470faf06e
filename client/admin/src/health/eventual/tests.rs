use ringkv_wire::eventual::history::{OwnerHistory, PastOwners};
use ringkv_wire::ids::{MemberId, ReplicaId, StoreId};

use super::ShardState::{Available, RefusingWrites, Unavailable, UnderReplicated};
use super::*;
use crate::health::Verdict::{Degraded, Failing, Healthy};
use crate::scene::Scene;

#[test]
fn a_shard_is_available_while_it_has_the_default_read_quorum() {
    let mut scene = Scene::eventual(3);
    scene.expect(Available, Healthy, &[]);
    scene.kill(scene.id(2));
    scene.owner(0).agreed_ms = Some(3_600_000);
    scene.expect(UnderReplicated, Degraded, &[Cause::NoAnswer]);
    scene.kill(scene.id(1));
    scene.expect(Unavailable, Failing, &[Cause::NoAnswer, Cause::NoReadQuorum]);
    scene.map.keyspaces[0].eventual.as_mut().unwrap().read_quorum = Some(1);
    scene.expect(UnderReplicated, Degraded, &[Cause::NoAnswer]);
    scene.store(0).disk_full = true;
    scene.expect(RefusingWrites, Failing, &[Cause::NoAnswer, Cause::DiskFull]);
    scene.kill(scene.id(0));
    scene.expect(Unavailable, Failing, &[Cause::NoAnswer, Cause::NoServingReplica]);
}

#[test]
fn a_shard_is_unavailable_while_its_default_reads_need_a_silent_former_owner() {
    let mut scene = Scene::eventual(4);
    let shard = scene.map.shards[0].clone();
    let former = scene.replies.keys().copied().find(|store| scene.map.shards_on(*store).next().is_none()).unwrap();
    let members = vec![MemberId { store: former, replica: ReplicaId(0) }, shard.replicas[0].member()];
    let past = vec![PastOwners { revision: 0, size: 3, members, gone_revision: 0 }];
    scene.map.owner_histories.insert(shard.id, OwnerHistory { stale_revision: 0, past });
    scene.kill(former);
    scene.expect(Available, Healthy, &[]);
    scene.map.keyspaces[0].eventual.as_mut().unwrap().read_quorum = Some(3);
    let health = scene.expect(Unavailable, Failing, &[Cause::NoReadQuorum]);
    let remedy = health.problems[&Cause::NoReadQuorum].remedy(Cause::NoReadQuorum);
    assert!(remedy.contains(&format!("node remove --force {}", former.node.0)), "{remedy}");
}

#[test]
fn damage_an_old_agreement_and_clock_skew_degrade_the_cluster() {
    let mut scene = Scene::eventual(3);
    scene.owner(1).damage = Some("a leaf differs".to_owned());
    let health = scene.expect(UnderReplicated, Degraded, &[Cause::Damaged]);
    assert!(health.problems[&Cause::Damaged].details[0].ends_with("s1.0: a leaf differs"));
    scene.owner(1).damage = None;
    scene.owner(1).agreed_ms = Some(AGREED_MS_MAX + 1);
    assert_eq!(scene.expect(UnderReplicated, Degraded, &[Cause::OutOfSync]).shards[0].agreed_ms(), Some(60_001));
    scene.owner(1).agreed_ms = None;
    scene.owner(1).clock_skew_ms = CLOCK_SKEW_MS_MAX + 1;
    assert_eq!(scene.expect(Available, Degraded, &[Cause::ClockSkew]).shards[0].agreed_ms(), None);
    scene.map.keyspaces[0].eventual.as_mut().unwrap().resolve = Resolve::Set;
    scene.expect(Available, Healthy, &[]);
}

#[test]
fn a_move_hints_and_an_unlisted_replica_are_reported_but_are_no_faults() {
    let mut scene = Scene::eventual(4);
    let is_spare = |store: &StoreId| scene.map.shards_on(*store).next().is_none();
    scene.start_move(0, scene.replies.keys().copied().find(is_spare).unwrap());
    scene.expect(Available, Healthy, &[]);
    let joining = ReplicaStatus { replica: ReplicaId(3), phase: Phase::CatchingUp, ..scene.owner(0).clone() };
    scene.store(3).eventual.replicas.push(joining);
    scene.owner(0).phase = Phase::Stopped;
    scene.expect(Available, Healthy, &[]);

    scene.owner(0).is_listed = false;
    scene.owner(3).phase = Phase::Established;
    scene.owner(3).tombstones = 2;
    scene.store(0).eventual.hints = 5;
    scene.map.shards[0].replicas.remove(0);
    scene.expect(Available, Healthy, &[]);
    assert_eq!(undelivered(&scene.replies).count(), 1);
}

#[test]
fn an_owner_without_connections_to_the_others_is_disconnected() {
    let mut scene = Scene::eventual(3);
    scene.store(0).unlinked_peers = scene.ids(&[1, 2]);
    scene.expect(UnderReplicated, Degraded, &[Cause::Disconnected]);
}

#[test]
fn the_only_running_owner_is_disconnected_if_it_reaches_no_meta_replica() {
    let mut scene = Scene::eventual(4);
    let shard = scene.map.shards[0].id;
    let owners = Vec::from_iter(scene.map.shards[0].stores());
    let spare = scene.replies.keys().copied().find(|store| !owners.contains(store)).unwrap();
    let mut meta = ShardInfo { id: ShardId::META, ..scene.map.shards[0].clone() };
    meta.replicas[0].store = spare;
    scene.map.shards.insert(0, meta);
    owners[1..].iter().for_each(|&owner| scene.kill(owner));
    for unlinked in [owners[1..].to_vec(), [&owners[1..], &[spare]].concat()] {
        let is_isolated = unlinked.contains(&spare);
        scene.replies.get_mut(&owners[0]).unwrap().as_mut().unwrap().unlinked_peers = unlinked;
        assert_eq!(is_cut_off(&Inputs::new(&scene.map, &scene.replies), shard, owners[0]), is_isolated);
    }
}

#[test]
fn a_dead_owner_that_answers_is_disconnected() {
    let mut scene = Scene::eventual(3);
    scene.map.nodes[0].state = topology::NodeState::Dead;
    scene.expect(UnderReplicated, Degraded, &[Cause::Disconnected]);
}
