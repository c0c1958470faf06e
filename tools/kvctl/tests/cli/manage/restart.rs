//! `kvctl node restart`, with the test in the role of the service manager.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use ringkv_testbed::wait_until;
use serde_json::json;

use crate::harness::{Cluster, Output, column};

/// Runs the command with `--print`, and calls `restart` for each node that it names. Returns them and the exit code.
fn roll(cluster: &mut Cluster, flags: &str, restart: impl Fn(&mut Cluster, u32)) -> (Vec<u32>, i32) {
    let mut command = cluster.command(&format!("node restart --settle 1s --print {{name}} {flags}"));
    let log = cluster.dir().join("restart.log");
    let mut child = command.stdout(Stdio::piped()).stderr(File::create(&log).unwrap()).spawn().unwrap();
    let mut nodes = Vec::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let node = line.unwrap().strip_prefix("db").unwrap().parse().unwrap();
        nodes.push(node);
        restart(cluster, node);
    }
    let code = child.wait().unwrap().code().unwrap();
    eprint!("{}", fs::read_to_string(log).unwrap());
    (nodes, code)
}

#[test]
#[ignore = "run by .ci/slow"]
fn restart_halts_at_a_node_that_stays_down_and_a_repetition_begins_with_it() {
    let mut cluster = Cluster::founded(3, "");
    cluster.put_keys();
    cluster.wait("node can-stop db1", 0, |_| true);
    let (stopped, code) = roll(&mut cluster, "--timeout 5s", |cluster, node| _ = cluster.stop(node));
    assert_eq!((stopped.len(), code), (1, 3));
    cluster.check_keys();

    let (mut restarted, code) = roll(&mut cluster, "", |cluster, node| {
        cluster.kill(node);
        // The two other nodes must be a working majority.
        cluster.ok("put during restart");
        cluster.start(node);
    });
    assert_eq!((restarted[0], code), (stopped[0], 0));
    restarted.sort_unstable();
    assert_eq!(restarted, [1, 2, 3]);
    assert_eq!(column(&cluster.wait("node list", 0, |_| true)["nodes"], "boot"), [2, 2, 2]);

    // A command that succeeds without a restart halts the run at the first node.
    let idle = cluster.run("node restart --json --settle 0s --timeout 3s -- echo {host}");
    assert_eq!((idle.code, &idle.json()["restarted"]), (3, &json!([])), "{idle:?}");
    assert!(idle.stderr.contains("has not restarted"), "{idle:?}");
    assert_eq!(idle.stderr.lines().filter(|line| line.starts_with("127.")).count(), 1, "{idle:?}");
    // That command may still act.
    let next = cluster.run("node restart db2 --settle 0s --timeout 1s --print {name}");
    assert!(next.stdout.is_empty() && next.stderr.contains("another rolling restart"), "{next:?}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn second_restart_waits_until_the_first_has_ended() {
    let mut cluster = Cluster::founded(3, "");
    cluster.wait("node can-stop db1", 0, |_| true);
    let restart = |cluster: &mut Cluster, node| {
        // The node is due but still runs, so `can-stop` would allow the stop of another one.
        let second = cluster.run("node restart db3 --settle 0s --timeout 2s --print {name}");
        assert_eq!((second.code, second.stdout.as_str()), (3, ""), "{second:?}");
        assert!(second.stderr.contains("another rolling restart"), "{second:?}");
        cluster.kill(node);
        cluster.start(node);
    };
    // At the second step, one store has forgotten the lease.
    let (restarted, code) = roll(&mut cluster, "db1 db2", restart);
    assert_eq!((restarted.len(), code), (2, 0));

    // A run that cannot begin does not block the one that removes its obstacle.
    cluster.kill(3);
    let mut blocked = cluster.command("node restart db1 --settle 0s -- false {name}");
    let mut blocked = blocked.stderr(Stdio::piped()).spawn().unwrap();
    let mut states = BufReader::new(blocked.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(states.any(|state| state.contains("cannot stop")));
    assert_eq!(roll(&mut cluster, "db3 --timeout 60s", |cluster, node| cluster.start(node)), (vec![3], 0));
    assert!(states.any(|state| state.contains("`false db1` has failed")));
    assert_eq!(blocked.wait().unwrap().code(), Some(4));
}

fn stop_and_start(cluster: &mut Cluster, node: u32) {
    _ = cluster.stop(node);
    cluster.start(node);
}

#[test]
fn only_replica_stops_only_with_consent_and_nothing_waits_for_it() {
    let mut cluster = Cluster::single();
    cluster.fails("node restart -- false", 1, &["only replica", "--allow-outage"]);
    let no = cluster.run("node can-stop db1 --wait 20s");
    assert!(no.code == 1 && no.stdout.contains("--allow-outage"), "{no:?}");
    let yes = cluster.ok("node can-stop db1 --allow-outage");
    assert!(yes.contains("only replica") && !yes.contains("every shard stays"), "{yes}");
    assert_eq!(roll(&mut cluster, "--allow-outage --timeout 60s", stop_and_start), (vec![1], 0));
}

#[test]
#[ignore = "run by .ci/slow"]
fn keyspaces_without_a_spare_replica_restart_with_consent_while_the_others_serve() {
    let mut cluster = Cluster::founded(3, "");
    cluster.ok("keyspace create cache --replicas 1 --shards 8");
    cluster.ok("keyspace create pairs --replicas 2 --shards 4");
    cluster.ok("keyspace create carts --mode eventual -n 3 -w 3 --shards 4");
    cluster.wait("status", 0, |_| true);
    cluster.fails("node restart --print {name}", 1, &["`cache`", "--allow-outage"]);
    let (restarted, code) = roll(&mut cluster, "--allow-outage --timeout 60s", |cluster, node| {
        cluster.kill(node);
        cluster.ok("put during restart");
        // The consent does not cover the majority of `default`.
        let other = cluster.run(&format!("node can-stop db{} --allow-outage", node % 3 + 1));
        assert_eq!(other.code, 1, "{other:?}");
        cluster.start(node);
    });
    assert_eq!((restarted.len(), code), (3, 0));
    let log = fs::read_to_string(cluster.dir().join("restart.log")).unwrap();
    assert!(["`cache`", "`pairs`", "`carts`"].iter().all(|name| log.contains(name)), "{log}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn two_nodes_get_a_warning_and_can_restart_and_shrink_to_one() {
    let mut cluster = Cluster::single();
    cluster.ok("keyspace create carts --mode eventual --shards 4");
    cluster.put_keys();
    cluster.start(2);
    cluster.wait("node list", 0, |list| column(&list["nodes"], "name").len() == 2);
    cluster.ok("moves --wait --timeout 60s");
    cluster.wait("status", 0, |status| status["notes"].to_string().contains("either"));
    assert!(cluster.run("doctor").stdout.contains("A pool has 2 replicas"));

    let (restarted, code) = roll(&mut cluster, "--allow-outage --timeout 60s", stop_and_start);
    assert_eq!((restarted, code), (vec![1, 2], 0));

    let remedy = "`kvctl keyspace alter NAME --replicas 1 --whole-pool` for default, carts";
    cluster.fails("node drain db2", 1, &["until 3 remain", remedy]);
    for name in ["default", "carts"] {
        cluster.ok(&format!("keyspace alter {name} --replicas 1 --whole-pool"));
    }
    cluster.ok("node drain db2 --timeout 60s");
    cluster.ok("node remove db2 --timeout 60s");
    cluster.wait("status", 0, |_| true);
    cluster.check_keys();
    // No replica count helps the last node.
    let last = cluster.run("node drain db1");
    assert!(last.code == 1 && !last.stderr.contains("--replicas"), "{last:?}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn restart_brings_two_down_nodes_back_and_halts_if_the_wrong_node_restarts() {
    let mut cluster = Cluster::founded(3, "");
    cluster.wait("node can-stop db1", 0, |_| true);
    cluster.fails("node restart -- true", 2, &["the same for all nodes"]);
    cluster.fails("node restart db1 --print {hostname}", 2, &["{hostname} is no placeholder"]);

    (2..=3).for_each(|node| cluster.kill(node));
    let restart = |cluster: &mut Cluster, node| {
        cluster.kill(node);
        cluster.start(node);
    };
    // From here, a partition would look the same, and the two nodes would then be the majority that serves.
    wait_until("the command asks whether the nodes are down", || {
        let output = cluster.run("node restart --timeout 1s --print {name}");
        assert_eq!((output.code, output.stdout.as_str()), (3, ""), "{output:?}");
        output.stderr.contains("--assume-down")
    });
    assert_eq!(roll(&mut cluster, "--timeout 60s --assume-down", restart), (vec![2, 3, 1], 0));
    assert_eq!(roll(&mut cluster, "db1 --timeout 60s", |cluster, _| restart(cluster, 2)), (vec![1], 4));
}

#[test]
fn failing_command_does_not_cut_short_those_of_its_rack() {
    let mut cluster = Cluster::new(4, 1);
    for (node, rack) in (1..).zip(["a", "a", "b", "c"]) {
        cluster.start_with(node, &["--seeds", &cluster.seeds(), "--rack", rack]);
    }
    cluster.ok("cluster init --nodes 4 --shards 4");
    let marker = cluster.path("finished");
    let script = format!("test {{name}} = db2 && sleep 1 && touch {marker}");
    let output = Output::of(cluster.command("node restart --rack a --by-rack --settle 0s -- sh -c").arg(script));
    assert!(output.code == 4 && std::path::Path::new(&marker).exists(), "{output:?}");
}
