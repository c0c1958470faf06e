//! Tests of each host in isolation, with small test stores and misbehaving clients.

mod harness;
mod scheduler;

use harness::{Client, Counters, TestCore, available_hosts, hello, with_file};
use kvnode::host::HostKind;
use kvnode::host::core_thread::{ConnLimits, CoreMessage, RunningStore, StoreFactory};
use kvnode::host::handover::Handover;
use ringkv_core::share::Tenant;
use ringkv_shard::host::{Host, HostExt, NetEvent, Transport};
use ringkv_storage::disk::{Disk, DiskBuf};
use ringkv_storage::throttle::yield_budget::yield_now;
use ringkv_testbed::wait_until;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[test]
fn small_and_large_frames_are_echoed() {
    for core in TestCore::on_each_host(2, ConnLimits::default()) {
        for address in &core.addresses {
            let mut client = Client::connect(*address);
            client.echo(1, b"");
            client.echo(2, b"key=10");
            client.echo(3, &vec![5; 300 << 10]);
            client.echo(4, &vec![6; MESSAGE_BYTES_MAX]);
        }
    }
}

/// A store without network events. It counts returns from `wait` in `opened` and completed disk writes in `closed`.
#[derive(Clone, Default)]
struct TimerStore(Arc<Counters>);

impl StoreFactory for TimerStore {
    fn build(&self, host: kvnode::host::NodeHost, store: u16) -> RunningStore {
        let counters = self.0.clone();
        with_file(host, store, async move |host, file, stopped| {
            for _ in 0..20 {
                // Stay busy while the host may go to sleep, then wait with only the deadline as a wake-up.
                for _ in 0..100 {
                    yield_now().await;
                }
                host.wait(host.now().boot_ns + 1_000_000).await;
            }
            while !stopped.get() {
                host.wait(host.now().boot_ns + 2_000_000).await;
                counters.opened.fetch_add(1, Ordering::SeqCst);
                // Spawn a task that only a disk completion can finish.
                let file = file.clone();
                let after = host.clone();
                let write = async move { after.disk().write_durable(&file, 4096, DiskBuf::zeroed(4096)).await.0 };
                let counters = counters.clone();
                let waker = host.clone();
                host.spawn(async move {
                    // The last writes may be cancelled when the core shuts down.
                    counters.closed.fetch_add(u64::from(write.await.is_ok()), Ordering::SeqCst);
                    waker.wake();
                });
            }
        })
    }
}

#[test]
fn idle_store_wakes_for_timers_and_tasks() {
    for kind in available_hosts() {
        let factory = TimerStore::default();
        let core = TestCore::with_factory(kind, 2, ConnLimits::default(), factory.0.clone(), factory);
        wait_until("the store has woken often", || core.counters.opened.load(Ordering::SeqCst) > 200);
        core.wait_closed(200);
    }
}

/// A store that counts received bytes in `closed`, and records the most per iteration in `backlog`.
#[derive(Clone, Default)]
struct Sink(Arc<Counters>);

/// The read quota, plus room for the chunk that crosses it.
const QUOTA_BYTES_MAX: u64 = 80 << 10;

impl StoreFactory for Sink {
    fn build(&self, host: kvnode::host::NodeHost, store: u16) -> RunningStore {
        let counters = self.0.clone();
        with_file(host, store, async move |host, _, stopped| {
            let mut events = Vec::new();
            while !stopped.get() {
                host.wait(host.now().boot_ns + 1_000_000).await;
                host.take_events(&mut events);
                let bytes = |event| if let NetEvent::Received { bytes, .. } = event { bytes.len() as u64 } else { 0 };
                let bytes = events.drain(..).map(bytes).sum();
                counters.backlog.fetch_max(bytes, Ordering::SeqCst);
                counters.closed.fetch_add(bytes, Ordering::SeqCst);
            }
        })
    }
}

#[test]
fn read_quota_limits_a_client_in_each_iteration() {
    for kind in available_hosts().into_iter().filter(|kind| *kind != HostKind::Epoll) {
        let sink = Sink::default();
        let core = TestCore::with_factory(kind, 1, ConnLimits::default(), sink.0.clone(), sink);
        let mut socket = TcpStream::connect(core.addresses[0]).unwrap();
        socket.write_all(&hello(Role::Client).encode()).unwrap();
        wait_until("the store has received 20 MiB", || {
            socket.write_all(&vec![0; 1 << 20]).unwrap();
            core.counters.closed.load(Ordering::SeqCst) > 20 << 20
        });
        let max_bytes = core.counters.backlog.load(Ordering::SeqCst);
        assert!(max_bytes <= QUOTA_BYTES_MAX, "{max_bytes} bytes in one iteration");
    }
}

#[test]
fn pipelined_frames_come_back_in_order() {
    for core in TestCore::on_each_host(1, ConnLimits::default()) {
        let mut client = Client::connect(core.addresses[0]);
        for id in 0..2000u64 {
            client.0.send(Kind::Read, id, &vec![id as u8; (id % 300) as usize]).unwrap();
        }
        for id in 0..2000u64 {
            let reply = client.receive().unwrap();
            assert_eq!((reply.id, reply.body.len()), (id, (id % 300) as usize));
        }
    }
}

#[test]
fn handshake_timeout_closes_the_connection() {
    for core in TestCore::on_each_host(1, ConnLimits::default()) {
        let mut silent = Client::without_hello(core.addresses[0]);
        let mut slow = Client::without_hello(core.addresses[0]);
        let bytes = hello(Role::Client).encode();
        let mut closed = false;
        for byte in bytes {
            // At one byte per 100 ms, the hello would take 9.6 s.
            closed = slow.0.stream.write_all(&[byte]).is_err();
            if closed {
                break;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        assert!(closed, "the slow handshake did not time out");
        assert!(silent.is_closed());
        // Neither connection reached the store.
        assert_eq!(core.counters.opened.load(Ordering::SeqCst), 0);
        Client::connect(core.addresses[0]).echo(1, b"still here");
    }
}

#[test]
fn garbage_instead_of_hello_is_closed() {
    for core in TestCore::on_each_host(1, ConnLimits::default()) {
        let mut flipped = hello(Role::Client).encode();
        flipped[50] ^= 1;
        let answered = Hello { status: HandshakeStatus::Accepted, ..hello(Role::Client) }.encode();
        for bytes in [[0xff; ringkv_wire::hello::HELLO_BYTES], flipped, answered] {
            let mut client = Client::without_hello(core.addresses[0]);
            client.0.stream.write_all(&bytes).unwrap();
            assert!(client.is_closed());
        }
        assert_eq!(core.counters.opened.load(Ordering::SeqCst), 0);
        // Garbage after the hello closes only that connection.
        let mut client = Client::connect(core.addresses[0]);
        client.0.stream.write_all(&[0xff; 64]).unwrap();
        assert!(client.receive().is_none());
        Client::connect(core.addresses[0]).echo(1, b"still here");
    }
}

#[test]
fn pending_handshakes_do_not_block_new_clients() {
    for core in TestCore::on_each_host(1, ConnLimits { handshakes_max: 16, ..ConnLimits::default() }) {
        let idle_conns: Vec<_> = (0..200).map(|_| TcpStream::connect(core.addresses[0]).unwrap()).collect();
        Client::connect(core.addresses[0]).echo(1, b"a friend");
        drop(idle_conns);
    }
}

#[test]
fn pending_handshakes_of_one_address_do_not_displace_that_of_another() {
    let core = TestCore::start(HostKind::Epoll, 1, ConnLimits { handshakes_max: 4, ..ConnLimits::default() });
    let mut slow = Client::without_hello(core.addresses[0]);
    let flood = Vec::from_iter((0..16).map(|_| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&std::net::SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
        socket.connect(&core.addresses[0].into()).unwrap();
        TcpStream::from(socket)
    }));
    assert_eq!(flood[8].peek(&mut [0]).unwrap(), 0, "the flood must displace its own connections");
    assert_eq!(slow.0.handshake(hello(Role::Client)).unwrap().status, HandshakeStatus::Accepted);
}

#[test]
fn many_connections_are_served() {
    for core in TestCore::on_each_host(1, ConnLimits::default()) {
        let mut clients: Vec<_> = (0..300).map(|_| Client::connect(core.addresses[0])).collect();
        for (id, client) in clients.iter_mut().enumerate() {
            client.0.send(Kind::Read, id as u64, b"all at once").unwrap();
        }
        for (id, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.receive().unwrap().id, id as u64);
        }
        drop(clients);
        core.wait_closed(300);
    }
}

#[test]
fn client_limit_rejects_clients_but_admits_peers_and_administration() {
    for core in TestCore::on_each_host(1, ConnLimits { clients_max: 2, ..ConnLimits::default() }) {
        let first = Client::connect(core.addresses[0]);
        let _second = Client::connect(core.addresses[0]);
        // The rejection must arrive even though the client sent bytes after its hello that the store never reads.
        let mut third = Client::without_hello(core.addresses[0]);
        let mut bytes = hello(Role::Client).encode().to_vec();
        bytes.resize(200_000, 1);
        third.0.stream.write_all(&bytes).unwrap();
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(third.0.read_hello().unwrap().status, HandshakeStatus::Busy);
        drop(third);
        for role in [Role::Store, Role::Admin] {
            assert_eq!(Client::handshake(core.addresses[0], role).1.status, HandshakeStatus::Accepted);
        }
        drop(first);
        core.wait_closed(1);
        wait_until("a client is accepted", || {
            Client::handshake(core.addresses[0], Role::Client).1.status == HandshakeStatus::Accepted
        });
    }
}

#[test]
fn half_closed_connection_is_closed() {
    for core in TestCore::on_each_host(1, ConnLimits::default()) {
        let mut client = Client::connect(core.addresses[0]);
        client.0.stream.shutdown(Shutdown::Write).unwrap();
        core.wait_closed(1);
        assert!(client.receive().is_none());
    }
}

#[test]
fn queued_bytes_are_delivered_before_close() {
    for core in TestCore::on_each_host(1, ConnLimits::default()) {
        let mut client = Client::connect(core.addresses[0]);
        // Send a request, then one that causes a 6 MiB reply and a close, then bytes that the store never reads.
        // Without a lingering close, the unread bytes would cause a reset and the reply would be lost.
        client.0.send(Kind::Read, 1, b"first").unwrap();
        client.0.send(Kind::Status, 2, &(6u32 << 20).to_le_bytes()).unwrap();
        client.0.send(Kind::Read, 3, &[0; 100_000]).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(client.receive().unwrap().id, 1);
        let last = client.receive().unwrap();
        assert_eq!((last.id, last.body.len()), (2, 6 << 20));
        assert!(client.receive().is_none());
        core.wait_closed(1);
    }
}

#[test]
fn non_reading_client_gets_backpressure() {
    for kind in available_hosts() {
        // The undelivered input of the non-reading client alone exceeds `received_bytes_pause`.
        let limits =
            ConnLimits { backlog_bytes_pause: 1 << 20, received_bytes_pause: 64 << 10, ..ConnLimits::default() };
        let core = TestCore::start(kind, 1, limits);
        let mut non_reader = Client::connect(core.addresses[0]);
        // Each request asks for 16 KiB. Without backpressure, the 256 MiB of replies would exceed the backlog limit.
        let mut requests = Vec::new();
        (0..16_384).for_each(|id| frame::encode(Kind::Write, id, &(16u32 << 10).to_le_bytes(), &mut requests));
        non_reader.0.stream.write_all(&requests).unwrap();
        let mut other = Client::connect(core.addresses[0]);
        for id in 0..100 {
            other.echo(id, b"unharmed");
        }
        // The slow client stays connected until it disconnects by itself.
        assert_eq!(core.counters.closed.load(Ordering::SeqCst), 0, "{kind}");
        drop(non_reader);
        core.wait_closed(1);
    }
}

#[test]
fn backlog_over_limit_closes_the_connection() {
    let limits = ConnLimits { backlog_bytes_max: 4 << 20, ..ConnLimits::default() };
    for core in TestCore::on_each_host(1, limits) {
        let (mut non_reader, _) = Client::handshake(core.addresses[0], Role::Store);
        for id in 0..4096 {
            if non_reader.0.send(Kind::Write, id, &(256u32 << 10).to_le_bytes()).is_err() {
                break;
            }
        }
        core.wait_closed(1);
        assert!(core.counters.backlog.load(Ordering::SeqCst) < 6 << 20);
        Client::connect(core.addresses[0]).echo(1, b"still here");
    }
}

#[test]
fn dial_reports_opened_or_closed() {
    for core in TestCore::on_each_host(2, ConnLimits::default()) {
        let mut client = Client::connect(core.addresses[0]);
        // Dial another store by name: both ends report the connection.
        client.0.send(Kind::Map, 1, format!("localhost:{}", core.addresses[1].port()).as_bytes()).unwrap();
        client.receive().unwrap();
        wait_until("both ends have the connection", || core.counters.opened.load(Ordering::SeqCst) == 3);
        // Dial a port without a listener.
        let unreachable = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        client.0.send(Kind::Map, 2, unreachable.to_string().as_bytes()).unwrap();
        client.receive().unwrap();
        core.wait_closed(1);
        // Dial a listener that never replies.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        client.0.send(Kind::Map, 3, silent.local_addr().unwrap().to_string().as_bytes()).unwrap();
        client.receive().unwrap();
        core.wait_closed(2);
        client.echo(4, b"still here");
    }
}

#[test]
fn core_adopts_a_handed_over_connection() {
    for core in TestCore::on_each_host(2, ConnLimits::default()) {
        let plain = |socket| Handover { socket, tls: None, transport: Transport::Unsecured, tenant: Tenant::CLUSTER };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = Client::without_hello(listener.local_addr().unwrap());
        let (socket, _) = listener.accept().unwrap();
        socket.set_nonblocking(true).unwrap();
        // Bytes that the client sent after its hello are still in the socket.
        client.0.send(Kind::Read, 1, b"early").unwrap();
        core.mailbox.post(CoreMessage::Adopt { store: 1, connection: plain(socket), hello: hello(Role::Client) });
        assert_eq!(client.0.read_hello().unwrap().from.store, 1);
        assert_eq!(&client.receive().unwrap().body[..], b"early");
        // A connection for an unknown store is closed.
        let mut client = Client::without_hello(listener.local_addr().unwrap());
        let (socket, _) = listener.accept().unwrap();
        core.mailbox.post(CoreMessage::Adopt { store: 9, connection: plain(socket), hello: hello(Role::Client) });
        assert!(client.is_closed());
    }
}
