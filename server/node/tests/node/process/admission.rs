//! Tests that administration reaches a node whose connections are used up, and that clients learn why they do not.

use super::harness::{IO_BACKENDS, Node, NodeEnv, handshake};
use ringkv_net::{Dialer, admin};
use ringkv_testbed::{TIMEOUT, block_on, eventually};
use ringkv_wire::hello::HandshakeStatus;
use ringkv_wire::ids::{ClusterId, StoreId};
use ringkv_wire::msg::admin::Command;
use std::net::TcpStream;
use std::time::Duration;

const STORE: StoreId = StoreId::new(1, 0);

#[test]
fn administration_gets_in_when_clients_and_idle_sockets_have_used_up_the_connections() {
    let env = NodeEnv::new(1);
    let node = Node::start_with_fd_limit(&env, 256);
    let mut held = Vec::new();
    // Accepted and rejected clients both keep their sockets.
    eventually(|| {
        held.extend((0..300).filter_map(|_| handshake(env.address(), STORE)));
        held.last().filter(|(_, reply)| reply.status == HandshakeStatus::Busy).map(drop).ok_or("the node has room")
    });
    let _idle: Vec<_> = (0..100).filter_map(|_| TcpStream::connect(env.address()).ok()).collect();

    let dialer = Dialer::new(TIMEOUT);
    let address = env.address().into();
    let any = ClusterId::default();
    eventually(|| block_on(admin::fetch_map(&dialer, &address, any)));
    eventually(|| block_on(admin::fetch_status(&dialer, &address, any, STORE)));
    block_on(admin::call(&dialer, &[address], 1, Command::Plan(Vec::new()), TIMEOUT)).unwrap();

    let builder = ringkv::Client::builder().seeds([env.address()]).connect_timeout(Duration::from_millis(500));
    eventually(|| match builder.clone().connect_blocking() {
        Err(error) if error.to_string().contains(&format!("{}: the node has too many clients", env.address())) => {
            Ok(())
        }
        other => Err(format!("{other:?}")),
    });
    node.wait_for_log("reports `too many clients`");
}

#[test]
fn rejected_hellos_whose_senders_stay_connected_hold_few_descriptors() {
    for backend in IO_BACKENDS {
        let env = NodeEnv::new(1);
        let node = Node::spawn_in_shell(&env, "ulimit -n 256", &["--io-backend", backend]).wait_ready(&env);
        let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().count();
        let before = descriptors();
        let held = Vec::from_iter((0..120).filter_map(|_| handshake(env.address(), StoreId::new(9, 0))));
        assert_eq!(held.iter().filter(|(_, reply)| reply.status == HandshakeStatus::WrongStore).count(), 120);
        let after = descriptors();
        assert!(after < before + 40, "{backend}: {before} descriptors before, and {after} after");
    }
}
