//! `kvctl cluster init` and `kvctl cluster settings`.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello, Role};
use ringkv_wire::msg::admin::AdminReply;
use serde_json::{Value, json};

use crate::harness::{Cluster, column};

#[test]
fn init_waits_for_starting_nodes_and_works_only_once() {
    let mut cluster = Cluster::new(3, 1);
    (1..=2).for_each(|node| cluster.start(node));
    cluster.fails(&format!("status --seeds {}", cluster.address(1)), 2, &["kvctl cluster init"]);
    cluster.fails("cluster init --timeout-ms 500", 2, &[&cluster.address(3), "every seed must answer"]);

    let init = cluster.command("cluster init --nodes 3 --json").stdout(Stdio::piped()).spawn().unwrap();
    cluster.start(3);
    let founded: Value = serde_json::from_slice(&init.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(
        (column(&founded["nodes"], "name"), &founded["replicas"]),
        (["db1", "db2", "db3"].map(Value::from).to_vec(), &json!(3))
    );
    assert_eq!(cluster.json("moves")["at_rest"], true);

    cluster.fails("cluster init", 1, &["already belongs", founded["cluster"].as_str().unwrap()]);
    // The first seed has no cluster, but the second has.
    let waiting = cluster.address(4);
    let member = cluster.address(2);
    cluster.start_with(4, &["--seeds", &cluster.address(5)]);
    cluster.fails(&format!("cluster init --seeds {waiting},{member}"), 1, &[&member, "already belongs"]);
    cluster.fails(&format!("status --seeds {waiting}"), 2, &["no cluster"]);
}

#[test]
fn bad_settings_are_refused_and_good_ones_are_kept() {
    let mut cluster = Cluster::new(1, 1);
    cluster.start(1);
    cluster.fails("cluster init --nodes 1 --shards 4096", 1, &["shards"]);
    cluster.fails("cluster init --nodes 1 --replace-after 1ms", 1, &["1 s"]);
    assert!(cluster.ok("cluster init --nodes 1 --replace-after 90s --move-rate 1MiB").contains("db1"));
    cluster.fails("cluster settings --replace-after 1h --move-rate 1KiB", 1, &["64 KiB/s"]);
    let text = cluster.ok("cluster settings");
    assert!(text.contains("1m 30s") && text.contains("1.0 MiB/s"), "{text}");
    cluster.ok("cluster settings --move-rate unlimited");
    let settings = cluster.json("cluster settings");
    assert_eq!((&settings["replace_after_ms"], &settings["move_bytes_per_s"]), (&json!(90_000), &json!(0)));
}

/// Starts a fake node without a cluster, and returns its address and the number of commands that it has received. It
/// drops the connection of the first command, and refuses the others.
fn forgetful_node() -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let commands = Arc::new(AtomicUsize::new(0));
    let counter = commands.clone();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let mut bytes = [0; HELLO_BYTES];
            socket.read_exact(&mut bytes).unwrap();
            let hello = Hello::decode(&bytes).unwrap();
            let status = if hello.role == Role::Admin { HandshakeStatus::Accepted } else { HandshakeStatus::NoCluster };
            socket.write_all(&Hello { status, ..hello }.encode()).unwrap();
            if socket.read(&mut [0; 4096]).unwrap() > 0 && counter.fetch_add(1, Ordering::SeqCst) > 0 {
                let mut reply = Vec::new();
                frame::encode_with(Kind::AdminReply, 1, &mut reply, |out| AdminReply::Refused("no".into()).encode(out));
                socket.write_all(&reply).unwrap();
            }
        }
    });
    (address, commands)
}

#[test]
fn init_with_an_unknown_outcome_is_repeated_only_to_the_same_node() {
    let (first, to_first) = forgetful_node();
    let (second, to_second) = forgetful_node();
    Cluster::new(1, 1).fails(&format!("cluster init --seeds {first},{second}"), 1, &[]);
    assert_eq!((to_first.load(Ordering::SeqCst), to_second.load(Ordering::SeqCst)), (2, 0));
}
