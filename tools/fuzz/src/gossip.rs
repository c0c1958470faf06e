//! The fuzz target for gossip datagrams and for the state machine that receives them.

use crate::wire::assert_round_trip;
use ringkv_core::gossip::{Gossip, Identity, Output, Settings};
use ringkv_wire::address::Address;
use ringkv_wire::gossip::{Datagram, Details, Digest, Kind, Record, StoreSet};
use ringkv_wire::ids::{ClusterId, NodeId, Now};

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn address(node: u32) -> Address {
    format!("kv-{node}:7400").parse().expect("a valid address")
}

/// Decodes a datagram, both as it is and with a CRC appended, and passes it to a node. The node then runs until its
/// suspicions have expired, and may send only valid datagrams.
pub fn gossip(bytes: &[u8]) -> bool {
    let identity = Identity { cluster: CLUSTER, node: NodeId(1), boot: 2 };
    let mut node = Gossip::new(identity, Details::new(address(1)), Settings::default()).expect("valid settings");
    node.set_members(1, (1..=4).map(|id| (NodeId(id), address(id))));
    let mut out = Output::default();
    node.tick(Now::default(), 0, &mut out);
    let mut accepted = false;
    for bytes in [bytes, &[bytes, &crc32c::crc32c(bytes).to_le_bytes()].concat()] {
        accepted |= assert_round_trip(bytes, Datagram::decode(bytes).map(|datagram| datagram.encode()));
        node.receive(Now::default(), bytes, &mut out);
    }
    for round in 1..=20 {
        node.tick(Now { boot_ns: round * 500_000_000, wall_ms: 0 }, round, &mut out);
    }
    for (_, bytes) in out.datagrams {
        Datagram::decode(&bytes).expect("the node sent an invalid datagram");
    }
    accepted
}

/// Returns one datagram of each kind, without its CRC.
pub fn seeds() -> Vec<Vec<u8>> {
    let record = |node, boot, suspect| {
        let failed_stores = StoreSet::new([1, 9]).expect("small store numbers");
        let details = Details { address: address(node), client_address: Some(address(9)), failed_stores };
        Record { node: NodeId(node), boot, version: 0, suspect, details }
    };
    let seed = |kind| {
        let sender = record(2, 1, false);
        let records = vec![record(1, 2, true), record(3, 0, true), record(4, 1, false)];
        let mut bytes =
            Datagram { kind, cluster: CLUSTER, to: NodeId(1), sequence: 1, epoch: 2, sender, records }.encode();
        bytes.truncate(bytes.len() - 4);
        bytes
    };
    let digest = Digest { first: NodeId(1), last: NodeId(4), hash: 5 };
    [Kind::Heartbeat, Kind::Ping, Kind::Push(digest), Kind::Sync].map(seed).to_vec()
}
