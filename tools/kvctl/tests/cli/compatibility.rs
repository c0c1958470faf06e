//! The current programs on the secured clusters and backups that releases have written. See `../clusters/README.md`.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use ringkv_net::tls::accept_anonymous;
use ringkv_pki::{Trust, now_s};
use ringkv_shard::data_dir::{IDENTITY_FILE, Identity, MAP_FILE};
use ringkv_shard::map_file::{decode_node_copy, encode_node_copy};
use ringkv_testbed::{block_on, contents_under, wait_until};
use ringkv_wire::ring::topology::ClusterMap;
use serde_json::{Value, json};

use crate::data::eventual::{call, read, write};
use crate::harness::{Cluster, column, json_lines};

const EXIT_DENIED: i32 = 9;
const RELEASES: [Release; 4] = [Release::V0_1, Release::V0_2, Release::V0_3, Release::V0_4];

/// The release that has written an archive.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Release {
    V0_1,
    V0_2,
    V0_3,
    V0_4,
}

#[test]
#[ignore = "run by .ci/long processes"]
fn cluster_of_release_0_1_works() {
    serves_its_data_to_its_credentials_and_accepts_writes(Release::V0_1);
}

#[test]
#[ignore = "run by .ci/long processes"]
fn cluster_of_release_0_2_works() {
    serves_its_data_to_its_credentials_and_accepts_writes(Release::V0_2);
}

#[test]
#[ignore = "run by .ci/slow"]
fn cluster_of_release_0_3_works() {
    serves_its_data_to_its_credentials_and_accepts_writes(Release::V0_3);
}

#[test]
#[ignore = "run by .ci/long processes"]
fn cluster_and_backup_of_release_0_4_work() {
    serves_its_data_to_its_credentials_and_accepts_writes(Release::V0_4);
    backup_verifies_and_restores(Release::V0_4);
}

fn serves_its_data_to_its_credentials_and_accepts_writes(release: Release) {
    let mut cluster = unpack(release);
    start(&mut cluster);
    assert_includes(&cluster.json("cluster settings"), &expected(&cluster, "settings"), &["epoch"]);
    assert_includes(&cluster.json("keyspace list"), &expected(&cluster, "keyspaces"), &["epoch"]);
    let shards = column(&cluster.wait("status", 0, |_| true)["shards"], "shard");
    assert_eq!(shards, ["s1.1", "s1.4", "s1.5", "s2.0", "s2.1"], "s1.0 was split");
    check_data(release, &cluster, &cluster, &[]);
    if release >= Release::V0_2 {
        // The key's timer is in a table, and was not due when the nodes stopped.
        let cursor = expected(&cluster, "cursor")["cursor"].as_str().unwrap().to_owned();
        let watched = cluster.ok(&format!("watch timer --keyspace ledger --cursor {cursor} --limit 1 --for 60s"));
        assert!(json_lines(&watched).iter().any(|event| event["type"] == "expire"), "{watched}");
    }

    // New tables are merged with the old ones, and the nodes then start from files of both releases.
    cluster.ok("compact");
    for node in 1..=3 {
        cluster.kill(node);
    }
    start(&mut cluster);
    check_data(release, &cluster, &cluster, &[]);
    check_roles(&cluster);
    check_writes(&cluster);

    // The nodes have reported their keys, and the old credentials outlast an eviction.
    let refusal = cluster.run("node evict db3").stderr;
    assert!(refusal.contains("eventual keyspaces") && !refusal.contains("; also "), "{refusal}");
    cluster.ok("node evict db3 --force");
    cluster.ok(&format!("get wal/5 --credential-file {}", cluster.path("shop.credential")));
}

#[test]
fn certificate_of_a_node_that_has_not_run_since_a_fork_creates_no_token() {
    let mut cluster = unpack(Release::V0_3);
    let dirs = ["db1", "db2", "db3"].map(|name| cluster.path(name));
    cluster.ok(&format!("recover fork {} --accept-loss", dirs.join(" ")));
    let seeds = cluster.seeds();
    (1..=2).for_each(|node| cluster.start_with(node, &["--tls", "--seeds", &seeds]));
    wait_until("the node is reported", || cluster.run("doctor").stdout.contains("can pose as it"));
    cluster.fails(
        &format!("token recover --seeds {seeds} --data-dir {}", cluster.path("db3")),
        EXIT_DENIED,
        &["not applied"],
    );
}

#[test]
fn secured_directory_is_not_upgraded_while_a_peer_runs_release_0_1() {
    let mut cluster = unpack(Release::V0_1);
    let key = trust(&cluster).issue(&[], now_s(), 3600).unwrap().load(now_s()).unwrap().identity.key;
    let peer = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let seed = peer.local_addr().unwrap().to_string();
    // That release has a certificate of the cluster, and no proof of membership.
    std::thread::spawn(move || {
        let (socket, _) = peer.accept().unwrap();
        socket.set_nonblocking(true).unwrap();
        block_on(async { accept_anonymous(tokio::net::TcpStream::from_std(socket)?, key).await }).unwrap();
    });
    let dir = cluster.data_dir(1);
    // Release 0.1 ignores the key file.
    let is_data = |path: &Path| !path.ends_with("LOCK") && !path.ends_with("node.key");
    let contents = || Vec::from_iter(contents_under(&dir).into_iter().filter(|(path, _)| is_data(path)));
    let before = contents();
    cluster.start_with(1, &["--tls", "--seeds", &seed]);
    assert_eq!(cluster.wait_for_exit(1), Some(3));
    assert!(cluster.log(1).contains(&format!("the node at {seed} still runs")), "{}", cluster.log(1));
    assert!(contents() == before, "the directory has changed");
}

#[test]
#[ignore = "run by .ci/long processes"]
fn directories_from_before_release_0_3_are_recovered_without_an_upgrade() {
    for release in [Release::V0_1, Release::V0_2] {
        let mut cluster = unpack(release);
        let dir = cluster.path("db1");
        let survey = cluster.path("survey");
        cluster.ok(&format!("recover survey --data-dir {dir} --out {survey}"));
        cluster.ok(&format!("recover apply --data-dir {dir} {survey} --accept-loss"));
        cluster.start_with(1, &["--tls"]);
        let recovered = cluster.path("recovered.credential");
        let recover_token = format!("token recover --data-dir {dir} --credential-out {recovered}");
        wait_until("the node has a token", || cluster.run(&recover_token).code == 0);
        for credential in [cluster.path("shop.credential"), recovered] {
            cluster.credential = Some(credential.into());
            assert_eq!(cluster.ok("scan --json").lines().count(), 205, "{release:?}");
        }
    }
}

#[test]
#[ignore = "run by .ci/long processes"]
fn directories_from_before_release_0_3_are_forked_without_an_upgrade() {
    for release in [Release::V0_1, Release::V0_2] {
        let mut cluster = unpack(release);
        let dirs = ["db1", "db2", "db3"].map(|name| cluster.path(name));
        cluster.ok(&format!("recover fork {} --accept-loss", dirs.join(" ")));
        start(&mut cluster);
        check_data(release, &cluster, &cluster, &[]);
    }
}

#[test]
#[ignore = "run by .ci/long processes"]
fn backups_from_before_release_0_3_verify_and_restore() {
    backup_verifies_and_restores(Release::V0_1);
    backup_verifies_and_restores(Release::V0_2);
}

#[test]
#[ignore = "run by .ci/slow"]
fn backup_of_release_0_3_verifies_and_restores() {
    backup_verifies_and_restores(Release::V0_3);
}

fn backup_verifies_and_restores(release: Release) {
    let old = unpack(release);
    let mut backup = expected(&old, "backup");
    if release >= Release::V0_3 {
        // `create` has read change logs, so it knew only a bound of the keys, which `verify` counts.
        assert_eq!(backup["slices"]["log"], 6);
        backup["keys"] = json!(205 + 200 + 31 + 10);
        backup["keys_is_bound"] = json!(false);
        backup.as_object_mut().unwrap().retain(|name, _| !["read_bytes", "found_damage"].contains(&name.as_str()));
        // A keyspace is stored in full again if all its shards have split or changed much.
        assert_eq!(column(&backup["keyspaces"], "layers"), [2, 1, 1, 2, 2, 1, 2]);
    }
    assert!(column(&backup["keyspaces"], "layers").contains(&json!(2)), "the backup is incremental");
    let selection = format!("{} --backup {}", old.path("backup"), backup["id"].as_str().unwrap());
    assert_includes(&old.json(&format!("backup verify {selection}")), &backup, &[]);
    if release >= Release::V0_2 {
        old.ok(&format!("backup verify {} --key-file {}", old.path("encrypted"), old.path("backup.key")));
    }

    let new = Cluster::founded(3, "");
    new.ok(&format!("backup restore {selection}"));
    assert_includes(&new.json("keyspace list"), &expected(&old, "keyspaces"), &["epoch", "id", "pool", "shards"]);
    check_data(release, &new, &old, &["version"]);
}

#[test]
fn identity_and_map_of_a_node_are_read_and_written_alike() {
    for (release, version) in RELEASES.into_iter().zip([9, 11, 12, 13]) {
        let cluster = unpack(release);
        let identity = fs::read_to_string(cluster.data_dir(1).join(IDENTITY_FILE)).unwrap();
        assert_eq!(Identity::decode(&identity).unwrap().encode(), identity);
        let map = fs::read(cluster.data_dir(1).join(MAP_FILE)).unwrap();
        assert_eq!(encode_node_copy(&ClusterMap { version, ..decode_node_copy(&map).unwrap() }), map);
    }
}

#[test]
fn files_verify_and_half_of_the_keys_are_only_in_the_wal() {
    for cluster in RELEASES.map(unpack) {
        for dir in ["db1", "db2", "db3"].map(|name| cluster.path(name)) {
            cluster.ok(&format!("wal verify {dir}/store-0000"));
            cluster.ok(&format!("wal verify {dir}/store-0001"));
            cluster.ok(&format!("sst verify {dir}"));
            let records = cluster.ok(&format!("sst dump {dir}"));
            assert!(records.contains("table/number") && records.contains("table/key") && !records.contains("wal/"));
        }
    }
}

/// A change that would make the other tests fail once the CA's certificate has ended makes this one fail at once.
#[test]
fn authority_still_issues_valid_certificates_in_90_years() {
    let later_s = now_s() + 90 * 365 * 86_400;
    for release in [Release::V0_1, Release::V0_3] {
        let bundle = trust(&unpack(release)).issue(&[], later_s, 3600).unwrap();
        assert!(bundle.load(later_s).unwrap().ca_expiry_s < later_s);
    }
}

fn trust(cluster: &Cluster) -> Trust {
    let map = decode_node_copy(&fs::read(cluster.data_dir(1).join(MAP_FILE)).unwrap()).unwrap();
    Trust::decode(&map.security.unwrap().trust.bytes).unwrap()
}

/// Returns a stopped cluster whose directory holds the files of the release's archive.
fn unpack(release: Release) -> Cluster {
    let archive: &[u8] = match release {
        Release::V0_1 => include_bytes!("../clusters/release-0.1.tar.zst"),
        Release::V0_2 => include_bytes!("../clusters/release-0.2.tar.zst"),
        Release::V0_3 => include_bytes!("../clusters/release-0.3.tar.zst"),
        Release::V0_4 => include_bytes!("../clusters/release-0.4.tar.zst"),
    };
    let mut cluster = Cluster::new(3, 2);
    let mut tar =
        Command::new("tar").args(["-xmof", "-", "-C"]).arg(cluster.dir()).stdin(Stdio::piped()).spawn().unwrap();
    zstd::stream::copy_decode(archive, tar.stdin.take().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success());
    cluster.credential = Some(cluster.dir().join("admin.credential"));
    cluster
}

/// Starts the nodes. All their addresses have changed, so they need seeds to find each other.
fn start(cluster: &mut Cluster) {
    let seeds = cluster.seeds();
    (1..=3).for_each(|node| cluster.start_with(node, &["--tls", "--seeds", &seeds]));
    cluster.wait("status", 0, |_| true);
}

/// Returns an output of the old `kvctl`.
fn expected(old: &Cluster, name: &str) -> Value {
    serde_json::from_slice(&fs::read(old.path(&format!("expected/{name}.json"))).unwrap()).unwrap()
}

/// Asserts that `new` has all fields of `old`, with equal values except in the `changing` fields. A later release may
/// add fields.
#[track_caller]
fn assert_includes(new: &Value, old: &Value, changing: &[&str]) {
    match (new, old) {
        (Value::Object(fields), Value::Object(old)) => {
            for (name, old) in old {
                assert!(fields.contains_key(name), "{new} lacks {name}");
                if !changing.contains(&name.as_str()) {
                    assert_includes(&fields[name], old, changing);
                }
            }
        }
        (Value::Array(new), Value::Array(old)) if new.len() == old.len() => {
            new.iter().zip(old).for_each(|(new, old)| assert_includes(new, old, changing));
        }
        _ => assert_eq!(new, old),
    }
}

/// Checks that `cluster` has the data of the archive in `old`, apart from the `changing` fields of strong keys.
fn check_data(release: Release, cluster: &Cluster, old: &Cluster, changing: &[&str]) {
    let transactions = (release >= Release::V0_2).then_some(("ledger", 30, 0));
    for (keyspace, keys, ttls) in [("default", 205, 2), ("orders", 200, 0)].into_iter().chain(transactions) {
        let stored = fs::read_to_string(old.path(&format!("expected/{keyspace}.jsonl"))).unwrap();
        let scanned = cluster.ok(&format!("scan --json --keyspace {keyspace}"));
        assert_eq!((scanned.lines().count(), scanned.matches("ttl_ms").count()), (keys, ttls));
        assert_includes(&json_lines(&scanned).into(), &json_lines(&stored).into(), &[changing, &["ttl_ms"]].concat());
    }
    // The WAL overrides these two records of the tables.
    assert_eq!((cluster.run("get table/2").code, cluster.ok("get table/3").as_str()), (1, "overwritten"));
    for half in ["table", "wal"] {
        assert_eq!(cluster.ok(&format!("get {half}/expiring")), "stays");
        let get = |verb: &str, keyspace: &str| read(cluster, &format!("{verb} {half}/key --keyspace {keyspace} -r 3"));
        assert_eq!(get("get --json", "carts").json()["values"], json!(["eggs", "milk"]));
        assert_eq!(get("get", "pages").stdout, "new");
        assert_eq!(get("members", "tags").stdout, "lsm\nrust\n");
        assert_eq!(get("get", "likes").stdout, "7\n");
        for absent in ["1", "expired", "deleted --keyspace carts -r 3", "deleted --keyspace pages -r 3"] {
            assert_eq!(call(cluster, &format!("get {half}/{absent}")).code, 1, "{half}/{absent}");
        }
        if release >= Release::V0_2 {
            assert_eq!(read(cluster, &format!("get {half}/expiring --keyspace pages -r 3")).stdout, "stays");
            assert_eq!(call(cluster, &format!("get {half}/expired --keyspace pages -r 3")).code, 1);
        }
    }
}

fn check_roles(cluster: &Cluster) {
    let commands = ["node list", "get wal/5", "put new 1 --keyspace orders", "put new 1", "token list"];
    for (token, permissions) in [
        ("admin", [true; 5]),
        ("reader", [true, true, false, false, false]),
        ("shop", [false, true, true, false, false]),
        ("monitor", [true, false, false, false, false]),
        ("expired", [false; 5]),
        ("revoked", [false; 5]),
    ] {
        for (command, is_permitted) in commands.into_iter().zip(permissions) {
            let output = cluster.run(&format!("{command} --credential-file {}.credential", cluster.path(token)));
            assert_eq!(output.code, if is_permitted { 0 } else { EXIT_DENIED }, "{token}: {command}: {output:?}");
        }
    }
}

fn check_writes(cluster: &Cluster) {
    cluster.put_keys();
    cluster.check_keys();
    assert_eq!(cluster.ok("increment table/number"), "43\n");
    cluster.ok("keyspace create dropped");
    assert_eq!(cluster.run("get key --keyspace dropped").code, 1);

    // A context that the old release gave to a client still covers both siblings.
    let context = expected(cluster, "cart")["context"].as_str().unwrap().to_owned();
    write(cluster, &format!("put wal/key tea --keyspace carts --context {context}"));
    assert_eq!(read(cluster, "get wal/key --keyspace carts -r 3 --json").json()["values"], json!(["tea"]));
    write(cluster, "put table/key newer --keyspace pages");
    assert_eq!(read(cluster, "get table/key --keyspace pages -r 3").stdout, "newer");
    write(cluster, "remove table/key lsm --keyspace tags");
    assert_eq!(read(cluster, "members table/key --keyspace tags -r 3").stdout, "rust\n");
    write(cluster, "increment table/key --keyspace likes --via db1");
    assert_eq!(read(cluster, "get table/key --keyspace likes -r 3").stdout, "8\n");
}
