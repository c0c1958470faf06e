//! Kills a node during writes. Every error must report its outcome, and no acknowledged write may be lost.

use crate::harness::cluster::Cluster;
use redis::{Commands, Connection};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The values that a key may have: the last acknowledged one, and later ones whose outcome is unknown.
#[derive(Default)]
struct KeyState {
    acknowledged: u64,
    unknown: Vec<u64>,
}

fn connect(proxy: SocketAddr) -> Connection {
    redis::Client::open(format!("redis://{proxy}")).unwrap().get_connection().unwrap()
}

/// Writes increasing numbers to this writer's own keys until `deadline`.
///
/// Returns the state of each key, and the numbers of `NOTAPPLIED` and `UNKNOWN` errors.
fn write(proxy: SocketAddr, writer: usize, deadline: Instant) -> (BTreeMap<String, KeyState>, [usize; 2]) {
    let (mut connection, mut known, mut errors) = (connect(proxy), BTreeMap::<String, KeyState>::new(), [0; 2]);
    for number in 1.. {
        if Instant::now() >= deadline {
            break;
        }
        let key = format!("w{writer}:{}", number % 50);
        let known = known.entry(key.clone()).or_default();
        let set: redis::RedisResult<()> = connection.set(&key, number);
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
fn no_acknowledged_write_is_lost_when_a_node_is_killed() {
    let mut cluster = Cluster::start();
    // Use a short timeout, so that some calls fail during the leader election.
    let proxy = cluster.proxy(&["--timeout-ms", "400"]);
    let (address, deadline) = (proxy.address, Instant::now() + Duration::from_secs(4));
    let writers: Vec<_> = (0..8).map(|writer| std::thread::spawn(move || write(address, writer, deadline))).collect();
    std::thread::sleep(Duration::from_millis(1200));
    cluster.kill(0);
    std::thread::sleep(Duration::from_millis(1500));
    cluster.restart(0);
    let results: Vec<_> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
    let errors = results.iter().fold([0; 2], |sum, (_, errors)| [sum[0] + errors[0], sum[1] + errors[1]]);
    let written = results.iter().flat_map(|(known, _)| known.values()).filter(|known| known.acknowledged > 0).count();
    println!("{written} keys written; {} NOTAPPLIED errors, {} UNKNOWN errors", errors[0], errors[1]);
    assert!(written > 100, "only {written} keys were written");
    let mut connection = connect(address);
    for (key, known) in results.iter().flat_map(|(known, _)| known) {
        let value: Option<u64> = std::iter::repeat_with(|| connection.get(key)).take(50).find_map(Result::ok).unwrap();
        let value = value.unwrap_or(0);
        let allowed = value == known.acknowledged || known.unknown.contains(&value);
        assert!(
            allowed,
            "{key} is {value}; acknowledged: {}, outcome unknown: {:?}",
            known.acknowledged, known.unknown
        );
    }
}
