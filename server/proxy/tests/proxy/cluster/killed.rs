//! Kills a node during writes. Every error must report its outcome, and no acknowledged write may be lost.

use crate::harness::Proxy;
use redis::{Commands, Connection};
use ringkv_testbed::{Cluster, eventually, fresh_program, wait_until};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// The values that a key may have: the last acknowledged one, and later ones whose outcome is unknown.
#[derive(Default)]
struct KeyState {
    acknowledged: u64,
    unknown: Vec<u64>,
}

/// The state that the writers share with the test.
#[derive(Default)]
struct Progress {
    acknowledged: AtomicU64,
    is_done: AtomicBool,
}

/// Writes increasing numbers to this writer's own keys until the test is done.
///
/// Returns the state of each key, and the numbers of `NOTAPPLIED` and `UNKNOWN` errors.
fn write(mut connection: Connection, writer: usize, progress: &Progress) -> (BTreeMap<String, KeyState>, [usize; 2]) {
    let mut known = BTreeMap::<String, KeyState>::new();
    let mut errors = [0; 2];
    for number in 1.. {
        if progress.is_done.load(SeqCst) {
            break;
        }
        let key = format!("w{writer}:{}", number % 50);
        let known = known.entry(key.clone()).or_default();
        let set: redis::RedisResult<()> = connection.set(&key, number);
        progress.acknowledged.fetch_add(set.is_ok().into(), SeqCst);
        match set.as_ref().map_err(|error| error.code()) {
            Ok(()) => *known = KeyState { acknowledged: number, unknown: Vec::new() },
            Err(Some("NOTAPPLIED")) => errors[0] += 1,
            Err(Some("UNKNOWN")) => {
                errors[1] += 1;
                known.unknown.push(number);
            }
            Err(other) => panic!("error is neither NOTAPPLIED nor UNKNOWN: {other:?} {set:?}"),
        }
    }
    (known, errors)
}

#[test]
#[ignore = "run by .ci/slow"]
fn no_acknowledged_write_is_lost_when_a_node_is_killed() {
    let kvnode = fresh_program("kvnode", env!("CARGO_BIN_EXE_kvproxy"));
    let mut cluster = Cluster::new(kvnode, tempfile::tempdir().unwrap(), 3).unwrap();
    cluster.start_all().unwrap();
    cluster.found(Default::default()).unwrap();
    // Use a short timeout, so that some calls fail during the leader election.
    let proxy = Proxy::for_cluster(&[cluster.node(1).address.to_string()], &["--timeout-ms", "400"]);
    let progress = Arc::new(Progress::default());
    let spawn_writer = |writer| {
        let connection = proxy.connect_library();
        let progress = progress.clone();
        std::thread::spawn(move || write(connection, writer, &progress))
    };
    let writers: Vec<_> = (0..8).map(spawn_writer).collect();
    let wait_for_writes = || {
        let goal = progress.acknowledged.load(SeqCst) + 200;
        wait_until("200 more writes are acknowledged", || progress.acknowledged.load(SeqCst) >= goal);
    };
    wait_for_writes();
    cluster.kill(1);
    wait_for_writes();
    cluster.start(1).unwrap();
    cluster.process(1).wait_for_log("all stores are open");
    wait_for_writes();
    progress.is_done.store(true, SeqCst);
    let results: Vec<_> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
    let errors = results.iter().fold([0; 2], |sum, (_, errors)| [sum[0] + errors[0], sum[1] + errors[1]]);
    let written = results.iter().flat_map(|(known, _)| known.values()).filter(|known| known.acknowledged > 0).count();
    println!("{written} keys written; {} NOTAPPLIED errors, {} UNKNOWN errors", errors[0], errors[1]);
    assert!(written > 100, "only {written} keys were written");
    let mut connection = proxy.connect_library();
    for (key, known) in results.iter().flat_map(|(known, _)| known) {
        let value: Option<u64> = eventually(|| connection.get(key));
        let value = value.unwrap_or(0);
        let allowed = value == known.acknowledged || known.unknown.contains(&value);
        assert!(
            allowed,
            "{key} is {value}; acknowledged: {}, outcome unknown: {:?}",
            known.acknowledged, known.unknown
        );
    }
}
