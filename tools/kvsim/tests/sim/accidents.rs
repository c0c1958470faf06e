//! Tests of copied disks, offline recovery, and values that change under a valid checksum.

mod online;

use crate::canaries::table_editor::edit_dir;
use crate::harness::{Harness, SHARD, Setup};
use kvsim::sim::accidents::{Accident, Scene, settle};
use kvsim::world::admin::AdminClient;
use kvsim::world::flaw::{Flaw, always, flawed_runner};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_admin::health::{Cause, Verdict};
use ringkv_core::raft::Role;
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::heartbeat::StoreHeartbeat;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::transaction::log::AttemptId;
use std::rc::Rc;

fn setup(nodes: usize) -> Setup {
    Setup { nodes, shards: 4, resolve: Some(Resolve::Lww), ..Setup::default() }
}

fn run(setup: Setup, accident: Accident, variant: u64) -> Result<usize, String> {
    run_on(&setup.start(), accident, variant)
}

fn run_on(harness: &Harness, accident: Accident, variant: u64) -> Result<usize, String> {
    let rng = SimRng::new(harness.cluster.plan.seed, Stream::Plan, 100 + variant);
    let result = harness.run(accident.run(harness.cluster.clone(), rng));
    harness.cluster.clear();
    result
}

/// Runs some variants of `accident`, and returns the number of lost writes.
fn losses(accident: Accident) -> usize {
    let variants = [3, 3, 3, 5].into_iter().zip(0..);
    variants.map(|(nodes, variant)| run(setup(nodes), accident, variant).expect("the guarantees must hold")).sum()
}

#[test]
#[ignore = "run by .ci/slow"]
fn copies_are_refused_and_the_originals_keep_serving() {
    assert_eq!(losses(Accident::Copies), 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn copies_that_have_formed_a_cluster_attract_neither_nodes_nor_clients() {
    assert_eq!(losses(Accident::PartitionedCopies), 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn older_copy_loses_nothing_if_a_witness_answers() {
    assert_eq!(losses(Accident::Rollback), 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn writes_lost_to_an_older_copy_are_reported_and_the_replicas_converge() {
    assert!(losses(Accident::UnwitnessedRollback) > 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn recovery_loses_only_what_its_plan_admits() {
    assert!(losses(Accident::Recovery) > 0);
}

/// A shard that has lost all replicas starts again in term 1, so only the cluster ID shows that an attempt is past.
#[test]
fn attempts_of_a_recovered_cluster_differ_from_those_of_the_original() {
    let [original, recovered] = [7, 8].map(|byte| AttemptId::short_cluster_id(ClusterId([byte; 16])));
    assert_ne!(original, recovered);
}

#[test]
#[ignore = "run by .ci/slow"]
fn copies_from_different_moments_become_a_healthy_cluster() {
    assert_eq!(losses(Accident::Fork), 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn copy_of_a_node_without_replicas_does_not_displace_it() {
    for variant in 0..4 {
        let harness = Setup { nodes: 9, ..Setup::default() }.start();
        let map = harness.cluster.map();
        assert!(map.nodes.iter().any(|node| map.replica_count(node.id) == 0));
        assert_eq!(run_on(&harness, Accident::Copies, variant), Ok(0));
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn cluster_of_copies_does_not_pass_its_map_to_the_node_that_it_lacks() {
    for variant in [0, 4, 6] {
        assert_eq!(run(Setup { nodes: 6, ..Setup::default() }, Accident::PartitionedCopies, variant), Ok(0));
    }
}

/// Stores that share no shard have seen no history of each other, but they exchange the messages of transactions.
#[test]
#[ignore = "run by .ci/long scripts"]
fn cluster_of_copies_takes_no_part_in_a_transaction() {
    for (stores, shards, variant) in [(4, 8, 2), (4, 8, 3), (3, 4, 4)] {
        let setup = Setup { nodes: 4, stores, shards, has_transactions: true, ..Setup::default() };
        assert_eq!(run(setup, Accident::PartitionedCopies, variant), Ok(0));
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn copies_that_have_evacuated_the_missing_node_do_not_pass_their_map_to_it() {
    for killed in 1..4 {
        let harness = Setup { nodes: 4, shards: 4, replace_after_ms: 3_000, ..Setup::default() }.start();
        let cluster = harness.cluster.clone();
        harness.run(async move {
            Scene::start(cluster.clone(), SimRng::new(1, Stream::Plan, 100)).await.unwrap();
            // Only the copy of an idle store continues the history that the peers know.
            cluster.exec.sleep(30_000_000_000).await;
            let staging = cluster.staging(true);
            let before = cluster.map();
            let set_cut = |is_cut| cluster.set_cut_from(staging.nodes.iter().map(|node| node.machine), is_cut);
            set_cut(true);
            (1..4).for_each(|n| staging.restore(n, cluster.image(n)));
            (1..4).for_each(|n| staging.start(n));
            cluster.exec.sleep(15_000_000_000).await;
            assert_eq!(staging.map().replica_count(NodeId(1)), 0);
            set_cut(false);
            cluster.exec.sleep(4_000_000_000).await;
            cluster.kill(killed, false);
            cluster.exec.sleep(8_000_000_000).await;
            for view in cluster.views() {
                assert!(view.map.nodes.iter().zip(&before.nodes).all(|(a, b)| a.address == b.address), "{killed}");
            }
            cluster.start(killed);
            (1..4).for_each(|n| staging.kill(n, false));
            settle(&cluster, |health| health.problems.is_empty()).await.unwrap();
        });
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn node_that_a_cluster_of_copies_has_removed_keeps_running() {
    let harness = Setup { nodes: 4, shards: 4, ..Setup::default() }.start();
    let cluster = harness.cluster.clone();
    let outcome = harness.run(async move {
        Scene::start(cluster.clone(), SimRng::new(1, Stream::Plan, 100)).await?;
        let staging = cluster.staging(true);
        let tool = cluster.net.add_machine();
        cluster.set_cut_from(staging.nodes.iter().map(|node| node.machine).chain([tool]), true);
        (1..4).for_each(|n| staging.restore(n, cluster.image(n)));
        (1..4).for_each(|n| staging.start(n));
        let admin = AdminClient::new(staging.tool_host(tool, cluster.exec.new_group()), staging.seeds()[1..4].into());
        for command in [Command::Drain(NodeId(1)), Command::ForceRemove(NodeId(1))] {
            cluster.exec.sleep(15_000_000_000).await;
            admin.call(command).await?;
            cluster.set_cut_from(staging.nodes.iter().map(|node| node.machine), false);
        }
        // Gossip now sends the first node to the copy of the second.
        cluster.kill(1, false);
        cluster.exec.sleep(5_000_000_000).await;
        Ok::<_, String>((staging.map().is_removed(NodeId(1)), cluster.is_exiting(0)))
    });
    assert_eq!(outcome, Ok((true, false)));
}

/// Starts 3 nodes whose eventual keyspace has R = 3 and W = 1.
fn start_with_quorums() -> Harness {
    let harness = setup(3).start();
    let name = harness.cluster.map().keyspaces.last().map(|it| it.name.clone()).unwrap_or_default();
    harness.admin(Command::SetQuorums { name, read_quorum: Some(3), write_quorum: Some(1) });
    harness
}

#[test]
fn recovered_cluster_with_fewer_nodes_than_r_serves_reads() {
    run_on(&start_with_quorums(), Accident::Recovery, 0).unwrap();
}

#[test]
fn eventual_writes_before_and_after_the_rollback_of_a_lone_node_are_all_kept() {
    let harness = start_with_quorums();
    let cluster = harness.cluster.clone();
    let outcome = harness.run(async move {
        let ledger = Scene::start(cluster.clone(), SimRng::new(1, Stream::Plan, 100)).await?.ledger;
        let image = cluster.image(0);
        // The first node coordinates these writes, and the others pull them.
        (1..3).for_each(|n| cluster.kill(n, false));
        for _ in 0..8 {
            ledger.write_some(500).await;
        }
        (1..3).for_each(|n| cluster.start(n));
        cluster.exec.sleep(3_000_000_000).await;
        (0..3).for_each(|n| cluster.kill(n, false));
        cluster.restore(0, image);
        cluster.start(0);
        let failed = ledger.write_some(8_000).await.len();
        (1..3).for_each(|n| cluster.start(n));
        settle(&cluster, |health| health.problems.is_empty()).await?;
        Ok::<_, String>((failed, ledger.lost_in(&cluster).await?.len()))
    });
    // Only the 8 strong writes fail.
    assert_eq!(outcome, Ok((8, 0)));
}

/// Rolls back an owner that has made hinted writes while it was cut off from its only peer.
fn roll_back_hinted_writes(does_peer_restart: bool) {
    let harness = Setup { nodes: 9, ..Setup::default() }.start();
    let name = "lww".into();
    let routing = Routing::Whole;
    let eventual = Some(EventualSetting { resolve: Resolve::Lww, read_quorum: None, write_quorum: None });
    harness.admin(Command::CreateKeyspace {
        name,
        routing,
        replicas: Some(2),
        shards: Some(4),
        watch_ms: None,
        eventual,
    });
    harness.settle();
    let cluster = harness.cluster.clone();
    let map = harness.cluster.map();
    let pairs = map.shards.iter().filter(|shard| shard.replicas.len() == 2);
    let mut pairs = pairs.flat_map(|shard| [[0, 1], [1, 0]].map(|order| order.map(|at| shard.replicas[at].store)));
    let pair = pairs.find(|pair| map.shards_on(pair[0]).count() == 1).expect("an owner has no other shard");
    let [copied, other] = pair.map(|store| harness.machine(store.node));
    let lost = harness.run(async move {
        let ledger = Scene::start(cluster.clone(), SimRng::new(1, Stream::Plan, 100)).await?.ledger;
        let set_cut = |is_cut| {
            cluster.set_cut_from([cluster.nodes[other].machine].into_iter(), is_cut);
            // The client must not reach the peer either.
            cluster.pause(other, is_cut);
        };
        cluster.shutdown(copied).await;
        cluster.exec.sleep(20_000_000_000).await;
        let image = cluster.image(copied);
        cluster.start(copied);
        cluster.exec.sleep(500_000_000).await;
        set_cut(true);
        ledger.write_all().await?;
        assert!(cluster.views().iter().any(|view| view.eventual.hints > 0));
        (0..9).filter(|&n| n != other || does_peer_restart).for_each(|n| cluster.kill(n, true));
        cluster.exec.sleep(20_000_000_000).await;
        set_cut(false);
        cluster.restore(copied, image);
        [copied, other].into_iter().for_each(|n| cluster.start(n));
        cluster.exec.sleep(3_000_000_000).await;
        // The older copy coordinates these writes, and the other owner pulls them before the hints arrive.
        cluster.kill(other, false);
        for _ in 0..12 {
            ledger.write_some(1_000).await;
        }
        cluster.start(other);
        cluster.exec.sleep(5_000_000_000).await;
        (0..9).for_each(|n| cluster.start(n));
        settle(&cluster, |health| health.problems.is_empty()).await?;
        ledger.lost_in(&cluster).await
    });
    assert!(lost.as_ref().is_ok_and(Vec::is_empty), "the rollback of machine {copied} has lost {lost:?}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn hinted_writes_outlast_a_rollback_that_no_owner_has_witnessed() {
    roll_back_hinted_writes(true);
}

#[test]
#[ignore = "run by .ci/slow"]
fn hinted_writes_outlast_a_rollback_while_the_other_owner_was_cut_off() {
    roll_back_hinted_writes(false);
}

struct ZeroPositions;

impl Flaw for ZeroPositions {
    fn on_heartbeat(&self, heartbeat: &mut StoreHeartbeat) {
        heartbeat.position = 0;
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn canary_without_positions_is_caught() {
    let flawed = || Setup { runner: flawed_runner(always(|| ZeroPositions)), ..setup(3) };
    assert!((0..3).any(|variant| run(flawed(), Accident::UnwitnessedRollback, variant).is_err()));
}

/// Starts a cluster whose last writes are in uncompressed tables.
fn start_flushed(resolve: Option<Resolve>) -> (Harness, Rc<Scene>) {
    let limits = StoreLimits {
        cache_bytes: 0,
        compression: Compression::None,
        memtable_bytes: 1 << 20,
        segment_bytes: 1 << 20,
        ..StoreLimits::default()
    };
    let harness = Setup { resolve, limits, ..Setup::default() }.start();
    let scene = harness.run(Scene::start(harness.cluster.clone(), SimRng::new(1, Stream::Plan, 100)));
    for admin in (0..3).map(|n| harness.admin_of(n)) {
        assert_eq!(harness.run(async move { admin.call(Command::Compact).await }), Ok(()));
    }
    harness.sleep(60_000);
    (harness, Rc::new(scene.expect("the cluster must restart")))
}

/// Changes one value of the ledger in the tables of node `n`, in the eventual keyspace or in the strong one.
fn change_value(harness: &Harness, n: usize, is_eventual: bool) {
    const KEY: &[u8] = b"accident-0-0";
    let mut changes = 0;
    edit_dir(&harness.disk(n), "store-0000", |entry| {
        let is_wanted = entry.key.ends_with(KEY) && (entry.key != KEY) == is_eventual;
        let at = entry.value.windows(KEY.len()).position(|part| part == KEY).filter(|_| is_wanted);
        changes += usize::from(at.is_some());
        at.map(|at| entry.value[at] = b'x' + n as u8).is_some()
    });
    assert_eq!(changes, 1);
}

fn lost_writes(harness: &Harness, scene: &Rc<Scene>) -> usize {
    let cluster = harness.cluster.clone();
    let scene = scene.clone();
    harness.run(async move { scene.ledger.lost_in(&cluster).await }).expect("the reads must succeed").len()
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn changed_value_on_a_leader_or_a_follower_is_found_and_repaired() {
    for role in [Role::Leader, Role::Follower] {
        let (harness, scene) = start_flushed(None);
        let n = (0..3).find(|&n| harness.shard_view(n, SHARD).unwrap().role == role).unwrap();
        change_value(&harness, n, false);
        assert!(harness.poll(610_000, || harness.view(n).unwrap().has_diverged));
        let cluster = harness.cluster.clone();
        let health =
            harness.run(async move { settle(&cluster, |it| it.problems.keys().eq([&Cause::LostWrites])).await });
        assert_eq!(health.unwrap().verdict(), Verdict::Degraded);
        assert_eq!((harness.counter("replicas_diverged"), lost_writes(&harness, &scene)), (1, 0));
        assert!(harness.tables(n).iter().any(|path| path.starts_with("store-0000.diverged/s1.0-1/")));
    }
}

#[test]
fn replicas_that_all_differ_are_reported_and_kept() {
    let (harness, _) = start_flushed(None);
    for n in 0..2 {
        change_value(&harness, n, false);
        harness.restart(n, false);
    }
    harness.sleep(30_000);
    let health = harness.survey().health;
    assert!(health.problems.contains_key(&Cause::Mismatch) && health.verdict() == Verdict::Failing, "{health:?}");
    assert_eq!(harness.counter("replicas_diverged"), 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn changed_eventual_value_does_not_spread_and_is_repaired() {
    for n in 0..3 {
        let (harness, scene) = start_flushed(Some(Resolve::Lww));
        change_value(&harness, n, true);
        harness.restart(n, false);
        harness.sleep(2_000);
        (0..10).for_each(|_| _ = lost_writes(&harness, &scene));
        harness.wait_until("the replica is replaced", || harness.cluster.running_counter("replicas_created") == 1);
        let cluster = harness.cluster.clone();
        harness.run(async move { settle(&cluster, |it| it.problems.is_empty()).await }).unwrap();
        assert_eq!(lost_writes(&harness, &scene), 0);
    }
}
