//! Tests in which the owners of a shard change: evacuations, failed moves, rebuilds and other replica counts.

use crate::harness::eventual::{NAME, blind_put};
use crate::harness::{Harness, Setup, TIMEOUT_MS};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;

const KEYS: usize = 50;

fn fill(harness: &Harness) {
    harness.update_all(harness.keys("k", KEYS).into_iter().map(|key| (key, blind_put("value"))));
    harness.converge();
}

/// Asserts that all `N` owners hold the keys of [`fill`].
fn assert_filled<const N: usize>(harness: &Harness) {
    for node in harness.owners::<N>() {
        assert!((0..KEYS).all(|n| harness.stored(node, &format!("k{n}")) == ["value"]), "{node}");
    }
}

#[test]
fn node_that_is_evacuated_while_cut_off_delivers_its_writes_before_it_deletes_them() {
    let harness = Setup { nodes: 4, replace_after_ms: 3_000, ..Setup::eventual() }.start();
    let [a, ..] = harness.owners::<3>();
    let machine = harness.cluster.net.add_machine();
    fill(&harness);
    let cart = harness.new_caller(machine).eventual(harness.keyspace, "alice").via(a).w(1);
    harness.set_cut(machine, a, true);
    harness.set_isolated(a, true);
    harness.wait_for_evacuation(a);
    harness.add_sibling(&cart, "eggs");
    harness.refresh_map(&harness.caller);
    harness.add_sibling(&harness.key("alice"), "milk");
    // The node must not depend on anything in its memory.
    harness.power_cycle(a);
    let replica = harness.replica(a).unwrap().replica;
    harness.set_isolated(a, false);
    harness.wait_until("the replica is deleted", || harness.replica(a).is_none_or(|it| it.replica != replica));
    harness.settle();
    harness.converge();
    assert!(harness.owners::<3>().iter().all(|&node| harness.stored(node, "alice") == ["eggs", "milk"]));
    assert_filled::<3>(&harness);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn move_whose_newcomer_dies_loses_nothing_and_goes_to_another_node() {
    for phases in [(Phase::Established, Phase::Copying), (Phase::Stopped, Phase::CatchingUp)] {
        let harness = Setup { nodes: 5, replace_after_ms: 3_000, ..Setup::eventual() }.start();
        let [leaver, ..] = harness.owners::<3>();
        fill(&harness);
        let newcomer = harness.drain(leaver);
        let has_got_there = || harness.phase(leaver).zip(harness.phase(newcomer)) == Some(phases);
        assert!(harness.run_until(TIMEOUT_MS, has_got_there), "{phases:?}");
        harness.kill(newcomer);
        assert!(harness.add_sibling(&harness.key("alice").strict(), "milk") >= 2);
        harness.wait_until("both have left", || !harness.is_owner(newcomer) && !harness.is_owner(leaver));
        harness.converge();
        assert_filled::<3>(&harness);
        harness.start(newcomer);
        assert_eq!(harness.values(&harness.key("alice")), ["milk"]);
        harness.verify();
    }
}

/// Returns a value that does not compress, so that a search of the files finds it.
fn noise(name: &str) -> String {
    (0..25).map(|n| format!("{:08x}", crc32c::crc32c(format!("{n}{name}").as_bytes()))).collect()
}

/// Flips a bit of the value of the key `name` in the tables of `node`.
fn corrupt(harness: &Harness, node: NodeId, name: &str) {
    let n = harness.machine(node);
    let value = noise(name);
    let disk = harness.cluster.nodes[n].disk();
    let part = &value.as_bytes()[..12];
    for path in disk.paths().into_iter().filter(|path| path.ends_with(".sst")) {
        if let Some(at) = disk.peek(&path).expect("a listed file").windows(part.len()).position(|bytes| bytes == part) {
            harness.cluster.mark_corrupt(n, &path);
            assert!(disk.flip_bit(&path, at as u64, 1));
        }
    }
    assert!(harness.cluster.nodes[n].is_corrupt(), "no table holds {name}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn corrupt_replica_is_rebuilt_and_keeps_its_readable_unreplicated_writes() {
    const UNREPLICATED: usize = 400;
    let limits = StoreLimits { memtable_bytes: 64 << 10, ..Setup::eventual().limits };
    let harness = Setup { limits, ..Setup::eventual() }.start();
    let [a, ..] = harness.owners::<3>();
    fill(&harness);
    harness.isolate(a);
    let names: Vec<String> = (0..UNREPLICATED).map(|n| format!("lonely{n}")).collect();
    for batch in names.chunks(20) {
        harness.update_all(batch.iter().map(|name| (harness.key(name).via(a).w(1), blind_put(&noise(name)))));
    }
    let old = harness.replica(a).unwrap();
    harness.sleep(1_000);
    harness.kill(a);
    corrupt(&harness, a, &names[0]);
    harness.start(a);
    let is_readable = |name: &&String| {
        let key = harness.key(name).via(a).r(1).timeout_ms(20);
        harness.run(async move { key.get().await }).is_ok()
    };
    let readable: Vec<&String> = names.iter().filter(is_readable).collect();
    assert!((UNREPLICATED / 2..UNREPLICATED).contains(&readable.len()), "{} keys are readable", readable.len());
    harness.set_isolated(a, false);
    harness.wait_until("the replica is new", || harness.replica(a).is_some_and(|new| new.replica != old.replica));
    harness.settle();
    harness.converge();
    assert_ne!(harness.replica(a).unwrap().actor, old.actor);
    for node in harness.owners::<3>() {
        let lost: Vec<_> = readable.iter().filter(|name| harness.stored(node, name) != [noise(name)]).collect();
        assert!(lost.is_empty(), "{node} lacks {lost:?}");
    }
    assert_filled::<3>(&harness);
    harness.verify();
}

#[test]
fn replica_count_goes_from_one_to_three_and_back_under_writes() {
    let harness = Setup { owners: 1, ..Setup::eventual() }.start();
    fill(&harness);
    let mut written = 0;
    for replicas in [3, 1] {
        harness.admin(Command::AlterKeyspace { name: NAME.into(), replicas, whole_pool: true });
        let serving = || (1..=3).filter(|&node| harness.phase(NodeId(node)) == Some(Phase::Established)).count();
        let is_done = || [serving(), harness.shard().replicas.len()] == [usize::from(replicas); 2];
        while written < 1_000 && !is_done() {
            harness.add_sibling(&harness.key(&format!("during{written}")).w(1), "value");
            harness.sleep(50);
            written += 1;
        }
        harness.settle();
        harness.converge();
        for node in harness.shard().stores().map(|store| store.node) {
            assert_eq!(harness.replica(node).unwrap().objects, (KEYS + written) as u64);
        }
        // The default W follows the replica count.
        harness.refresh_map(&harness.caller);
        assert!(harness.replace(&harness.key("k0"), Some("value")) > replicas / 2);
    }
    assert_filled::<1>(&harness);
    harness.verify();
}

#[test]
fn replacing_each_machine_once_the_previous_is_ready_leaves_a_read_quorum() {
    let harness = Setup { replace_after_ms: 20_000, ..Setup::eventual() }.start();
    let key = harness.key("alice");
    harness.add_sibling(&key, "milk");
    for n in 0..3 {
        harness.cluster.wipe(n);
        harness.cluster.start(n);
        harness.wait_until("the node is ready", || harness.cluster.is_ready(n));
        let shard = harness.shard();
        let past = harness.cluster.map().past_owners(shard.id).to_vec();
        assert!(past.iter().flat_map(|past| &past.members).all(|&member| shard.has_removed(member)), "{past:?}");
    }
    assert_eq!(harness.values(&key), ["milk"]);
    harness.cluster.clear();
}
