//! Tests of gossip between real processes. They read each node's view from its status reply.

use super::nodes::{Cluster, ClusterSpec};
use super::raw::RawClient;
use ringkv_wire::gossip::{self, Datagram, Details, Record};
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::store_status::GossipState::{self, Alive, Down};
use ringkv_wire::store_status::GossipView;
use std::net::UdpSocket;

fn spec(nodes: u32) -> ClusterSpec {
    ClusterSpec { nodes, io_backend: "epoll", ..ClusterSpec::default() }
}

/// Polls the view of `node` until `done` accepts it, and returns it.
fn wait_for(cluster: &Cluster, node: u32, done: impl Fn(&GossipView) -> bool) -> GossipView {
    ringkv_testbed::wait_for(|| cluster.status(node).and_then(|status| status.gossip).unwrap_or_default(), done)
}

/// Waits until each of `observers` sees the members with these states and boot counts.
fn wait_for_states(cluster: &Cluster, observers: &[u32], expected: &[(GossipState, u32)]) {
    for &observer in observers {
        wait_for(cluster, observer, |view| {
            Vec::from_iter(view.nodes.iter().map(|seen| (seen.state, seen.boot))) == expected
        });
    }
}

fn record(cluster: &Cluster, node: u32, boot: u32) -> Record {
    Record { node: NodeId(node), boot, version: 0, suspect: false, details: Details::new(cluster.address(node).into()) }
}

/// Returns the first heartbeat of node 2 to node 1.
fn heartbeat(cluster: &Cluster, boot: u32) -> Datagram {
    let kind = gossip::Kind::Heartbeat;
    let sender = record(cluster, 2, boot);
    Datagram { kind, cluster: cluster.map().cluster, to: NodeId(1), sequence: 1, epoch: 1, sender, records: Vec::new() }
}

fn send_to_node_1(cluster: &Cluster, bytes: &[u8]) {
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(bytes, cluster.address(1)).unwrap();
}

fn assert_serves(cluster: &Cluster) {
    let mut client = RawClient::new(cluster);
    client.put(b"key", b"value", None);
    assert_eq!(client.get(b"key", None).as_deref(), Some(&b"value"[..]));
}

#[test]
fn killed_node_is_down_and_returns_with_a_higher_boot_count() {
    let mut cluster = Cluster::start(spec(3));
    wait_for_states(&cluster, &[1, 2, 3], &[(Alive, 1); 3]);
    cluster.kill(3);
    wait_for_states(&cluster, &[1, 2], &[(Alive, 1), (Alive, 1), (Down, 1)]);
    cluster.boot(3);
    wait_for_states(&cluster, &[1, 2, 3], &[(Alive, 1), (Alive, 1), (Alive, 2)]);
    cluster.wait_for_log(1, &format!("node 3 at {} is down", cluster.address(3)));
}

#[test]
fn members_with_names_find_each_other() {
    let mut cluster = Cluster::plan(spec(2));
    let names = [1, 2].map(|node| format!("localhost:{}", cluster.address(node).port()));
    cluster.seeds = vec![names[0].clone()];
    (1..).zip(&names).for_each(|(node, name)| cluster.boot_with(node, &["--advertise", name]));
    cluster.init();
    wait_for_states(&cluster, &[1, 2], &[(Alive, 1); 2]);
}

#[test]
fn bad_datagrams_are_counted_and_change_nothing() {
    // The test takes the place of node 2.
    let mut cluster = Cluster::start(spec(2));
    (1..=2).for_each(|node| cluster.kill(node));
    let _port_of_node_2 = UdpSocket::bind(cluster.address(2)).unwrap();
    cluster.boot(1);
    wait_for(&cluster, 1, |view| view.nodes.first().is_some_and(|seen| seen.boot == 2));
    send_to_node_1(&cluster, &heartbeat(&cluster, 5).encode());
    wait_for(&cluster, 1, |view| view.nodes.get(1).is_some_and(|seen| seen.boot == 5));
    // Without further heartbeats, node 2 goes down. A replay must not revive it.
    wait_for_states(&cluster, &[1], &[(Alive, 2), (Down, 5)]);

    // This datagram would raise the boot count if it were accepted.
    let newer = heartbeat(&cluster, 9).encode();
    let mut corrupt = newer.clone();
    corrupt[30] ^= 1;
    let bad = [
        ("dropped_truncated", newer[..20].to_vec()),
        ("dropped_oversized", [&newer[..], &[0; 4000]].concat()),
        ("dropped_corrupt", corrupt),
        ("dropped_stale", heartbeat(&cluster, 5).encode()),
        ("dropped_wrong_node", Datagram { to: NodeId(2), ..heartbeat(&cluster, 9) }.encode()),
        ("dropped_wrong_cluster", Datagram { cluster: ClusterId([1; 16]), ..heartbeat(&cluster, 9) }.encode()),
    ];
    bad.iter().for_each(|(_, bytes)| send_to_node_1(&cluster, bytes));
    let view = wait_for(&cluster, 1, |view| bad.iter().all(|(counter, _)| view.counters.get(*counter) > Some(&0)));
    for (counter, _) in &bad {
        assert_eq!(view.counters[*counter], 1, "{counter}");
    }
    assert_eq!((view.nodes[1].state, view.nodes[1].boot), (Down, 5));
}

#[test]
fn taken_udp_port_delays_only_gossip() {
    let mut cluster = Cluster::plan(spec(2));
    let taken = UdpSocket::bind(cluster.address(1)).unwrap();
    (1..=2).for_each(|node| cluster.boot(node));
    cluster.init();
    wait_for(&cluster, 1, |view| view.stopped.as_ref().is_some_and(|reason| reason.contains("cannot bind UDP")));
    wait_for_states(&cluster, &[2], &[(Down, 0), (Alive, 1)]);
    // Every write needs both nodes.
    assert_serves(&cluster);
    drop(taken);
    wait_for_states(&cluster, &[1, 2], &[(Alive, 1); 2]);
}

#[test]
fn node_outlasts_the_record_of_a_copy() {
    let cluster = Cluster::start(spec(2));
    wait_for_states(&cluster, &[1], &[(Alive, 1); 2]);
    send_to_node_1(&cluster, &Datagram { records: vec![record(&cluster, 1, 77)], ..heartbeat(&cluster, 2) }.encode());
    wait_for(&cluster, 2, |view| view.nodes.first().is_some_and(|seen| (seen.state, seen.boot) == (Alive, 78)));
    assert_serves(&cluster);
}

#[test]
fn store_that_cannot_open_is_announced() {
    let mut cluster = Cluster::start(ClusterSpec { stores: 2, ..spec(2) });
    cluster.kill(2);
    // An I/O error, unlike corruption, does not lead to a reset.
    let wal = cluster.data_dir(2).join("store-0001/log");
    std::fs::remove_dir_all(&wal).unwrap();
    std::fs::write(&wal, "not a directory").unwrap();
    cluster.boot(2);
    wait_for(&cluster, 1, |view| view.nodes.get(1).is_some_and(|seen| seen.failed_stores == [1]));
}

#[test]
fn members_follow_the_map_from_a_single_node_on() {
    let mut cluster = Cluster::start(spec(1));
    wait_for_states(&cluster, &[1], &[(Alive, 1)]);
    cluster.boot(2);
    wait_for_states(&cluster, &[1, 2], &[(Alive, 1); 2]);
}
