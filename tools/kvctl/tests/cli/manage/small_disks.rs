//! Nodes on small file systems: dead data is freed, and the placement follows the free space.

use std::ops::Range;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use ringkv::blocking::Client;
use ringkv_testbed::{Tmpfs, eventually, wait_until};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::Routing;
use tempfile::TempDir;

use crate::harness::{Cluster, column};

const SHARDS: u32 = 16;
const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 64 << 10;
const VALUES_PER_MIB: u64 = MIB / VALUE_BYTES;
const CACHE_TTL: Duration = Duration::from_secs(2);
/// The number of values that the cache gets per TTL, which makes 4 MiB of live data.
const CACHE_VALUES: u32 = 64;
/// A put that gets no space within this time counts as refused.
const PUT_TIMEOUT: Duration = Duration::from_secs(20);

/// A cluster, each of whose nodes has its own tmpfs.
struct SmallDisks {
    client: Client,
    // The nodes must end before their file systems are unmounted, so the order of these fields matters.
    cluster: Cluster,
    disks: Vec<Tmpfs<PathBuf>>,
    _dir: TempDir,
}

impl SmallDisks {
    /// Returns `None` without the permission to mount.
    fn start(nodes: u32, mib: u32) -> Option<SmallDisks> {
        let dir = tempfile::tempdir().unwrap();
        let mut disks = Vec::new();
        let mut cluster = Cluster::new(nodes, 1);
        cluster.set_config("[gossip]\ninterval_ms = 100\n[store]\nmemtable_mib = 4\n").unwrap();
        for node in 1..=nodes {
            // The log is beside the data directory, and thus not on the tmpfs.
            let data_dir = dir.path().join(format!("db{node}"));
            std::fs::create_dir(&data_dir).unwrap();
            disks.push(Tmpfs::mount(data_dir.clone(), mib)?);
            std::fs::set_permissions(&data_dir, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
            cluster.node_mut(node).data_dir = data_dir;
            cluster.start(node);
        }
        cluster.ok(&format!("cluster init --nodes {nodes} --shards {SHARDS}"));
        cluster.wait("status", 0, |_| true);
        let client = cluster.client_builder().call_timeout(PUT_TIMEOUT).connect_blocking().unwrap();
        Some(SmallDisks { client, cluster, disks, _dir: dir })
    }

    fn used_bytes(&self, node: u32) -> u64 {
        let stats = rustix::fs::statvfs(self.disks[node as usize - 1].path()).unwrap();
        (stats.f_blocks - stats.f_bfree) * stats.f_frsize
    }

    fn put_large(&self, key: String) -> Result<(), ringkv::Error> {
        self.client.put(key, random_value()).wait().map(drop)
    }

    /// Writes `mib` MiB under keys that start with `prefix`.
    fn fill(&self, prefix: &str, mib: u64) {
        (0..mib * VALUES_PER_MIB).for_each(|n| eventually(|| self.put_large(format!("{prefix}{n}"))));
    }

    fn put_all(&self, keys: &[String]) -> Result<(), String> {
        let result = keys.iter().try_for_each(|key| self.client.put(key.clone(), "value").wait().map(drop));
        result.map_err(|error| format!("{error}\n{}", self.describe()))
    }

    /// Writes new keys to the cache for one TTL per period. Returns the highest disk use of `db1` and `db2`.
    fn write_cache(&self, periods: Range<u32>) -> u64 {
        let cache = self.client.lww("cache").wait().unwrap();
        let mut peak_bytes = 0;
        for n in periods.start * CACHE_VALUES..periods.end * CACHE_VALUES {
            eventually(|| cache.put(format!("page{n}"), random_value()).ttl(CACHE_TTL).wait());
            peak_bytes = peak_bytes.max(self.used_bytes(1)).max(self.used_bytes(2));
            sleep(CACHE_TTL / CACHE_VALUES);
        }
        peak_bytes
    }

    fn describe(&self) -> String {
        self.cluster.run("status").stdout + &self.cluster.run("moves").stdout
    }
}

/// Returns 24 keys of the default keyspace that do not share a shard with the tag `{large}`.
fn other_keys() -> Vec<String> {
    let shard = |key: &str| Routing::HashTag.position(KeyspaceId(1), key.as_bytes()).0 >> (32 - SHARDS.ilog2());
    (0..).map(|n| format!("other{n}")).filter(|key| shard(key) != shard("{large}")).take(24).collect()
}

/// Returns a value that does not compress.
fn random_value() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES as usize];
    rand::fill(&mut value[..]);
    value
}

#[test]
#[ignore = "run by .ci/long processes"]
fn expired_cache_values_fill_no_disk_while_a_node_is_down() {
    let Some(mut nodes) = SmallDisks::start(3, 100) else { return };
    let keys = other_keys();
    nodes.cluster.ok("keyspace create cache --mode eventual --resolve lww --shards 4");
    nodes.cluster.wait("status", 0, |status| status["summary"]["available"] == SHARDS + 4);
    let empty_bytes = nodes.used_bytes(1);
    let all_up_bytes = nodes.write_cache(0..10) - empty_bytes;

    nodes.cluster.kill(3);
    let one_down_bytes = nodes.write_cache(10..20) - empty_bytes;
    let ratio = one_down_bytes as f64 / all_up_bytes as f64;
    println!("cache: {all_up_bytes} bytes with all nodes, {one_down_bytes} without one; ratio {ratio:.2}");
    // The outage sees 120 MiB in all, which is more than a disk holds.
    nodes.write_cache(20..40);
    eventually(|| nodes.put_all(&keys));

    nodes.cluster.start(3);
    nodes.cluster.wait("compact", 0, |_| (1..=3).all(|node| nodes.used_bytes(node) < 40 * MIB));
    nodes.cluster.wait("status", 0, |_| true);
}

#[test]
#[ignore = "run by .ci/long processes"]
fn tag_that_fills_three_of_six_nodes_stops_no_other_shard() {
    let Some(nodes) = SmallDisks::start(6, 100) else { return };
    let keys = other_keys();
    nodes.fill("small", 4);
    nodes.fill("{large}", 50);
    let mut further_keys = (0..50 * VALUES_PER_MIB).map(|n| format!("{{large}}further{n}"));
    assert!(further_keys.any(|key| nodes.put_large(key).is_err()), "the tag must outgrow the disks");
    wait_until("three disks are nearly full", || (1..=6).filter(|&it| nodes.used_bytes(it) > 70 * MIB).count() == 3);

    // The tag takes any space that becomes free, so the other keys need other nodes.
    eventually(|| {
        let _refused_key = further_keys.find(|key| nodes.put_large(key.clone()).is_err());
        nodes.put_all(&keys)
    });
    wait_until("the moves end", || {
        let moves = nodes.cluster.run("moves --json").json();
        moves["moves"] == 0 && column(&moves["running"], "shard").is_empty()
    });
    let replicas = column(&nodes.cluster.json("node list")["nodes"], "replicas");
    assert_eq!(replicas.iter().filter(|count| **count == 1).count(), 3, "{}", nodes.describe());
    nodes.put_all(&keys).unwrap();
    assert!(nodes.client.get("{large}0").wait().unwrap().is_some());
}

#[test]
#[ignore = "run by .ci/long processes"]
fn small_shards_are_rebuilt_on_nodes_that_have_no_room_for_the_largest() {
    let Some(mut nodes) = SmallDisks::start(4, 236) else { return };
    nodes.fill("small", 16);
    nodes.fill("{large}", 100);
    // Each survivor has about 100 MiB free. Beside the reserve, that is too little for a shard of the tag's size.
    let has_tag = |node: &u32| nodes.used_bytes(*node) > 115 * MIB;
    wait_until("three nodes hold the tag", || (1..=4).filter(has_tag).count() == 3);
    let victim = (1..=4).find(|node| !has_tag(node)).unwrap();
    let replicas = column(&nodes.cluster.json("node list")["nodes"], "replicas");
    assert_eq!(replicas, [12; 4]);

    nodes.cluster.kill(victim);
    nodes.cluster.ok("cluster settings --replace-after 2s");
    nodes.cluster.wait_for_replicas(&[1, 2, 3, 4].map(|node| if node == victim { 0 } else { 16 }));
    let keys = other_keys();
    eventually(|| nodes.put_all(&keys));
    for n in 0..16 * VALUES_PER_MIB {
        assert!(nodes.client.get(format!("small{n}")).wait().unwrap().is_some());
    }
}
