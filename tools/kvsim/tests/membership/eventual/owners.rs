//! Tests in which the owners of a shard change: evacuations, failed moves, rebuilds and other replica counts.

use super::harness::{NAME, Script, Setup, blind_put};
use crate::harness::TIMEOUT_MS;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;

const KEYS: usize = 50;

fn fill(script: &Script) {
    script.update_all(script.keys("k", KEYS).into_iter().map(|key| (key, blind_put("value"))));
    script.converge();
}

/// Asserts that all `N` owners hold the keys of [`fill`].
fn assert_filled<const N: usize>(script: &Script) {
    for node in script.owners::<N>() {
        assert!((0..KEYS).all(|n| script.stored(node, &format!("k{n}")) == ["value"]), "{node}");
    }
}

#[test]
fn node_that_is_evacuated_while_cut_off_delivers_its_writes_before_it_deletes_them() {
    let script = Setup { nodes: 4, replace_after_ms: 3_000, ..Setup::default() }.start();
    let ([a, ..], machine) = (script.owners::<3>(), script.cluster.net.add_machine());
    fill(&script);
    let cart = script.new_caller(machine).eventual(script.keyspace, "alice").via(a).w(1);
    script.set_cut(machine, a, true);
    script.set_isolated(a, true);
    script.wait_for_evacuation(a);
    script.put(&cart, "eggs");
    script.refresh_map(&script.caller);
    script.put(&script.key("alice"), "milk");
    // The node must not depend on anything in its memory.
    script.restart(a);
    let replica = script.replica(a).unwrap().replica;
    script.set_isolated(a, false);
    script.wait_until("the replica is deleted", || script.replica(a).is_none_or(|it| it.replica != replica));
    script.settle();
    script.converge();
    assert!(script.owners::<3>().iter().all(|&node| script.stored(node, "alice") == ["eggs", "milk"]));
    assert_filled::<3>(&script);
    script.verify();
}

#[test]
fn move_whose_newcomer_dies_loses_nothing_and_goes_to_another_node() {
    for phases in [(Phase::Established, Phase::Copying), (Phase::Stopped, Phase::CatchingUp)] {
        let script = Setup { nodes: 5, replace_after_ms: 3_000, ..Setup::default() }.start();
        let [leaver, ..] = script.owners::<3>();
        fill(&script);
        let newcomer = script.drain(leaver);
        let has_got_there = || script.phase(leaver).zip(script.phase(newcomer)) == Some(phases);
        assert!(script.run_until(TIMEOUT_MS, has_got_there), "{phases:?}");
        script.kill(newcomer);
        assert!(script.put(&script.key("alice").strict(), "milk") >= 2);
        script.wait_until("both have left", || !script.is_owner(newcomer) && !script.is_owner(leaver));
        script.converge();
        assert_filled::<3>(&script);
        script.start(newcomer);
        assert_eq!(script.values(&script.key("alice")), ["milk"]);
        script.verify();
    }
}

/// Returns a value that does not compress, so that a search of the files finds it.
fn noise(name: &str) -> String {
    (0..25).map(|n| format!("{:08x}", crc32c::crc32c(format!("{n}{name}").as_bytes()))).collect()
}

/// Flips a bit of the value of the key `name` in the tables of `node`.
fn corrupt(script: &Script, node: NodeId, name: &str) {
    let (n, value) = (script.machine(node), noise(name));
    let (disk, part) = (script.cluster.nodes[n].disk(), &value.as_bytes()[..12]);
    for path in disk.paths().into_iter().filter(|path| path.ends_with(".sst")) {
        if let Some(at) = disk.peek(&path).expect("a listed file").windows(part.len()).position(|bytes| bytes == part) {
            script.cluster.mark_corrupt(n, &path);
            assert!(disk.flip_bit(&path, at as u64, 1));
        }
    }
    assert!(script.cluster.nodes[n].corruption().tables, "no table holds {name}");
}

#[test]
fn corrupt_replica_is_rebuilt_and_keeps_its_readable_unreplicated_writes() {
    const UNREPLICATED: usize = 400;
    let limits = StoreLimits { memtable_bytes: 64 << 10, ..Setup::default().limits };
    let script = Setup { limits, ..Setup::default() }.start();
    let [a, ..] = script.owners::<3>();
    fill(&script);
    script.isolate(a);
    let names: Vec<String> = (0..UNREPLICATED).map(|n| format!("lonely{n}")).collect();
    for batch in names.chunks(20) {
        script.update_all(batch.iter().map(|name| (script.key(name).via(a).w(1), blind_put(&noise(name)))));
    }
    let old = script.replica(a).unwrap();
    script.sleep(1_000);
    script.kill(a);
    corrupt(&script, a, &names[0]);
    script.start(a);
    let is_readable = |name: &&String| {
        let key = script.key(name).via(a).r(1).timeout_ms(20);
        script.run(async move { key.get().await }).is_ok()
    };
    let readable: Vec<&String> = names.iter().filter(is_readable).collect();
    assert!((UNREPLICATED / 2..UNREPLICATED).contains(&readable.len()), "{} keys are readable", readable.len());
    script.set_isolated(a, false);
    script.wait_until("the replica is new", || script.replica(a).is_some_and(|new| new.replica != old.replica));
    script.settle();
    script.converge();
    assert_ne!(script.replica(a).unwrap().actor, old.actor);
    for node in script.owners::<3>() {
        let lost: Vec<_> = readable.iter().filter(|name| script.stored(node, name) != [noise(name)]).collect();
        assert!(lost.is_empty(), "{node} lacks {lost:?}");
    }
    assert_filled::<3>(&script);
    script.verify();
}

#[test]
fn replica_count_goes_from_one_to_three_and_back_under_writes() {
    let script = Setup { replicas: 1, ..Setup::default() }.start();
    fill(&script);
    let mut written = 0;
    for replicas in [3, 1] {
        script.admin(Command::AlterKeyspace { name: NAME.into(), replicas, whole_pool: true });
        let serving = || (1..=3).filter(|&node| script.phase(NodeId(node)) == Some(Phase::Established)).count();
        let is_done = || [serving(), script.shard().replicas.len()] == [usize::from(replicas); 2];
        while written < 1_000 && !is_done() {
            script.put(&script.key(&format!("during{written}")).w(1), "value");
            script.sleep(50);
            written += 1;
        }
        script.settle();
        script.converge();
        for node in script.shard().stores().map(|store| store.node) {
            assert_eq!(script.replica(node).unwrap().objects, (KEYS + written) as u64);
        }
        // The default W follows the replica count.
        script.refresh_map(&script.caller);
        assert!(script.replace(&script.key("k0"), Some("value")) > replicas / 2);
    }
    assert_filled::<1>(&script);
    script.verify();
}
