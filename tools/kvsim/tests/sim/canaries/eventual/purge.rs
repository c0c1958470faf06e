//! Bugs that purge a tombstone too early, or bring a value back after its tombstone is gone.

use super::stage::{Stage, assert_caught, assert_passes};
use crate::harness::Setup;
use crate::harness::eventual::NAME;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::peer::{Body, Objects};
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::Command;
use std::cell::RefCell;
use std::rc::Rc;

/// Time in which owners with all reports purge a tombstone several times over, in virtual milliseconds.
const PURGE_MS: u64 = 10_000;

#[test]
fn report_raised() {
    assert_caught("Premature purge", Setup::eventual, |stage| {
        let [a, _, lagging] = stage.owners();
        let cart = stage.key("alice");
        stage.add_sibling(&cart.via(a).w(3), "milk");
        // The lagging owner only answers pulls.
        stage.lose(move |(_, to), message| {
            to == lagging && matches!(message.body, Body::Replicate(_) | Body::Summary(_))
        });
        let mut highest = VersionVector::EMPTY;
        stage.plant(move |_, message| {
            if let Body::Summary(summary) = &mut message.body {
                highest.merge(&summary.seen);
                summary.seen = highest.clone();
            }
        });
        stage.replace(&cart.via(a).r(1), None);
        stage.sleep(PURGE_MS);
    });
}

#[test]
fn seen_erased_before_an_old_hint_arrives() {
    let setup = || Setup { nodes: 4, ignored_violations: &["Durability after restart"], ..Setup::eventual() };
    assert_caught("Resurrection", setup, |stage| {
        let [a, _, c] = stage.owners();
        let holder = stage.other_nodes()[0];
        let cart = stage.key("alice");
        stage.kill(c);
        assert_eq!(stage.add_sibling(&cart.via(a).w(3), "milk"), 3);
        stage.kill(holder);
        stage.start(c);
        stage.replace(&cart.via(a), None);
        stage.converge();
        // A pull would restore `seen`.
        stage.lose(|_, message| message.body.is_bulk());
        stage.plant_in_entries(c, |entry| entry.state.seen = VersionVector::EMPTY);
        stage.start(holder);
        stage.wait_until("the hint is delivered", || stage.counter("hints_delivered") > 0);
    });
}

/// One owner has purged a deletion when an older put arrives from an evacuated node. The put wins only there.
#[test]
#[ignore = "run by .ci/slow"]
fn late_put_does_not_survive_on_the_one_owner_that_has_purged() {
    assert_passes(
        Setup { nodes: 4, resolve: Some(Resolve::Lww), replace_after_ms: 3_000, ..Setup::eventual() },
        |stage| {
            let [evacuated, ..] = stage.owners::<3>();
            let machine = stage.cluster.net.add_machine();
            let cut_off = stage.new_caller(machine).eventual(stage.keyspace, "page").via(evacuated).w(1);
            stage.set_cut(machine, evacuated, true);
            stage.set_isolated(evacuated, true);
            stage.wait_for_evacuation(evacuated);
            stage.update(&cut_off, Update::Assign(Some("old".into())));
            stage.sleep(PURGE_MS);
            stage.refresh_map(&stage.caller);
            let owners @ [early, ..] = stage.owners::<3>();
            let objects = || owners.map(|node| stage.replica(node).map_or(0, |replica| replica.objects));
            // Only one owner gets the reports of both others.
            stage.lose(move |(from, to), message| {
                from != evacuated && from != early && to != early && matches!(message.body, Body::Summary(_))
            });
            stage.update(&stage.key("page").via(early).w(3), Update::Assign(None));
            stage.wait_until("one owner has purged", || objects() == [0, 1, 1]);
            // The other owners soon drop a losing put, so they get it through this one, which learns nothing from them.
            stage.lose(move |(from, to), message| match message.body {
                Body::Offer => to != early,
                Body::Summary(_) => from != evacuated && to == early,
                _ => false,
            });
            let root = |node| stage.replica(node).unwrap().root;
            let before = root(owners[1]);
            stage.set_isolated(evacuated, false);
            stage.wait_until("the put has lost on the other owners", || {
                owners[1..].iter().all(|&node| root(node) != before && stage.stored(node, "page").is_empty())
            });
            assert_eq!(stage.stored(early, "page"), ["old"]);
            stage.clear_rules();
            stage.settle();
            stage.converge();
            assert_eq!(objects(), [0; 3]);
        },
    );
}

/// Writes a key, deletes it, and waits for the purge. Returns the objects that have replicated the value.
fn write_and_purge(stage: &Stage) -> Objects {
    let cart = stage.key("alice").w(3);
    let recorded = Rc::new(RefCell::new(Vec::new()));
    let recorder = recorded.clone();
    stage.intercept(move |_, message| {
        if let Body::Replicate(objects) = &message.body {
            recorder.replace(objects.clone());
        }
        true
    });
    stage.add_sibling(&cart, "milk");
    stage.clear_rules();
    stage.replace(&cart, None);
    stage.converge();
    recorded.take()
}

#[test]
fn replicate_accepted_during_the_copy() {
    let setup = || Setup { nodes: 4, ..Setup::eventual() };
    assert_caught("Seen ahead", setup, |stage| {
        let [leaver, ..] = stage.owners::<3>();
        let newcomer = stage.other_nodes()[0];
        let delayed = write_and_purge(stage);
        stage.add_sibling(&stage.key("bob").w(3), "eggs");
        // In both runs the old message arrives during the copy, in place of one that is lost. The newcomer refuses it.
        let mut once = Some(delayed.clone());
        stage.intercept(move |(_, to), message| {
            if to == newcomer && matches!(message.body, Body::Leaves(_)) && once.is_some() {
                message.id = 0;
                message.body = Body::Replicate(once.take().unwrap());
            }
            true
        });
        // Only a page makes the newcomer merge the message's objects in this phase.
        stage.plant(move |(_, to), message| match &mut message.body {
            Body::Page { objects, .. } if to == newcomer => objects.extend(delayed.clone()),
            _ => {}
        });
        stage.drain(leaver);
        stage.wait_until("the newcomer serves", || stage.phase(newcomer) == Some(Phase::Established));
    });
}

/// Raises N to 3 while `node` hears of no newer map, and returns a function that ends this.
fn grow_without_telling(stage: &Stage, node: NodeId) -> impl Fn() {
    // A node that lags behind asks a seed for the map.
    let fail_seeds = move |after_ns| {
        stage.cluster.seeds().iter().for_each(|seed| stage.cluster.net.set_lookup_failure(seed, after_ns));
    };
    stage.withhold_maps(Some(node));
    stage.admin(Command::AlterKeyspace { name: NAME.into(), replicas: 3, whole_pool: true });
    fail_seeds(Some(1_000_000));
    move || {
        stage.withhold_maps(None);
        fail_seeds(None);
    }
}

#[test]
fn report_from_an_older_revision() {
    let setup = || Setup { owners: 2, ..Setup::eventual() };
    assert_caught("Seen ahead", setup, |stage| {
        let mut owners = stage.owners();
        let newcomer = stage.other_nodes()[0];
        let cart = stage.key("alice");
        owners.sort_by_key(|&node| stage.machine(node) == stage.leader(ShardId::META));
        let [outdated, current] = owners;
        stage.add_sibling(&cart.via(outdated), "milk");
        let old = stage.shard().revision;
        let tell = grow_without_telling(stage, outdated);
        stage.wait_until("the newcomer has its copy", || stage.phase(newcomer) == Some(Phase::CatchingUp));
        stage.lose(move |(_, to), _| to == newcomer);
        // The two owners serve each other's pulls although their revisions differ. The outdated one then has the
        // reports of all owners that it knows, and purges.
        let new = stage.shard().revision;
        stage.plant(move |(_, to), message| match &mut message.body {
            Body::Begin { revision, .. } | Body::GetLeaves { revision, .. } | Body::Fetch { revision, .. } => {
                *revision = if to == outdated { old } else { new };
            }
            _ => {}
        });
        stage.replace(&cart.via(outdated).r(1).w(2), None);
        stage.sleep(PURGE_MS);
        stage.clear_rules();
        stage.lose(move |route, _| route == (current, newcomer));
        tell();
        stage.wait_until("the newcomer has the delete", || stage.stored(newcomer, "alice").is_empty());
    });
}
