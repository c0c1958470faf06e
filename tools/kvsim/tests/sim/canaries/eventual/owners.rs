//! Bugs in moves, evacuations and rebuilds.

use super::stage::{Stage, assert_caught, assert_passes};
use crate::harness::eventual::{NAME, blind_put};
use crate::harness::{Setup, TIMEOUT_MS};
use ringkv_wire::eventual::clock::{Actor, VersionVector};
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::peer::Body;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ReplicaRole;

fn four_nodes() -> Setup {
    Setup { nodes: 4, ..Setup::eventual() }
}

/// Moves a replica whose last write only the newcomer's final pull can save.
fn skip_final_pull(stage: &Stage) {
    let [leaver, ..] = stage.owners::<3>();
    stage.lose(|_, message| matches!(message.body, Body::Begin { hand_over: true, .. }));
    let newcomer = stage.drain(leaver);
    stage.wait_until("the newcomer has its copy", || stage.phase(newcomer) == Some(Phase::CatchingUp));
    stage.lose(move |(from, _), _| from == leaver);
    stage.add_sibling(&stage.key("alice").via(leaver).w(1), "milk");
    stage.sleep(100);
    stage.clear_rules();
    stage.lose(move |(from, to), _| from == leaver && to != newcomer);
    stage.plant(move |(from, _), message| match &mut message.body {
        Body::Summary(summary) if from == leaver => (summary.seen, summary.inner) = (VersionVector::EMPTY, Vec::new()),
        _ => {}
    });
    stage.wait_until("the leaver is deleted", || stage.replica(leaver).is_none());
}

#[test]
fn final_pull_skipped() {
    assert_caught("Early hand-over", four_nodes, skip_final_pull);
}

#[test]
fn leaver_deleted_after_a_skipped_final_pull() {
    let setup = || Setup { ignored_violations: &["Early hand-over"], ..four_nodes() };
    assert_caught("Premature deletion", setup, skip_final_pull);
}

#[test]
fn leaver_not_stopped() {
    assert_caught("Early hand-over", four_nodes, |stage| {
        stage.plant(|_, message| {
            if let Body::Begin { hand_over, .. } = &mut message.body {
                *hand_over = false;
            }
        });
        let newcomer = stage.drain(stage.owners::<3>()[0]);
        stage.wait_until("the newcomer serves", || stage.phase(newcomer) == Some(Phase::Established));
    });
}

#[test]
fn actor_kept_after_a_wipe() {
    let setup = || Setup { ignored_violations: &["Durability after restart"], ..Setup::eventual() };
    assert_caught("Dot reused", setup, |stage| {
        let [old, ..] = stage.owners::<3>();
        stage.add_sibling(&stage.key("alice").via(old).w(3), "milk");
        let actor = Actor(stage.replica(old).unwrap().actor);
        let n = stage.machine(old);
        stage.cluster.wipe(n);
        stage.cluster.start(n);
        let new = || stage.cluster.nodes[n].id().filter(|&new| stage.phase(new) == Some(Phase::Established));
        stage.wait_until("the replica is rebuilt", || new().is_some());
        stage.settle();
        let new = new().unwrap();
        stage.plant_in_entries(new, move |entry| entry.state.actor = actor);
        stage.refresh_map(&stage.caller);
        stage.add_sibling(&stage.key("bob").via(new), "eggs");
    });
}

#[test]
fn evacuated_replica_deleted_on_its_return() {
    let setup = || Setup { replace_after_ms: 3_000, ..four_nodes() };
    assert_caught("Premature deletion", setup, |stage| {
        let [a, ..] = stage.owners::<3>();
        stage.set_isolated(a, true);
        stage.add_sibling(&stage.key("alice").via(a).w(1), "eggs");
        stage.wait_for_evacuation(a);
        // Each owner seems to confirm a pull when it only asks for one.
        stage.plant(move |(_, to), message| match message.body {
            Body::Begin { revision, .. } if to == a => (message.id, message.body) = (revision, Body::Pulled),
            _ => {}
        });
        let replica = stage.replica(a).unwrap().replica;
        stage.set_isolated(a, false);
        stage.wait_until("the replica is deleted", || stage.replica(a).is_none_or(|it| it.replica != replica));
    });
}

/// Restarts a leaver without its stop, after its successor has begun to serve. The leaver then gets a write.
fn erase_stop(stage: &Stage) {
    let [leaver, ..] = stage.owners::<3>();
    let machine = stage.cluster.net.add_machine();
    let cart = stage.new_caller(machine).eventual(stage.keyspace, "alice").via(leaver).w(1).timeout_ms(3_000);
    stage.set_cut(machine, leaver, true);
    let newcomer = stage.drain(leaver);
    assert!(stage.run_until(TIMEOUT_MS, || stage.phase(newcomer) == Some(Phase::Established)));
    stage.set_isolated(leaver, true);
    stage.plant_in_entries(leaver, |entry| entry.state.phase = Phase::Established);
    // A leaver that is still stopped refuses.
    let result = stage.run(async move { cart.update(blind_put("milk")).await });
    assert!(result.is_err());
}

#[test]
fn stop_of_a_leaver_erased() {
    assert_caught("Durability after restart", four_nodes, erase_stop);
}

#[test]
fn leaver_serves_after_its_stop_was_erased() {
    let setup = || Setup { ignored_violations: &["Durability after restart"], ..four_nodes() };
    assert_caught("Stopped replica", setup, erase_stop);
}

#[test]
fn default_quorums_overlap_while_one_of_two_owners_leaves() {
    assert_passes(Setup { owners: 2, ..Setup::eventual() }, |stage| {
        let with_role = |role| stage.shard().replicas.iter().find(|it| it.role == role).map(|it| it.store.node);
        stage.lose(|_, _| true);
        stage.admin(Command::AlterKeyspace { name: NAME.into(), replicas: 1, whole_pool: true });
        stage.wait_until("one owner leaves", || with_role(ReplicaRole::Leaving).is_some());
        stage.sleep(1_000);
        stage.refresh_map(&stage.caller);
        let [leaver, stayer] = [ReplicaRole::Leaving, ReplicaRole::Staying].map(|role| with_role(role).unwrap());
        assert_eq!(stage.phase(leaver), Some(Phase::Established));
        stage.add_sibling(&stage.key("alice").via(stayer).strict(), "milk");
        let at_leaver = stage.key("alice").via(leaver).timeout_ms(500);
        let read = stage.run(async move { at_leaver.get().await });
        assert!(read.is_err(), "the leaver has answered alone, without the acknowledged write");
        assert_eq!(stage.values(&stage.key("alice").via(stayer)), ["milk"]);
        stage.clear_rules();
        stage.settle();
        stage.converge();
    });
}
