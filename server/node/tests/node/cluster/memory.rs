//! Tests on real processes of the memory budget and of warm caches. `.ci/memory-limit` runs the budget at full size.

use super::nodes::{Cluster, ClusterSpec};
use super::raw::RawClient;
use ringkv::blocking::Client;
use ringkv::internal::per_key;
use ringkv::{KeyRange, ReadLevel};
use ringkv_testbed::{eventually, wait_for};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::StoreId;
use ringkv_wire::limits::{FRAME_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::msg::query::{Query, QueryKind, QueryRequest};
use ringkv_wire::msg::watch::PollRequest;
use ringkv_wire::store_status::StoreStatus;
use std::io::Write;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// Returns `bytes` bytes that depend on `seed` and do not compress.
pub fn incompressible(seed: usize, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    rand::Rng::fill_bytes(&mut <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(seed as u64), &mut value);
    value
}

/// Waits for the status of the node's first store.
pub fn status(cluster: &Cluster, node: u32) -> StoreStatus {
    eventually(|| cluster.status(node).ok_or("no status"))
}

fn load(client: &Client, keys: usize, value_bytes: usize) {
    let values: Vec<_> = (0..7).map(|n| incompressible(n, value_bytes)).collect();
    for first in (0..keys).step_by(50) {
        let pairs = || (first..first + 50).map(|n| (format!("k{n}"), values[n % 7].clone()));
        eventually(|| client.put_many(pairs()).wait().map(drop));
    }
}

fn small_node(memory: &'static str) -> Cluster {
    Cluster::start(ClusterSpec { nodes: 1, replicas: 1, shards: 4, memory, store: "", ..ClusterSpec::default() })
}

#[test]
#[ignore = "run by .ci/slow"]
fn node_stays_within_its_budget_under_more_data_and_the_largest_values() {
    let cluster = small_node("256MiB");
    load(&cluster.client(), 6_000, 32 << 10);
    let value = incompressible(0, VALUE_BYTES_MAX);
    std::thread::scope(|scope| {
        for key in (0..4).map(|n| format!("large{n}")) {
            let client = cluster.client();
            let value = &value;
            scope.spawn(move || {
                eventually(|| client.put(key.clone(), value.clone()).wait());
                assert!(eventually(|| client.get(key.clone()).wait()).is_some_and(|found| found[..] == value[..]));
            });
        }
    });
    let memory = status(&cluster, 1).node_memory.unwrap();
    let budget = memory.budget_bytes;
    let peak = memory.peak_resident_bytes.unwrap();
    assert_eq!(budget, 256 * MIB);
    // The margin allows for a busy machine, on which the node notices its growth late.
    assert!(peak <= budget / 100 * 140, "the node used {} MiB", peak / MIB);
}

#[test]
#[ignore = "run by .ci/slow"]
fn stalled_sender_does_not_block_large_writes_for_good() {
    let cluster = small_node("128MiB");
    let mut message = Vec::new();
    let value = vec![7; 1 << 20];
    frame::encode(Kind::Write, 1, &vec![0; VALUE_BYTES_MAX], &mut message);
    let mut stalled = eventually(|| RawClient::new(&cluster).connect(StoreId::new(1, 0)));
    stalled.stream.write_all(&message[..2 * FRAME_BYTES_MAX]).unwrap();
    let client = cluster.client();
    eventually(|| client.put("large", value.clone()).wait());
    let closed = || status(&cluster, 1).counters["stalled_clients_closed"];
    eventually(|| if closed() > 0 { Ok(()) } else { Err("the stalled connection is open") });
}

#[test]
fn watcher_that_never_reads_gets_few_replies() {
    const POLLS: u64 = 2_000;
    let cluster = small_node("256MiB");
    let client = cluster.client();
    client.set_watch_retention("default", Some(Duration::from_secs(3600))).wait().unwrap();
    let mut watch = client.watch(KeyRange::key("key")).wait().unwrap();
    for _ in 0..4 {
        client.put("key", vec![7; 1 << 20]).wait().unwrap();
    }

    // This connection asks for 2 GiB, and reads nothing.
    let raw = RawClient::new(&cluster);
    let keyspace = cluster.map().keyspaces.remove(0);
    let header = raw.header(b"key");
    let mut payload = Vec::new();
    let mut body = Vec::new();
    let since_epoch = keyspace.watch.unwrap().since_epoch;
    PollRequest { since_epoch, from: 0, may_wait: true, range: KeyRange::all() }.encode(&mut payload);
    let query = Query { shard: header.shard, keyspace: keyspace.id, kind: QueryKind::Watch, payload: payload.into() };
    QueryRequest { header, level: ReadLevel::Linearizable, min_index: 0, query }.encode(&mut body);
    let mut stalled = raw.connect(StoreId::new(1, 0)).unwrap();
    for id in 1..=POLLS {
        stalled.send(Kind::Query, id, &body).unwrap();
    }
    let counter = |name: &str| status(&cluster, 1).counters[name];
    eventually(|| (counter("watch_polls") + counter("rejected") >= POLLS).ok_or("polls are waiting"));
    assert!(counter("watch_polls") < 100, "only the socket buffers and one backlog may hold replies");

    // A watch that was not read in the meantime has fetched nothing ahead, and has lost nothing.
    (0..4).for_each(|_| assert_eq!(watch.next_batch().wait().unwrap().events.len(), 1));
}

/// Returns the minor page faults of the page pool's thread in process `pid`.
fn page_pool_faults(pid: u32) -> Option<u64> {
    std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().find_map(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
        stat.split_once("(page-pool)")?.1.split_whitespace().nth(7)?.parse().ok()
    })
}

#[test]
fn page_pool_touches_memory_only_once_the_memtables_grow() {
    let mut cluster = small_node("256MiB");
    let pid = cluster.process(1).pid();
    let faults = || eventually(|| page_pool_faults(pid).ok_or("the node has no page pool"));
    // The smallest reserve has more than 1 MiB in small pages.
    let pages = MIB / rustix::param::page_size() as u64;
    load(&cluster.client(), 50, 100);
    assert!(faults() < pages);
    load(&cluster.client(), 300, 4_000);
    wait_for(faults, |&faults| faults > pages);
}

#[test]
fn too_small_a_budget_is_refused() {
    let mut cluster = Cluster::plan(ClusterSpec { memory: "100MiB", ..ClusterSpec::default() });
    cluster.boot(1);
    assert_eq!(cluster.wait_for_exit(1), Some(2));
    cluster.wait_for_log(1, "needs 128 MiB; raise --memory");
    assert!(!cluster.data_dir(1).exists());
}

#[test]
#[ignore = "run by .ci/slow"]
fn gets_need_no_disk_after_a_load_a_failover_and_a_restart() {
    let keys = 3_000;
    let value_bytes = 1_300;
    let mut cluster =
        Cluster::start(ClusterSpec { store: "memtable_mib = 1\nsegment_mib = 4", ..ClusterSpec::default() });
    let client = cluster.client();
    load(&client, keys, value_bytes);
    cluster.kill(1);
    let names = || (0..keys).map(|n| format!("k{n}"));
    eventually(|| {
        per_key(client.get_many(names()).wait())
            .into_iter()
            .try_for_each(|result| result.map(|found| assert!(found.is_some())))
    });
    let survivors = [2, 3].map(|node| status(&cluster, node));
    let sum = |name: &str| survivors.iter().map(|status| status.counters[name]).sum::<u64>();
    assert!(sum("reads") >= keys as u64 && survivors.iter().any(|status| status.engine["table_bytes"] > 0));
    // A follower that has just installed a snapshot may not be warm yet.
    assert!(sum("reads_from_disk") <= keys as u64 / 10);

    // Nobody reads from the restarted node, and it fills its cache nevertheless.
    cluster.kill(2);
    cluster.boot(2);
    let sizes = || ["cache_bytes", "table_bytes"].map(|name| status(&cluster, 2).engine[name]);
    wait_for(sizes, |&[cached, stored]| stored > 0 && cached > stored / 2);
}
