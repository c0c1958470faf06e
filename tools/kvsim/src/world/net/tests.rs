//! Tests of connection setup, delivery and closing on the virtual network.

use super::*;
use crate::world::clock::MachineClock;
use crate::world::executor::{Executor, TaskGroup};
use crate::world::host::{HostParts, VirtualHost};
use crate::world::rng::{SimRng, Stream};
use bytes::Bytes;
use ringkv_shard::host::{ConnId, Host, HostExt, NetEvent};
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_wire::hello::{ANY_STORE, Hello};
use ringkv_wire::ids::{ClientId, StoreId};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

mod retransmit;

const MS: u64 = 1_000_000;

struct TestNet {
    exec: Executor,
    net: Net,
    seed: u64,
    server: Machine,
    client: Machine,
}

fn address() -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 7000))
}

impl TestNet {
    fn new(seed: u64) -> TestNet {
        let exec = Executor::new(seed);
        let net = Net::new(exec.clone(), seed, LinkQuality::LAN);
        let server = net.add_machine();
        let client = net.add_machine();
        TestNet { exec, net, seed, server, client }
    }

    fn host(&self, machine: Machine) -> VirtualHost {
        VirtualHost::new(HostParts {
            exec: self.exec.clone(),
            net: self.net.clone(),
            machine,
            group: self.exec.new_group(),
            clock: Rc::new(MachineClock::new(0, 0, 0)),
            disk: FaultDisk::new(self.seed),
            rng: SimRng::new(self.seed, Stream::Store, machine.0 as u64),
        })
    }

    /// Starts a server that echoes all bytes, and returns its task group.
    fn start_echo_server(&self) -> TaskGroup {
        let host = self.host(self.server);
        let port = host.port();
        let group = port.group();
        self.net.listen(address(), group, [(0, port)]);
        let task_host = host.clone();
        host.spawn(async move {
            let mut events = Vec::new();
            loop {
                task_host.wait(u64::MAX).await;
                task_host.take_events(&mut events);
                for event in events.drain(..) {
                    match event {
                        NetEvent::Opened { conn, hello, inbound } => {
                            assert!(inbound);
                            task_host.send(conn, Bytes::copy_from_slice(&hello.encode()));
                        }
                        NetEvent::Received { conn, bytes } => task_host.send(conn, bytes),
                        NetEvent::Closed { .. } => {}
                    }
                }
            }
        });
        group
    }

    fn client(&self) -> (VirtualHost, ConnId) {
        let host = self.host(self.client);
        let hello = Hello::client(ClientId([7; 16]), StoreId::new(0, ANY_STORE));
        let conn = host.connect(&address().into(), hello);
        (host, conn)
    }

    fn run(&self, until_ns: u64) {
        loop {
            self.exec.run_ready();
            self.net.transmit_all();
            if !self.exec.advance(until_ns) {
                return;
            }
        }
    }
}

/// Drains a host's events. Returns whether an outgoing connection opened, the bytes received, and whether one closed.
fn take_observed(host: &VirtualHost) -> (bool, Vec<u8>, bool) {
    let mut events = Vec::new();
    host.take_events(&mut events);
    let mut opened = false;
    let mut received = Vec::new();
    let mut closed = false;
    for event in events {
        match event {
            NetEvent::Opened { inbound, .. } => opened = !inbound,
            NetEvent::Received { bytes, .. } => received.extend_from_slice(&bytes),
            NetEvent::Closed { .. } => closed = true,
        }
    }
    (opened, received, closed)
}

#[test]
fn bytes_are_delivered_in_order() {
    for seed in 0..50 {
        let world = TestNet::new(seed);
        world.start_echo_server();
        let (host, conn) = world.client();
        world.run(10 * MS);
        let sent: Vec<u8> = (0..200).collect();
        for byte in &sent {
            host.send(conn, Bytes::copy_from_slice(&[*byte]));
            world.run(world.exec.now_ns() + MS / 10);
        }
        world.run(2_000 * MS);
        assert_eq!(take_observed(&host), (true, sent, false), "seed {seed}");
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let trace = |seed| {
        let world = TestNet::new(seed);
        world.start_echo_server();
        let (host, conn) = world.client();
        host.send(conn, Bytes::from_static(b"hello, echo"));
        world.run(1_000 * MS);
        assert_eq!(take_observed(&host).1, b"hello, echo");
        world.exec.trace()
    };
    assert_eq!(trace(3), trace(3));
    assert_ne!(trace(3), trace(4));
}

#[test]
fn connect_without_a_listener_fails() {
    let world = TestNet::new(1);
    let (host, _) = world.client();
    world.run(10_000 * MS);
    assert_eq!(take_observed(&host), (false, Vec::new(), true), "an unknown address must time out");
    assert_eq!(world.net.connections(), 0);

    let group = world.start_echo_server();
    world.net.process_died(group, false);
    world.exec.kill(group);
    let (host, _) = world.client();
    world.run(10_100 * MS);
    assert_eq!(take_observed(&host), (false, Vec::new(), true), "a closed port must refuse immediately");
}

#[test]
fn close_is_delivered_after_queued_bytes() {
    let world = TestNet::new(9);
    let host = world.host(world.server);
    let port = host.port();
    world.net.listen(address(), port.group(), [(0, port)]);
    let (client, conn) = world.client();
    world.run(50 * MS);
    client.send(conn, Bytes::from_static(b"last words"));
    client.close(conn);
    client.send(conn, Bytes::from_static(b"too late"));
    world.run(1_000 * MS);
    let (_, received, closed) = take_observed(&host);
    assert_eq!((received, closed), (b"last words".to_vec(), true));
    assert!(take_observed(&client).2);
    assert_eq!(world.net.connections(), 0);
}

#[test]
fn wait_returns_on_deadline_wake_or_event() {
    let world = TestNet::new(4);
    let host = world.host(world.server);
    let log = Rc::new(RefCell::new(Vec::new()));
    let task_host = host.clone();
    let wakeups = log.clone();
    host.spawn(async move {
        for until_ms in [10, 1_000, 2_000] {
            task_host.wait(until_ms * MS).await;
            wakeups.borrow_mut().push(task_host.now().boot_ns / MS);
        }
    });
    world.run(100 * MS);
    host.wake();
    world.run(200 * MS);
    let port = host.port();
    port.event(NetEvent::Closed { conn: ConnId(1) });
    world.run(300 * MS);
    assert_eq!(log.borrow()[..2], [10, 100]);
    assert!((200..231).contains(&log.borrow()[2]), "{:?}", log.borrow());
}

#[test]
fn corrupting_link_changes_one_byte_per_send() {
    let world = TestNet::new(6);
    world.start_echo_server();
    let (host, conn) = world.client();
    world.run(50 * MS);
    assert!(take_observed(&host).0);
    world.net.set_quality(
        world.client,
        world.server,
        Some(LinkQuality { corruptions_per_10k: 10_000, ..LinkQuality::LAN }),
    );
    host.send(conn, Bytes::from(vec![7; 100]));
    world.run(2_000 * MS);
    let (_, received, closed) = take_observed(&host);
    assert_eq!((received.len(), received.iter().filter(|byte| **byte != 7).count(), closed), (100, 1, false));
}
