//! Tests of one node's reaction to single datagrams. `kvsim gossip` tests whole clusters.

use super::*;
use ringkv_wire::gossip::{ANY_NODE, Digest, StoreSet};

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn at(ms: u64) -> Now {
    Now { boot_ns: ms * 1_000_000, wall_ms: 0 }
}

fn address(node: u32) -> Address {
    format!("kv-{node}:7400").parse().unwrap()
}

fn members(count: u32) -> impl Iterator<Item = (NodeId, Address)> {
    (1..=count).map(|node| (NodeId(node), address(node)))
}

fn record(node: u32, boot: u32, version: u32, suspect: bool) -> Record {
    Record { node: NodeId(node), boot, version, suspect, details: Details::new(address(node)) }
}

/// Returns node 1 of `count`, in its second boot.
fn node(count: u32) -> Gossip {
    let identity = Identity { cluster: CLUSTER, node: NodeId(1), boot: 2 };
    let mut gossip = Gossip::new(identity, Details::new(address(1)), Settings::default()).unwrap();
    gossip.set_members(1, members(count));
    gossip
}

/// Returns a heartbeat from node 2 to node 1.
fn heartbeat(sequence: u64, records: Vec<Record>) -> Datagram {
    let sender = record(2, 2, 0, false);
    Datagram { kind: Kind::Heartbeat, cluster: CLUSTER, to: NodeId(1), sequence, epoch: 1, sender, records }
}

fn receive(gossip: &mut Gossip, ms: u64, datagram: &Datagram) -> Output {
    let mut out = Output::default();
    gossip.receive(at(ms), &datagram.encode(), &mut out);
    out
}

fn tick(gossip: &mut Gossip, ms: u64) -> Output {
    let mut out = Output::default();
    gossip.tick(at(ms), ms, &mut out);
    out
}

fn sent(out: &Output) -> Vec<Datagram> {
    out.datagrams.iter().map(|(_, bytes)| Datagram::decode(bytes).unwrap()).collect()
}

#[test]
fn invalid_settings_are_refused() {
    let new = |node, boot, interval_ms, fanout| {
        let identity = Identity { cluster: CLUSTER, node: NodeId(node), boot };
        Gossip::new(identity, Details::new(address(1)), Settings { interval_ms, fanout }).err()
    };
    assert_eq!(new(1, 1, 49, 3), Some(ConfigError::Interval(49)));
    assert_eq!(new(1, 1, u64::MAX, 3), Some(ConfigError::Interval(u64::MAX)));
    assert_eq!(new(1, 1, 500, 0), Some(ConfigError::Fanout(0)));
    assert_eq!(new(1, 1, 500, 17), Some(ConfigError::Fanout(17)));
    assert!(new(0, 1, 500, 3).is_some() && new(1, 0, 500, 3).is_some());
}

#[test]
fn unusable_datagrams_are_counted_and_change_nothing() {
    let mut gossip = node(3);
    receive(&mut gossip, 0, &heartbeat(100, vec![]));
    let good = heartbeat(101, vec![record(3, 1, 0, true)]);
    let edited = |edit: fn(&mut Datagram)| {
        let mut datagram = good.clone();
        edit(&mut datagram);
        datagram.encode()
    };
    for (counter, bytes) in [
        ("dropped_truncated", good.encode()[..40].to_vec()),
        ("dropped_corrupt", good.encode()[..80].to_vec()),
        ("dropped_oversized", edited(|d| d.records = vec![d.records[0].clone(); 50])),
        ("dropped_wrong_cluster", edited(|d| (d.cluster, d.epoch) = (ClusterId([8; 16]), 9))),
        ("dropped_wrong_node", edited(|d| d.to = NodeId(3))),
        ("dropped_unknown_sender", edited(|d| d.sender.node = NodeId(4))),
        ("dropped_stale", edited(|d| d.sequence = 100)),
        ("dropped_stale", edited(|d| d.sequence = 36)),
        ("dropped_stale", edited(|d| d.sender.boot = 1)),
    ] {
        let before = Vec::from_iter(gossip.counters().named());
        let mut out = Output::default();
        gossip.receive(at(0), &bytes, &mut out);
        let changed: Vec<_> = gossip.counters().named().filter(|c| !before.contains(c)).collect();
        assert_eq!(changed.iter().map(|c| c.0).collect::<Vec<_>>(), ["datagrams_received", counter]);
        assert!(out.events.is_empty() && out.datagrams.is_empty(), "{counter}: {out:?}");
    }
    let reordered = receive(&mut gossip, 0, &Datagram { sequence: 37, ..good });
    assert!(reordered.events.contains(&Event::StateChanged(NodeId(3), State::Suspect)));
}

#[test]
fn a_silent_node_is_suspect_after_6_rounds_and_down_after_18() {
    let mut gossip = node(2);
    let mut changes = Vec::new();
    for round in 0..100 {
        changes.extend(tick(&mut gossip, round * 500).events.into_iter().map(|event| (round, event)));
        if round <= 50 {
            receive(&mut gossip, round * 500, &heartbeat(round + 1, vec![]));
        }
        let phi = gossip.node(at(round * 500), NodeId(2)).unwrap().phi.unwrap();
        assert_eq!(phi >= 8.0, round >= 56, "phi {phi} in round {round}");
    }
    let change = |round, state| (round, Event::StateChanged(NodeId(2), state));
    assert_eq!(changes, [change(56, State::Suspect), change(68, State::Down)]);
}

#[test]
fn a_paused_node_suspects_nobody() {
    let mut gossip = node(3);
    tick(&mut gossip, 0);
    assert_eq!(tick(&mut gossip, 10_000).events, []);
    assert_eq!(gossip.counters().pauses, 1);
}

#[test]
fn a_suspicion_is_refuted_once() {
    let mut gossip = node(2);
    let replies = sent(&receive(&mut gossip, 0, &heartbeat(1, vec![record(1, 2, 0, true)])));
    assert_eq!(replies.iter().map(|reply| reply.sender.rank()).collect::<Vec<_>>(), [(2, 1, false)]);
    assert_eq!(sent(&receive(&mut gossip, 0, &heartbeat(2, vec![record(1, 2, 0, true)]))), []);
}

#[test]
fn a_node_behind_a_copy_is_told_and_raises_its_boot_count() {
    let mut original = node(2);
    receive(&mut original, 0, &heartbeat(1, vec![]));
    let identity = Identity { cluster: CLUSTER, node: NodeId(2), boot: 1 };
    let mut clone = Gossip::new(identity, Details::new(address(9)), Settings::default()).unwrap();
    clone.set_members(1, members(2));
    clone.set_seeds(vec![address(1)]);
    let to_seed = sent(&tick(&mut clone, 0)).into_iter().find(|datagram| datagram.to == ANY_NODE).unwrap();
    let reply = receive(&mut original, 0, &to_seed);
    assert_eq!(reply.datagrams[0].0, address(9));
    receive(&mut clone, 0, &sent(&reply)[0]);
    assert_eq!(sent(&tick(&mut clone, 500))[0].sender.boot, 3);
}

#[test]
fn a_newer_epoch_is_reported_once_and_passed_on() {
    let mut gossip = node(2);
    let from_new_member = Datagram { epoch: 5, sender: record(3, 1, 0, false), ..heartbeat(1, vec![]) };
    assert_eq!(receive(&mut gossip, 0, &from_new_member).events, [Event::NewerEpoch(5)]);
    assert_eq!(receive(&mut gossip, 0, &from_new_member).events, []);
    assert_eq!(sent(&tick(&mut gossip, 0))[0].epoch, 5);
}

#[test]
fn members_come_only_from_the_map() {
    let mut gossip = node(3);
    let states = |gossip: &Gossip| gossip.nodes(at(0)).map(|node| node.state).collect::<Vec<_>>();
    receive(&mut gossip, 0, &heartbeat(1, vec![record(3, 1, 0, true), record(4, 1, 0, false)]));
    tick(&mut gossip, 0);
    assert_eq!(states(&gossip), [State::Alive, State::Alive, State::Suspect]);

    gossip.set_members(2, [(NodeId(2), address(8)), (NodeId(4), address(9))]);
    assert_eq!(states(&gossip), [State::Alive, State::Alive, State::Unknown]);
    let addresses: Vec<_> = gossip.nodes(at(0)).map(|node| node.details.address.clone()).collect();
    assert_eq!(addresses, [address(1), address(2), address(9)], "an announced address overrides the map");
    for datagram in (1..30).flat_map(|round| sent(&tick(&mut gossip, round * 500))) {
        assert!(datagram.to != NodeId(3) && datagram.records.iter().all(|record| record.node != NodeId(3)));
    }
}

#[test]
fn the_largest_records_are_pushed_and_synced() {
    let long = |node: u32| format!("{0}.{0}.{0}.{node:058}a:7400", "a".repeat(62)).parse::<Address>().unwrap();
    let details = |node| Details {
        address: long(node),
        client_address: Some(long(node)),
        failed_stores: StoreSet::new([0, 255]).unwrap(),
    };
    let mut gossip = node(5);
    gossip.set_details(details(1));
    for node in 3..=5 {
        let large = Record { details: details(node), ..record(node, 1, 0, false) };
        receive(&mut gossip, 0, &heartbeat(node.into(), vec![large]));
    }
    let large = |out: &Output| -> Vec<u32> {
        sent(out).iter().flat_map(|d| &d.records).map(|record| record.node.0).filter(|&node| node > 2).collect()
    };
    assert_eq!(large(&tick(&mut gossip, 0)), [3, 4, 5]);
    let kind = Kind::Push(Digest { first: NodeId(0), last: NodeId(u32::MAX), hash: 0 });
    assert_eq!(large(&receive(&mut gossip, 500, &Datagram { kind, ..heartbeat(9, vec![]) })), [3, 4, 5]);
    assert_eq!(gossip.node(at(0), NodeId(3)).unwrap().details.failed_stores.iter().collect::<Vec<_>>(), [0, 255]);
}

#[test]
fn a_minority_contacts_its_seeds_in_turn() {
    for count in [2, 3, 5, 10] {
        let mut gossip = node(4);
        let seeds = Vec::from_iter((10..10 + count).map(address));
        gossip.set_seeds(seeds.clone());
        let rounds = (0..u64::from(count)).flat_map(|round| tick(&mut gossip, round * 500).datagrams);
        let contacted = Vec::from_iter(rounds.map(|(to, _)| to));
        assert!(seeds.iter().all(|seed| contacted.contains(seed)), "{count} seeds");
    }
}

#[test]
fn a_minority_contacts_a_seed_in_every_round() {
    for (count, expected) in [(3, 1), (4, 10)] {
        let mut gossip = node(count);
        gossip.set_seeds(vec![address(9)]);
        let to_seed = (0..10).map(|round| {
            receive(&mut gossip, round * 500, &heartbeat(round + 1, vec![]));
            tick(&mut gossip, round * 500).datagrams.iter().filter(|(to, _)| *to == address(9)).count()
        });
        assert_eq!(to_seed.sum::<usize>(), expected, "{count} members");
    }
}
