use ringkv::{KeyspaceId, StoreId};
use ringkv_wire::ids::ReplicaId;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{KeyspaceInfo, PoolInfo};

use super::ShardState::{Available, RefusingWrites, Unavailable, UnderReplicated};
use super::*;
use crate::monitor::status::health::Verdict::{Degraded, Failing, Healthy};
use crate::monitor::status::health::tests::Scene;

impl Scene {
    /// Returns a healthy cluster with one last-writer-wins shard of three replicas.
    pub(crate) fn eventual(nodes: u32) -> Scene {
        let eventual = Some(EventualPool { created_epoch: 1, owners: 3 });
        let mut scene = Scene::with_pools(nodes, &[PoolInfo { id: 1, replicas: 3, shard_bits: 0, eventual }]);
        let eventual = Some(EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: None });
        let (id, name, routing) = (KeyspaceId(1), "cache".to_owned(), Routing::Whole);
        scene.map.keyspaces.push(KeyspaceInfo { id, name, pool: 1, routing, watch: None, eventual });
        let (shard, replica) = (scene.map.shards[0].id, ReplicaId(1));
        let status = ReplicaStatus { shard, replica, is_listed: true, agreed_ms: Some(900), ..Default::default() };
        for at in 0..3 {
            scene.store(at).shards.clear();
            scene.store(at).eventual.replicas.push(status.clone());
        }
        scene
    }

    /// Returns the report of eventual replica number `at`.
    pub(crate) fn owner(&mut self, at: usize) -> &mut ReplicaStatus {
        &mut self.store(at).eventual.replicas[0]
    }
}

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
fn damage_an_old_agreement_and_clock_skew_degrade_the_cluster() {
    let mut scene = Scene::eventual(3);
    scene.owner(1).damage = Some("a leaf differs".to_owned());
    let health = scene.expect(UnderReplicated, Degraded, &[Cause::Damaged]);
    assert!(health.problems[&Cause::Damaged].details[0].ends_with("s1.0: a leaf differs"));
    (scene.owner(1).damage, scene.owner(1).agreed_ms) = (None, Some(AGREED_MS_MAX + 1));
    assert_eq!(scene.expect(UnderReplicated, Degraded, &[Cause::OutOfSync]).shards[0].agreed_ms(), Some(60_001));
    (scene.owner(1).agreed_ms, scene.owner(1).clock_skew_ms) = (None, CLOCK_SKEW_MS_MAX + 1);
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

    (scene.owner(0).is_listed, scene.owner(3).phase, scene.owner(3).tombstones) = (false, Phase::Established, 2);
    scene.store(0).eventual.hints = 5;
    scene.map.shards[0].replicas.remove(0);
    let health = scene.expect(Available, Healthy, &[]);
    let text = crate::monitor::status::render::summary(&scene.map, &health, &scene.replies);
    for part in ["pool 1 (cache)", "2 tombstones", "at most 0.9s ago", "pending hints: 5", "undelivered writes: s1.0@"]
    {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(render::json(&scene.map, &health, &scene.replies)["undelivered"][0]["shard"], "s1.0");
    assert_eq!(render::shards_table(&health).row_count(), 3);
}
