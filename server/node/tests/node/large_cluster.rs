//! Tests of a meta leader to which the stores of a large cluster report. The test plays those stores.

use crate::cluster::nodes::{Cluster, ClusterSpec};
use ringkv_core::lineage::{Lineage, Local, Record};
use ringkv_testbed::{RawConn, TIMEOUT, wait_for};
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::{Hello, Link, Role};
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::meta::{MetaMessage, StoreReport};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo};

const LEADER: StoreId = StoreId::new(1, 0);
/// The stores of the second node that report. They are more than the receive buffers of a core.
const REPORTERS: std::ops::Range<u16> = 100..250;

/// Opens the append link of the store `from`, whose map has the first epoch.
fn open_link(cluster: &Cluster, map: &ClusterMap, from: StoreId) -> RawConn {
    let to_leader = Hello::client(Default::default(), LEADER);
    let hello = Hello { cluster: map.cluster, role: Role::Store, link: Link::Append, from, epoch: 1, ..to_leader };
    let mut conn = RawConn::connect(cluster.address(1), hello, TIMEOUT).unwrap();
    let mut record = Record::default();
    record.begin_boot(from, map, 0, 7);
    let local = Local { now_ns: 0, map, position: 1, awaits_reset: false };
    let mut greeting = Lineage::new(from, map.address(from).unwrap(), record).greeting(local, LEADER);
    greeting.epoch = 1;
    let mut body = Vec::new();
    greeting.encode(&mut body);
    conn.send(Kind::Greeting, 0, &body).unwrap();
    assert_eq!(conn.receive().unwrap().kind, Kind::Greeting);
    conn
}

#[test]
fn meta_leader_dials_no_reporter_for_its_answer_and_few_for_the_map() {
    for (io_backend, stores) in [("auto", 1024), ("epoll", 256)] {
        let spec = ClusterSpec { nodes: 1, replicas: 1, shards: 1, io_backend, ..ClusterSpec::default() };
        let cluster = Cluster::start(spec);
        // Nothing listens at this address, so the status lists each store that the leader dials.
        let node = NodeInfo { weight: 0, ..NodeInfo::new(NodeId(2), "127.0.0.1:1".parse().unwrap(), stores) };
        cluster.admin(Command::Join(node.profile())).unwrap();
        let map = cluster.wait_for_map(|map| map.nodes.len() == 2);

        let mut links = Vec::from_iter(REPORTERS.map(|store| open_link(&cluster, &map, StoreId::new(2, store))));
        let mut report = Vec::new();
        MetaMessage::Report(StoreReport { epoch: 1, ..StoreReport::default() }).encode(&mut report);
        links.iter_mut().for_each(|link| link.send(Kind::Meta, 0, &report).unwrap());
        for link in &mut links {
            let answer = MetaMessage::decode(link.receive().unwrap().body).unwrap();
            assert_eq!(answer, MetaMessage::Leader(Some(LEADER)));
        }

        let count_dialed = || {
            let unlinked = cluster.status(1).unwrap().unlinked_peers;
            unlinked.iter().filter(|peer| REPORTERS.contains(&peer.store)).count()
        };
        let dialed = wait_for(count_dialed, |dialed| *dialed > 0);
        assert!(dialed < 10, "the map has gone to {dialed} stores of one node");
    }
}
