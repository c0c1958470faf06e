//! A backup of three nodes under load, with a split and a killed node, restored into five nodes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ringkv::blocking::Client;
use ringkv::eventual::Context;
use ringkv::internal::{Detail, per_key};
use ringkv::scan::ScanToken;
use ringkv::watch::Cursor;
use ringkv::{Bytes, KeyRange, Ttl};
use ringkv_session::scan::ScanError;
use ringkv_testbed::{TIMEOUT, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::location::Location;
use super::{check_counters, fill_counters};
use crate::harness::{Cluster, column};

const HOUR: Duration = Duration::from_secs(3600);
/// More counters than fit into one page of each of their two shards.
const COUNTERS: i64 = 5000;
/// The load rewrites this many keys in each round.
const HOT_KEYS: usize = 100;

/// The number of keys, and the size of their values. Together they fill more than one segment.
#[derive(Clone, Copy)]
pub struct Size(usize, usize);

impl Size {
    pub const SMALL: Size = Size(10_000, 1000);
    pub const LARGE: Size = Size(1_000_000, 100);

    /// Returns a key with its value in `round`. The value starts with the round, and cannot be compressed.
    fn pair(self, key: usize, round: u64) -> (String, Vec<u8>) {
        let mut value = round.to_le_bytes().to_vec();
        value.resize(self.1, 0);
        StdRng::seed_from_u64(round << 32 | key as u64).fill(&mut value[8..]);
        (format!("k{key:07}"), value)
    }

    fn is_hot(self, key: usize) -> bool {
        key.is_multiple_of(self.0 / HOT_KEYS)
    }

    fn write(self, client: &Client, keys: impl Iterator<Item = usize>, round: u64) {
        for keys in Vec::from_iter(keys).chunks(4096) {
            client.put_many(keys.iter().map(|&key| self.pair(key, round))).wait().unwrap();
        }
    }
}

/// What the old cluster has issued after the backup.
struct Issued {
    version: u64,
    scan: ScanToken,
    watch: Cursor,
    context: Context,
}

fn fill(cluster: &Cluster, size: Size) {
    let client = cluster.client();
    size.write(&client, 0..size.0, 0);
    client.put("deleted", "1").wait().unwrap();
    client.delete("deleted").wait().unwrap();
    cluster.ok("keyspace create sessions --watch 1h");
    cluster.ok("keyspace create gone");
    cluster.ok("keyspace create gone-too --mode eventual --resolve lww --shards 2");
    fill_counters(cluster, "likes", COUNTERS);
    for (name, resolve) in [("carts", "siblings"), ("pages", "lww"), ("tags", "set")] {
        cluster.ok(&format!("keyspace create {name} --mode eventual --resolve {resolve}"));
    }
    let carts = client.siblings("carts").wait().unwrap();
    let pages = client.lww("pages").wait().unwrap();
    let tags = client.set("tags").wait().unwrap();
    for value in ["a", "b", "c"] {
        carts.put("alice", value, &Context::none()).wait().unwrap();
        pages.put("home", value).wait().unwrap();
        pages.put(value, "gone").wait().unwrap();
        pages.delete(value).wait().unwrap();
        tags.add("post", value).wait().unwrap();
    }
    assert!(tags.discard("post", "b").wait().unwrap());
}

/// Pauses a backup after its first segment, splits a shard, drops keyspaces, kills a node, and resumes the backup.
/// The second of its two parts starts after the faults, so that they affect the backup even if the pause comes late.
fn back_up_with_faults(cluster: &mut Cluster, location: &Location) -> Value {
    let create = location.begin(cluster, "");
    let [mut first, mut second] =
        [1, 2].map(|part| location.command(cluster, &format!("{create} --jobs 1 --part {part}/2")));
    let backup = first.spawn().unwrap();
    let start = Instant::now();
    while !location.dir.join("data").exists() {
        assert!(start.elapsed() < TIMEOUT, "the backup has written nothing");
        std::thread::sleep(Duration::from_millis(1));
    }
    kill_process(Pid::from_child(&backup), Signal::STOP).unwrap();
    let changes =
        ["shard split s1.3", "keyspace drop gone --yes", "keyspace drop gone-too --yes"].map(|it| cluster.run(it));
    cluster.kill(2);
    kill_process(Pid::from_child(&backup), Signal::CONT).unwrap();
    let outputs = [second.output().unwrap(), backup.wait_with_output().unwrap()];
    assert!(changes.iter().all(|change| change.code == 0), "{changes:?}");
    assert!(outputs.iter().all(|output| matches!(output.status.code(), Some(0 | 8))), "{outputs:?}");
    // The exit code shows that the node was killed before the backup ended.
    location.exits(cluster, &create, 8)
}

fn issue(cluster: &Cluster) -> Issued {
    let client = cluster.client();
    let sessions = client.keyspace("sessions").wait().unwrap();
    let carts = client.siblings("carts").wait().unwrap();
    let acks = per_key(client.put_many((0..HOT_KEYS).map(|key| (format!("late{key}"), "1"))).wait());
    let token = client.lock("leader", HOUR).wait().unwrap().token();
    Issued {
        version: acks.into_iter().map(|ack| ack.unwrap().version).fold(token, u64::max),
        scan: client.scan(KeyRange::all()).page_size(1).next_page().wait().unwrap().unwrap().resume_token().unwrap(),
        watch: sessions.watch(KeyRange::all()).wait().unwrap().cursor(),
        context: carts.get("alice").wait().unwrap().context,
    }
}

/// Compares the restored cluster with the old one. `rounds` are those that the load may have written last.
fn check(cluster: &Cluster, size: Size, rounds: std::ops::RangeInclusive<u64>, old: Issued) {
    let client = cluster.client();
    let mut keys = 0;
    for (key, row) in client.scan(KeyRange::all()).map(Result::unwrap).enumerate() {
        let round = u64::from_le_bytes(row.value[..8].try_into().unwrap());
        assert!(if size.is_hot(key) { rounds.contains(&round) } else { round == 0 }, "key {key} has round {round}");
        let (name, value) = size.pair(key, round);
        assert!(row.key == name && row.value == value && row.ttl.is_none() && row.version > old.version, "key {key}");
        keys += 1;
    }
    assert_eq!(keys, size.0);
    check_counters(cluster, "likes", COUNTERS);
    let carts = client.siblings("carts").wait().unwrap();
    let pages = client.lww("pages").wait().unwrap();
    assert_eq!(carts.get("alice").wait().unwrap().values, ["a", "b", "c"]);
    assert_eq!((pages.get("home").wait(), pages.get("a").wait()), (Ok(Some(Bytes::from("c"))), Ok(None)));
    assert_eq!(client.set("tags").wait().unwrap().members("post").wait().unwrap().values, ["a", "c"]);

    // A pool that is created after the restore starts above the old versions too.
    cluster.ok("keyspace create later --shards 1");
    for client in [&client, &client.keyspace("later").wait().unwrap()] {
        assert!(client.lock("leader", HOUR).wait().unwrap().token() > old.version);
    }
    let resumed = client.scan(KeyRange::all()).resume(old.scan).next_page().wait();
    assert_eq!(resumed, Err(Detail::Scan(ScanError::ForeignToken).into()));
    let resumed = client.keyspace("sessions").wait().unwrap().watch(KeyRange::all()).resume(&old.watch).wait();
    assert_eq!(resumed.err(), Some(Detail::WatchCursor("it belongs to another cluster").into()));
    assert_eq!(carts.put("alice", "d", &old.context).wait(), Err(Detail::BadContext.into()));
}

pub fn back_up_and_restore(size: Size, location: &Location) {
    let mut old = Cluster::founded(3, "");
    fill(&old, size);
    let client = old.client();
    let written = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let sessions = client.keyspace("sessions").wait().unwrap();
    sessions.put("ada", "1").ttl(HOUR).wait().unwrap();
    let expiry = Instant::now() + HOUR;
    let (first_round, backup) = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(SeqCst) {
                size.write(&client, (0..size.0).step_by(size.0 / HOT_KEYS), written.load(SeqCst) + 1);
                written.fetch_add(1, SeqCst);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let backup = scope.spawn(|| {
            wait_until("the load runs", || written.load(SeqCst) > 1);
            (written.load(SeqCst), back_up_with_faults(&mut old, location))
        });
        let backup = backup.join();
        is_over.store(true, SeqCst);
        backup.unwrap()
    });
    assert_eq!(backup["keys"], size.0 as u64 + COUNTERS as u64 + 4);
    assert_eq!(column(&backup["keyspaces"], "name"), ["default", "sessions", "likes", "carts", "pages", "tags"]);
    let issued = issue(&old);
    drop(old);

    let new = Cluster::founded(5, "");
    assert_eq!(location.exits(&new, "restore", 8)["id"], backup["id"]);
    let latest = expiry.saturating_duration_since(Instant::now());
    let Ttl::Remaining(left) = new.client().keyspace("sessions").wait().unwrap().ttl("ada").wait().unwrap() else {
        panic!("no TTL")
    };
    // A TTL that restarted at the restore would be longer by at least the backup's wait of 5 s for the killed node.
    assert!(
        left < latest + Duration::from_secs(4) && left > latest - Duration::from_secs(60),
        "{left:?} instead of {latest:?}"
    );
    check(&new, size, first_round..=written.load(SeqCst), issued);
    check_increment_and_prune(&new, size, location);
}

fn check_increment_and_prune(cluster: &Cluster, size: Size, location: &Location) {
    location.exits(cluster, "create", 1);
    location.json(cluster, "adopt");
    let first = location.json(cluster, "create");
    size.write(
        &cluster.client(),
        rand::seq::index::sample(&mut rand::rng(), size.0, size.0 / 100).into_iter(),
        1 << 20,
    );
    let second = location.json(cluster, "create");
    let [full, delta] = [&first, &second].map(|backup| backup["written_bytes"].as_u64().unwrap());
    println!("the first backup wrote {full} bytes, and the second {delta}");
    assert!(delta > 0 && delta * 100 <= full * 15 && full > (size.0 * size.1 * 9 / 10) as u64);
    let pruned = location.json(cluster, "prune --keep 1");
    assert!(pruned["deleted"].as_array().unwrap().len() == 2 && pruned["freed_bytes"].as_u64() > Some(full / 2));
    assert_eq!(location.json(cluster, "verify")["id"], second["id"]);
}

fn from_directory(size: Size) {
    let parent = tempfile::tempdir().unwrap();
    back_up_and_restore(size, &Location::under(parent.path()));
}

#[test]
#[ignore = "run by .ci/slow"]
fn three_nodes_restore_into_five_from_a_directory() {
    from_directory(Size::SMALL);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn million_keys_restore_from_a_directory() {
    from_directory(Size::LARGE);
}
