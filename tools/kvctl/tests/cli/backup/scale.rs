//! Backups of many shards, and by several processes.

use ringkv::KeyRange;
use ringkv::internal::ClientExt;
use ringkv_testbed::wait_until;
use ringkv_wire::ids::StoreId;

use super::location::{Location, parse};
use crate::harness::Cluster;

fn fill(cluster: &Cluster, keys: usize) {
    let client = cluster.client();
    for first in (0..keys).step_by(50_000) {
        client.put_many((first..keys.min(first + 50_000)).map(|key| (format!("{key:06}"), "old"))).wait().unwrap();
    }
}

#[test]
fn killed_part_resumes_on_its_snapshot_across_a_split() {
    const KEYS: usize = 500;
    let cluster = Cluster::founded(1, "");
    fill(&cluster, KEYS);
    let location = Location::under(cluster.dir());
    let create = location.begin(&cluster, "");
    // The second part blocks when it looks for the file of its third unit, because that is a pipe.
    let units = location.dir.join(format!("data/{}_units", create.rsplit(' ').next().unwrap()));
    std::fs::create_dir_all(&units).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, units.join("s1.6"), 0o600.into()).unwrap();
    let start = |part| location.command(&cluster, &format!("{create} --jobs 1 --part {part}/2")).spawn().unwrap();
    let mut second = start(2);
    wait_until("two units are written", || units.join("s1.5").exists());
    second.kill().unwrap();
    second.wait().unwrap();
    std::fs::remove_file(units.join("s1.6")).unwrap();

    cluster.ok("shard split s1.6");
    cluster.client().delete_range("0").wait().unwrap();
    let parts = [1, 2].map(start).map(|part| parse(part.wait_with_output().unwrap(), 0)["read_shards"].clone());
    assert_eq!(parts, [4, 2]);
    assert_eq!(location.json(&cluster, "restore --keyspace default")["level"], "snapshot");
    let keys = cluster.client().scan(KeyRange::all()).map(|row| row.unwrap().key);
    assert!(keys.eq((0..KEYS).map(|key| format!("{key:06}"))));
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backup_of_1024_shards_needs_four_requests_for_each() {
    let mut cluster = Cluster::new(1, 4);
    cluster.start(1);
    cluster.ok("cluster init --nodes 1 --shards 1024");
    cluster.wait("status", 0, |_| true);
    fill(&cluster, 300_000);
    let client = cluster.client();
    let of_store = |store, name: &str| {
        let status = client.store_status(StoreId::new(1, store)).wait().unwrap();
        serde_json::from_str::<serde_json::Value>(&status).unwrap()["counters"][name].as_u64().unwrap()
    };
    let count = || ["requests", "holds"].map(|name| (0..4).map(|store| of_store(store, name)).sum::<u64>());
    let location = Location::under(cluster.dir());
    let mut requests = 0;
    // On a loaded machine a hold can expire, and the next round repeats the snapshot's requests.
    wait_until("a backup has taken its snapshot in one round", || {
        let before = count();
        let backup = location.json(&cluster, "create --full");
        let after = count();
        assert_eq!(backup["keys"], 300_000);
        requests = after[0] - before[0];
        backup["level"] == "snapshot" && after[1] - before[1] == 1024
    });
    println!("the backup needed {requests} requests");
    // Each shard gets a probe, a hold, a resume and a scan.
    assert!((4096..4300).contains(&requests));
}
