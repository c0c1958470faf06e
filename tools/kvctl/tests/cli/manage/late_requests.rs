//! Requests that wait in the socket of a paused node undo nothing when it resumes.

use ringkv_net::Dialer;
use ringkv_testbed::{Signal, block_on};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{Hello, Role};
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::admin::{AdminRequest, Command};

use crate::harness::Cluster;

#[test]
fn drop_that_waited_at_a_paused_node_spares_the_next_keyspace_of_its_name() {
    let cluster = Cluster::founded(3, "");
    cluster.ok("keyspace create orders");
    block_on(async {
        let hello = Hello { role: Role::Admin, ..Hello::client(Default::default(), StoreId::new(3, 0)) };
        let address = cluster.address(3).parse().unwrap();
        let (mut socket, _) = Dialer::new(ringkv_testbed::TIMEOUT).dial(&address, hello).await.unwrap();
        cluster.node(3).signal(Signal::STOP);
        let command = Command::DropKeyspace { name: "orders".into(), id: None };
        let mut bytes = Vec::new();
        frame::encode_with(Kind::Admin, 1, &mut bytes, |out| AdminRequest { id: 1, command, ticket: None }.encode(out));
        socket.send(&bytes).await.unwrap();

        for line in ["keyspace drop orders --yes", "keyspace create orders", "put first 1 --keyspace orders"] {
            cluster.ok(line);
        }
        cluster.node(3).signal(Signal::CONT);
        assert_eq!(socket.peek(&mut [0]).await.unwrap(), 1, "the node must answer the request");
    });
    cluster.wait("status", 0, |_| true);
    assert_eq!(cluster.ok("get first --keyspace orders"), "1");
}
