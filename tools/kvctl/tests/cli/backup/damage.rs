//! Backups with damaged or missing slices.

use std::fs;

use ringkv::KeyRange;
use ringkv_testbed::files_under;

use super::location::Location;
use crate::harness::{Cluster, column};

const SCHEDULES: [&str; 2] = [
    include_str!("../../../../packaging/backup/ringkv-backup.service"),
    include_str!("../../../../packaging/backup/cronjob.yml"),
];

/// Flips a bit in a layer of the default keyspace that the backup `id` has written.
fn flip(location: &Location, id: &serde_json::Value) {
    let layer = format!("{}_1_", id.as_str().unwrap());
    let path = files_under(&location.dir).into_keys().find(|path| path.to_str().unwrap().contains(&layer)).unwrap();
    let mut segment = fs::read(&path).unwrap();
    segment[20] ^= 1;
    fs::write(path, segment).unwrap();
}

#[test]
fn flipped_bit_costs_one_slice_and_the_next_backup_heals_it() {
    let cluster = Cluster::founded(1, "--shards 2");
    let location = Location::under(cluster.dir());
    let states = || column(&location.json(&cluster, "list")["backups"], "state");
    let keys = |name| cluster.client().keyspace(name).wait().unwrap().scan(KeyRange::all()).count().wait().unwrap();
    cluster.ok("keyspace alter default --watch 1h");
    cluster.client().put_many((0..100).map(|key| (key.to_string(), "value"))).wait().unwrap();
    flip(&location, &location.json(&cluster, "create")["id"]);

    location.exits(&cluster, "restore --keyspace default --as rest", 1);
    assert_eq!(states(), ["damaged"]);
    let rest = location.exits(&cluster, "restore --keyspace default --as rest --partial", 4);
    assert!((1..100).contains(&keys("rest")) && rest["keys"] == keys("rest") && rest["lost_slices"] == 1, "{rest}");
    // The last part reports the loss of an earlier one.
    let order = if rest["lost"][0]["shard"] == "s1.0" { [1, 2] } else { [2, 1] };
    for (part, code) in order.into_iter().zip([7, 4]) {
        location.exits(&cluster, &format!("restore --keyspace default --as parts --partial --part {part}/2"), code);
    }

    flip(&location, &location.json(&cluster, "create")["id"]);
    assert!(SCHEDULES.iter().all(|schedule| schedule.contains("--resume --verify")));
    let healed = location.exits(&cluster, "create --resume --verify", 4);
    location.json(&cluster, "prune --keep 7 --keep-within 30d");
    assert_eq!(states(), ["damaged", "damaged", "complete"]);
    location.json(&cluster, "restore --keyspace default --as all --partial");
    assert_eq!(keys("all"), 100);

    flip(&location, &location.json(&cluster, "create --full")["id"]);
    assert_eq!(location.exits(&cluster, "prune --keep 1", 4)["verified"], healed["id"]);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn new_keyspaces_with_their_only_replica_on_a_stopped_node_leave_a_degraded_backup_of_the_others() {
    let mut cluster = Cluster::founded(3, "--shards 2");
    let location = Location::under(cluster.dir());
    let good = location.json(&cluster, "create")["id"].take();
    cluster.ok("put kept 1");
    cluster.ok("keyspace create single --replicas 1 --shards 4");
    cluster.ok("keyspace create cache --mode eventual --resolve lww --replicas 1 --shards 4");
    cluster.stop(3);
    let backup = location.exits(&cluster, "create --resume --verify --wait 12s", 8);
    let missing = column(&backup["keyspaces"], "missing_slices");
    assert!(missing[0] == 0 && missing[1] != 0 && missing[2] != 0, "{backup}");
    assert_eq!(location.json(&cluster, "prune --keep 1")["verified"], good);
    assert_eq!(location.json(&cluster, "restore --keyspace default --as copy")["level"], "snapshot");

    let new = Cluster::founded(1, "");
    location.exits(&new, &format!("restore --backup {}", backup["id"].as_str().unwrap()), 1);
    assert_eq!(location.exits(&new, "restore --partial", 4)["lost"][0]["keyspace"], "cache");
    assert_eq!(new.ok("get kept"), "1");
    cluster.start(3);
    cluster.wait("status", 0, |_| true);
    assert_eq!(location.json(&cluster, "create --resume")["state"], "complete");
}
