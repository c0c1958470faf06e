//! Tests of retransmission, user timeout and keepalive under partitions and crashes.

use super::*;

/// Returns a network with an echo server's task group, a client host, and an open connection between them.
fn connected(seed: u64) -> (TestNet, TaskGroup, VirtualHost, ConnId) {
    let world = TestNet::new(seed);
    let group = world.start_echo_server();
    let (host, conn) = world.client();
    world.run(50 * MS);
    assert!(take_observed(&host).0);
    (world, group, host, conn)
}

impl TestNet {
    fn cut(&self, forward: bool, reverse: bool) {
        self.net.set_cut(self.client, self.server, forward);
        self.net.set_cut(self.server, self.client, reverse);
    }
}

const NO_EVENTS: (bool, Vec<u8>, bool) = (false, Vec::new(), false);

#[test]
fn partition_delays_bytes_until_the_next_retransmit() {
    for (forward, reverse) in [(true, false), (false, true), (true, true)] {
        let (world, _, host, conn) = connected(5);
        world.cut(forward, reverse);
        host.send(conn, Bytes::from_static(b"old"));
        world.run(1_050 * MS);
        assert_eq!(take_observed(&host), NO_EVENTS);
        world.cut(false, false);
        // Retransmissions happen 0.2, 0.6, 1.4 and 3 s after the first attempt.
        world.run(1_440 * MS);
        host.send(conn, Bytes::from_static(b", new"));
        assert_eq!(take_observed(&host), NO_EVENTS, "new bytes must not overtake blocked bytes");
        world.run(1_800 * MS);
        assert_eq!(take_observed(&host), (false, b"old, new".to_vec(), false));
        world.run(60_000 * MS);
        assert_eq!(take_observed(&host), NO_EVENTS, "acknowledged bytes must not time out");
    }
}

#[test]
fn user_timeout_closes_the_connection() {
    // Cut the forward link, the reverse link, or both. The last case heals after the final retransmission.
    for (forward, reverse, heals_ms) in
        [(true, false, 9_000), (false, true, 9_000), (true, true, 9_000), (true, true, 4_000)]
    {
        let (world, _, host, conn) = connected(6);
        world.cut(forward, reverse);
        host.send(conn, Bytes::from_static(b"old"));
        world.run(heals_ms.min(5_040) * MS);
        assert_eq!(take_observed(&host), NO_EVENTS);
        if heals_ms < 5_000 {
            world.cut(false, false);
        }
        world.run(5_040 * MS);
        assert_eq!(take_observed(&host), NO_EVENTS);
        world.run(5_070 * MS);
        assert_eq!(take_observed(&host), (false, Vec::new(), true), "{forward} {reverse} {heals_ms}");
        world.run(heals_ms * MS);
        world.cut(false, false);
        world.run(30_000 * MS);
        assert_eq!(world.net.connections(), 0, "the server must close its end too");
    }
}

#[test]
fn user_timeout_uses_the_senders_clock() {
    let world = TestNet::new(3);
    world.start_echo_server();
    let host = VirtualHost::new(HostParts {
        exec: world.exec.clone(),
        net: world.net.clone(),
        machine: world.client,
        group: world.exec.new_group(),
        clock: Rc::new(MachineClock::new(0, 1_000_000, 0)),
        disk: FaultDisk::new(0),
        rng: SimRng::new(3, Stream::Store, 9),
    });
    let conn = host.connect(&address().into(), Hello::client(ClientId([7; 16]), StoreId::new(0, ANY_STORE)));
    world.run(50 * MS);
    assert!(take_observed(&host).0);
    world.cut(true, true);
    host.send(conn, Bytes::from_static(b"quick"));
    world.run(2_540 * MS);
    assert_eq!(take_observed(&host), NO_EVENTS);
    world.run(2_560 * MS);
    assert_eq!(take_observed(&host), (false, Vec::new(), true), "a 2x clock must time out at 2.5 s");
}

#[test]
fn low_bandwidth_does_not_trigger_the_user_timeout() {
    let (world, _, host, conn) = connected(8);
    let slow = LinkQuality { bytes_per_s: 10_000, ..LinkQuality::LAN };
    world.net.set_quality(world.client, world.server, Some(slow));
    host.send(conn, Bytes::from(vec![1; 100_000]));
    host.send(conn, Bytes::from_static(b"!"));
    world.run(11_000 * MS);
    let (_, received, closed) = take_observed(&host);
    assert_eq!((received.len(), closed), (100_001, false));

    // A propagation delay above 5 s does trigger the timeout, even though the bytes arrive.
    let late = LinkQuality { delay_ns: (6_000 * MS, 6_000 * MS), ..LinkQuality::LAN };
    world.net.set_quality(world.client, world.server, Some(late));
    host.send(conn, Bytes::from_static(b"late"));
    world.run(15_950 * MS);
    assert_eq!(take_observed(&host), NO_EVENTS);
    world.run(16_050 * MS);
    assert_eq!(take_observed(&host), (false, Vec::new(), true));
    world.run(24_000 * MS);
    assert_eq!(world.net.connections(), 0, "the echo must cause a reset");
}

#[test]
fn delayed_acks_count_on_arrival() {
    for (back_ms, ends) in [(4_000, false), (6_000, true)] {
        let (world, _, host, conn) = connected(11);
        let reverse = LinkQuality { delay_ns: (back_ms * MS, back_ms * MS), ..LinkQuality::LAN };
        world.net.set_quality(world.server, world.client, Some(reverse));
        host.send(conn, Bytes::from_static(b"?"));
        world.run(5_500 * MS);
        assert_eq!(take_observed(&host).2, ends, "{back_ms}");
    }
}

#[test]
fn dead_process_closes_at_once_and_dead_machine_times_out() {
    for power_loss in [false, true] {
        let (world, group, host, conn) = connected(2);
        world.net.process_died(group, power_loss);
        world.exec.kill(group);
        world.net.set_up(world.server, !power_loss);
        host.send(conn, Bytes::from_static(b"anybody?"));
        world.run(1_000 * MS);
        assert_eq!(take_observed(&host).2, !power_loss, "power {power_loss}");
        world.run(5_060 * MS);
        assert_eq!(take_observed(&host).2, power_loss, "power {power_loss}");
        assert_eq!(world.net.connections(), 0);
    }
}

#[test]
fn rebooted_machine_replies_with_a_reset() {
    let (world, group, host, conn) = connected(2);
    world.net.process_died(group, true);
    world.exec.kill(group);
    world.net.set_up(world.server, false);
    host.send(conn, Bytes::from_static(b"anybody?"));
    world.run(900 * MS);
    world.net.set_up(world.server, true);
    world.run(1_440 * MS);
    assert_eq!(take_observed(&host), NO_EVENTS, "no reset before the next retransmission");
    world.run(1_800 * MS);
    assert_eq!(take_observed(&host), (false, Vec::new(), true));
    assert_eq!(world.net.connections(), 0);
}

#[test]
fn only_stores_detect_dead_idle_peers_by_keepalive() {
    for client_dies in [true, false] {
        let (world, server, host, _) = connected(12);
        let (group, machine) = if client_dies { (host.port().group(), world.client) } else { (server, world.server) };
        world.net.process_died(group, true);
        world.exec.kill(group);
        world.net.set_up(machine, false);
        world.run(14_900 * MS);
        assert_eq!(world.net.connections(), 1);
        world.run(15_100 * MS);
        assert_eq!(world.net.connections(), usize::from(!client_dies));
    }
}

#[test]
fn half_open_connection_is_silent_then_closes() {
    let mut client_closed = 0;
    let mut reset = 0;
    for seed in 0..40 {
        let (world, _, host, conn) = connected(seed);
        let silent_ms = if seed % 2 == 0 { 2_000 } else { 9_000 };
        world.net.half_open(world.client, world.server, silent_ms * MS);
        host.send(conn, Bytes::from_static(b"is anybody there"));
        world.run(1_900 * MS);
        let (_, received, closed) = take_observed(&host);
        assert_eq!(received, b"", "seed {seed}: a half-open connection must stay silent");
        if closed {
            client_closed += 1; // The client's side dropped the connection.
            continue;
        }
        let ends_ms = if seed % 2 == 0 { 3_500 } else { 5_060 };
        world.run(ends_ms * MS);
        assert_eq!(take_observed(&host), (false, Vec::new(), true), "seed {seed}");
        reset += 1;
    }
    assert!(client_closed > 0 && reset > 0, "{client_closed} {reset}");
}

#[test]
fn bytes_from_a_killed_process_arrive_until_the_timeout() {
    for (heals_ms, arrives) in [(2_000, 1..20), (6_000, 0..1)] {
        let arrived = (0..20).filter(|seed| {
            let (world, group, host, conn) = connected(*seed);
            world.net.set_cut(world.server, world.client, true);
            host.send(conn, Bytes::from_static(b"old"));
            world.run(1_000 * MS);
            world.exec.kill(group);
            world.net.process_died(group, false);
            world.run(heals_ms * MS);
            world.net.set_cut(world.server, world.client, false);
            world.run(20_000 * MS);
            let (_, received, closed) = take_observed(&host);
            assert!(closed, "the connection must close eventually");
            assert_eq!(world.net.connections(), 0);
            received == b"old"
        });
        assert!(arrives.contains(&arrived.count()), "{heals_ms}");
    }
}

#[test]
fn store_lingers_for_one_second_after_close() {
    for (later_ms, resets) in [(500, false), (1_500, true)] {
        let world = TestNet::new(4);
        let server = world.host(world.server);
        world.net.listen(address(), server.port().group(), [(0, server.port())]);
        let (client, conn) = world.client();
        world.run(10 * MS);
        let mut events = Vec::new();
        server.take_events(&mut events);
        let Some(NetEvent::Opened { conn: server_conn, hello, .. }) = events.first() else { panic!("{events:?}") };
        server.send(*server_conn, Bytes::copy_from_slice(&hello.encode()));
        world.run(20 * MS);
        // Drop the FIN, so that only a reset can close the client's side.
        world.net.set_cut(world.server, world.client, true);
        server.close(*server_conn);
        world.run((later_ms + 20) * MS);
        client.send(conn, Bytes::from_static(b"you still there?"));
        world.net.set_cut(world.server, world.client, false);
        let (_, _, closed) = take_observed(&client);
        assert!(!closed);
        world.run((later_ms + 30) * MS);
        assert_eq!(take_observed(&client).2, resets, "{later_ms}");
    }
}
