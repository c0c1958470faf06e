//! Tests on real processes of edits to a node's settings, and of the shard count.

use crate::nodes::{Cluster, ClusterSpec, RawClient, TEST_TIMEOUT};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

const KEYS: usize = 40;

/// Returns a cluster that has not been started, and whose configuration file holds all of its settings.
fn planned_cluster(stores: u16, pools_and_keyspaces: &str) -> Cluster {
    let mut cluster = Cluster::plan(ClusterSpec { stores, settings_as_flags: false, ..ClusterSpec::default() });
    cluster.spec.extra_config = members(&cluster) + pools_and_keyspaces;
    cluster
}

fn members(cluster: &Cluster) -> String {
    let member = |id| {
        format!("[[member]]\nid = {id}\nstores = {}\naddress = \"{}\"\n", cluster.spec.stores, cluster.address(id))
    };
    (1..=3).map(member).collect()
}

const TWO_POOLS: &str = "[[pool]]\nid = 1\nreplicas = 1\nshard_bits = 3\n\
                         [[pool]]\nid = 2\nreplicas = 3\nshard_bits = 0\n\
                         [[keyspace]]\nid = 1\nname = \"default\"\npool = 1\n\
                         [[keyspace]]\nid = 5\nname = \"users\"\npool = 2\n";

fn boot_all(cluster: &mut Cluster) {
    (1..=3).for_each(|node| cluster.boot(node, None));
}

fn kill_all(cluster: &mut Cluster) {
    (1..=3).for_each(|node| cluster.kill(node));
}

/// Starts the cluster, writes the keys and stops it.
fn fill(cluster: &mut Cluster) {
    boot_all(cluster);
    let mut client = RawClient::new(cluster, 1);
    for n in 0..KEYS {
        client.put(format!("key{n}").as_bytes(), format!("value{n}").as_bytes(), None);
    }
    kill_all(cluster);
}

/// Starts the cluster and checks that it serves every key.
fn boot_and_verify(cluster: &mut Cluster) -> RawClient {
    boot_all(cluster);
    let mut client = RawClient::new(cluster, 2);
    for n in 0..KEYS {
        assert_eq!(client.get(format!("key{n}").as_bytes(), None), Some(format!("value{n}").into()));
    }
    client
}

/// Runs a node that must refuse to start, and returns its exit code and log.
fn refusal(cluster: &Cluster, node: u32) -> (Option<i32>, String) {
    let mut child = cluster.command(node, None).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let start = Instant::now();
    while child.try_wait().unwrap().is_none() && start.elapsed() < TEST_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
    // This closes standard input, which stops a node that did start.
    let output = child.wait_with_output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Returns the checksum of every file under `dir`, apart from the lock file, which holds a process ID.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut files = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(checksums(&path));
        } else if !path.ends_with("LOCK") {
            files.insert(path.clone(), ringkv_wire::checksum(&std::fs::read(path).unwrap()));
        }
    }
    files
}

#[test]
fn raising_the_replica_count_is_refused_and_the_keys_stay_readable() {
    let mut cluster = Cluster::plan(ClusterSpec { replicas: 1, shard_bits: 4, ..ClusterSpec::default() });
    fill(&mut cluster);
    cluster.spec.replicas = 3;
    for node in 1..=3 {
        let (code, log) = refusal(&cluster, node);
        assert_eq!(code, Some(3), "{log}");
        assert!(log.contains("pool 1 replicas was 1 and is now 3") && log.contains("restore the old"), "{log}");
    }
    cluster.spec.replicas = 1;
    boot_and_verify(&mut cluster);
}

#[test]
fn every_edit_that_could_hide_keys_is_refused_and_writes_nothing() {
    let mut cluster = planned_cluster(1, TWO_POOLS);
    fill(&mut cluster);
    let (original, files) = (cluster.spec.extra_config.clone(), checksums(&cluster.data_dir(1)));
    let edit = |old: &str, new: &str| original.replacen(old, new, 1);
    let append = |text: &str| original.clone() + text;
    let member_3 = format!("[[member]]\nid = 3\nstores = 1\naddress = \"{}\"\n", cluster.address(3));
    let swapped_names = edit("\"users\"", "\"default\"").replacen("\"default\"", "\"users\"", 1);
    for (config, exit_code, expected) in [
        (edit("replicas = 3", "replicas = 2"), 3, "pool 2 replicas was 3 and is now 2"),
        (edit("shard_bits = 3", "shard_bits = 4"), 3, "pool 1 shard_bits was 3 and is now 4"),
        (edit(&member_3, ""), 3, "member IDs was [1, 2, 3] and is now [1, 2]"),
        (append(&member_3.replace("id = 3", "id = 4")), 3, "member IDs was [1, 2, 3] and is now [1, 2, 3, 4]"),
        (TWO_POOLS.to_owned(), 3, "member IDs was [1, 2, 3] and is now [1]"),
        (edit("id = 1\nstores = 1", "id = 1\nstores = 2"), 3, "a node with 1 stores"),
        (edit("id = 2\nstores = 1", "id = 2\nstores = 2"), 3, "member 2 stores was 1 and is now 2"),
        (edit("id = 2\n", "id = 2\nweight = 200\n"), 3, "member 2 weight was 100 and is now 200"),
        (edit("id = 2\n", "id = 2\nrack = \"b\"\n"), 3, "member 2 rack was \"\" and is now \"b\""),
        (append("[[pool]]\nid = 3\nreplicas = 1\n"), 3, "pool IDs was [1, 2] and is now [1, 2, 3]"),
        (edit("id = 5", "id = 6"), 3, "keyspace 5 name was \"users\" and is now missing"),
        (swapped_names, 3, "keyspace 1 name was \"default\" and is now \"users\""),
        (edit("pool = 1", "pool = 2"), 3, "keyspace 1 pool was 1 and is now 2"),
        (append("routing = \"hashtag\"\n"), 3, "keyspace 5 routing was \"whole\" and is now \"hashtag\""),
        (append("[[keyspace]]\nid = 2\nname = \"users\"\npool = 1\n"), 2, "keyspace name users is listed twice"),
    ] {
        cluster.spec.extra_config = config;
        let (code, log) = refusal(&cluster, 1);
        assert!(code == Some(exit_code) && log.contains(expected), "{expected}: exit code {code:?}: {log}");
    }
    assert_eq!(checksums(&cluster.data_dir(1)), files);
    cluster.spec.extra_config = original;
    boot_and_verify(&mut cluster);
}

#[test]
fn addresses_may_change_and_keyspaces_may_be_added() {
    let mut cluster = planned_cluster(1, TWO_POOLS);
    fill(&mut cluster);
    cluster.change_addresses();
    // Without `shard_bits`, pool 1 keeps its 8 shards, although the default is 32.
    let kept = members(&cluster) + &TWO_POOLS.replace("shard_bits = 3\n", "");
    cluster.spec.extra_config = kept.clone() + "[[keyspace]]\nid = 2\nname = \"orders\"\npool = 1\n";
    let map = boot_and_verify(&mut cluster).map;
    assert_eq!((map.keyspaces.len(), map.pools[0].shard_bits), (3, 3));
    kill_all(&mut cluster);
    // The new keyspace may hold keys by now.
    cluster.spec.extra_config = kept;
    let (code, log) = refusal(&cluster, 1);
    assert!(code == Some(3) && log.contains("keyspace 2 name was \"orders\" and is now missing"), "{log}");
}

#[test]
fn too_many_shards_are_refused_before_the_directory_is_created() {
    let cluster = Cluster::plan(ClusterSpec { shard_bits: 12, ..ClusterSpec::default() });
    let (code, log) = refusal(&cluster, 1);
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("heartbeats") && log.contains("at most shard_bits = 8 (256 shards)"), "{log}");
    assert!(!cluster.data_dir(1).exists());
}

#[test]
fn default_shard_count_follows_the_number_of_stores() {
    let mut cluster = planned_cluster(3, "");
    cluster.boot(1, None);
    assert_eq!(RawClient::new(&cluster, 1).map.shards.len(), 32);
}
