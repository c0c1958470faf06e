//! The sample of a gossip datagram.

use super::{Sample, bytes, hex, series};
use ringkv_wire::gossip::{Datagram, Details, Digest, Kind, Record, StoreSet};
use ringkv_wire::ids::{ClusterId, NodeId};

pub fn sample() -> Sample {
    let address = |text: &str| text.parse().expect("a valid address");
    let failed_stores = StoreSet::new([9, 0]).expect("small store numbers");
    let details = Details { address: address("b:71"), client_address: Some(address("c:72")), failed_stores };
    let datagram = Datagram {
        kind: Kind::Push(Digest { first: NodeId(1), last: NodeId(24), hash: 0x0102_0304_0506_0708 }),
        cluster: ClusterId(series(0x10)),
        to: NodeId(9),
        sequence: 0x42,
        epoch: 5,
        sender: Record { node: NodeId(7), boot: 2, version: 3, suspect: false, details: Details::new(address("a:71")) },
        records: vec![Record { node: NodeId(8), boot: 1, version: 0, suspect: true, details }],
    };
    Sample {
        name: "gossip datagram",
        golden: hex(bytes::GOSSIP),
        encoded: datagram.encode(),
        round_trip: |b| Ok(Datagram::decode(&b)?.encode()),
        checksummed: true,
    }
}
