//! An attacker on the network, who records, stalls, forges and replays.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread::spawn;

use ringkv::internal::ClientExt;
use ringkv_testbed::{Port, TIMEOUT, forward, wait_until};
use ringkv_wire::access::Token;
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::gossip::{self, Datagram, Details, Record};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{NodeId, StoreId};
use tokio::io::AsyncReadExt;

use super::block_on;
use crate::harness::Cluster;

/// All that has passed the relays. Their threads end with the test process.
#[derive(Clone, Default)]
struct Capture {
    streams: Arc<Mutex<Vec<u8>>>,
    datagrams: Arc<Mutex<Vec<Sent>>>,
}

/// The destination and the bytes of a datagram.
type Sent = (String, Vec<u8>);

impl Capture {
    /// Starts a relay for TCP and UDP to `node`, and returns its address.
    fn relay(&self, node: String) -> String {
        let port = Port::reserve().unwrap();
        let address = port.address().to_string();
        let listener = TcpListener::bind(&address).unwrap();
        let udp = UdpSocket::bind(&address).unwrap();
        let streams = self.streams.clone();
        forward(listener, node.clone(), move |bytes| streams.lock().unwrap().extend_from_slice(bytes));
        let datagrams = self.datagrams.clone();
        let mut buffer = [0; 2048];
        spawn(move || {
            while let Ok(bytes) = udp.recv(&mut buffer) {
                let _may_be_lost = udp.send_to(&buffer[..bytes], &node);
                datagrams.lock().unwrap().push((node.clone(), buffer[..bytes].to_vec()));
            }
        });
        address
    }

    /// Runs a load on `cluster`, and returns whether the capture has its key, its value and the cluster's ID in gossip.
    fn findings(&self, cluster: &Cluster) -> [bool; 3] {
        let client = cluster.client();
        for number in 0..20 {
            client.put(format!("secret-key-{number}"), "secret-value").wait().unwrap();
            assert!(client.get(format!("secret-key-{number}")).wait().unwrap().is_some());
        }
        wait_until("the nodes gossip", || self.datagrams.lock().unwrap().len() >= 10);
        let has = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        let id = client.map().wait().unwrap().cluster.0;
        let streams = self.streams.lock().unwrap();
        let datagrams = self.datagrams.lock().unwrap();
        assert!(cluster.credential.is_none() || !has(&streams, &cluster.admin().token()[..16]));
        [has(&streams, b"secret-key"), has(&streams, b"secret-value"), datagrams.iter().any(|(_, it)| has(it, &id))]
    }
}

#[test]
fn capture_of_a_secured_cluster_has_no_key_or_value() {
    let capture = Capture::default();
    assert_eq!(capture.findings(&Cluster::secured(3, |node| capture.relay(node))), [false; 3]);

    // The canary: the same search finds everything in an unsecured cluster.
    let capture = Capture::default();
    let mut cluster = Cluster::new(2, 1);
    for node in 1..=2 {
        cluster.start_with(node, &["--seeds", &cluster.seeds(), "--advertise", &capture.relay(cluster.address(node))]);
    }
    cluster.ok("cluster init --nodes 2 --shards 2");
    assert_eq!(capture.findings(&cluster), [true; 3]);
}

#[test]
fn forged_and_replayed_gossip_is_ignored() {
    const REJECTED: &str = "ringkv_tls_failures_total{kind=\"gossip\"}";
    let capture = Capture::default();
    let cluster = Cluster::secured(2, |node| capture.relay(node));
    // An unsecured node takes this datagram as the sign of a clone of itself, and exits.
    let record = |node, boot| {
        let details = Details::new("127.0.0.1:1".parse().unwrap());
        Record { node: NodeId(node), boot, version: 0, suspect: false, details }
    };
    let id = cluster.client().map().wait().unwrap().cluster;
    let kind = gossip::Kind::Heartbeat;
    let sender = record(2, 99);
    let records = vec![record(1, 99)];
    let forged = Datagram { kind, cluster: id, to: NodeId(1), sequence: 1, epoch: 1, sender, records }.encode();
    let recorded = capture.datagrams.lock().unwrap().iter().rfind(|(to, _)| *to == cluster.address(1)).cloned();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let replayed = recorded.unwrap().1;
    for datagram in [&forged, &replayed, &replayed[1..].to_vec()] {
        let before = cluster.metric(1, REJECTED);
        socket.send_to(datagram, cluster.address(1)).unwrap();
        wait_until("the node rejects the datagram", || cluster.metric(1, REJECTED) > before);
    }
    cluster.wait("node list", 0, |_| true);
}

/// Sends `bytes` without TLS, and returns all that the node replies before it closes the connection.
fn exchange_plain(cluster: &Cluster, node: u32, bytes: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(cluster.address(node)).unwrap();
    let mut reply = Vec::new();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(bytes).unwrap();
    let ended = socket.read_to_end(&mut reply);
    assert!(!ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "the connection stays open");
    reply
}

/// Sends a hello and a request in one TLS record, and then a forged record, which must end the connection.
async fn pipeline_and_forge(cluster: &Cluster, node: u32) {
    let token = Some(Token::from_bytes(cluster.admin().token()));
    let mut bytes = Hello { token, ..Hello::client(Default::default(), StoreId::new(0, 0)) }.encode().to_vec();
    frame::encode(Kind::Status, 1, &[], &mut bytes);
    let mut stream = cluster.connect_tls(node).await;
    let mut decoder = Decoder::new(1 << 20);
    let mut buffer = [0; 4096];
    stream.send(&bytes).await.unwrap();
    assert_eq!(ringkv_net::read_hello(&mut stream).await.unwrap().status, HandshakeStatus::Accepted);
    while decoder.next().unwrap().is_none() {
        let bytes = stream.read(&mut buffer).await.unwrap();
        assert!(bytes > 0, "the connection closed before the reply");
        decoder.feed(&buffer[..bytes]);
    }
    stream.socket().try_write(&[&[0x17, 3, 3, 0, 32][..], &[0; 32]].concat()).unwrap();
    assert_eq!(stream.read(&mut buffer).await.unwrap_or(0), 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn stalled_handshakes_and_junk_cost_only_their_own_connection() {
    let cluster = Cluster::secured(2, |address| address);
    let client = cluster.client();
    let stall = |start: &[u8]| {
        let mut socket = TcpStream::connect(cluster.address(1)).unwrap();
        socket.write_all(start).unwrap();
        socket
    };
    // These are more than the node lets wait at a time.
    let stalled: Vec<_> = (0..300).map(|number| stall(&[0x16, 3, 1, 2, 0, 1][..number % 7])).collect();
    client.put("key", "value").wait().unwrap();
    assert_eq!(cluster.ok(&format!("get key --seeds {}", cluster.address(1))), "value");
    for mut socket in stalled {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert!(!socket.read(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock));
    }
    let hello = Hello::client(Default::default(), StoreId::new(0, 0)).encode();
    assert_eq!(exchange_plain(&cluster, 1, &hello), ringkv_net::tls::REQUIRED_ALERT);
    for length in [1, 2, 5, 64, 4096] {
        let junk: Vec<u8> = [0x16, 3, 1, 0, length as u8].into_iter().chain(rand::random_iter().take(length)).collect();
        exchange_plain(&cluster, 1, &junk);
    }
    for node in 1..=2 {
        block_on(async { tokio::time::timeout(TIMEOUT, pipeline_and_forge(&cluster, node)).await.unwrap() });
    }
    assert!(
        client.get("key").wait().unwrap().is_some()
            && cluster.metric(1, "ringkv_tls_failures_total{kind=\"handshake\"}") > 0.0
    );
    cluster.wait("status", 0, |_| true);
}

#[test]
fn only_the_probes_answer_without_tls_and_a_token() {
    let cluster = Cluster::secured(1, |address| address);
    let status = |response: &str| response[9..12].parse::<u16>().unwrap();
    let admin = cluster.admin().expose();
    let joiner = cluster.ok("node token").split('@').next().unwrap().to_owned();
    for (path, expected) in
        [("/livez", [200; 4]), ("/readyz", [200; 4]), ("/metrics", [403, 401, 403, 200]), ("/", [403, 401, 403, 200])]
    {
        let request = format!("GET {path} HTTP/1.0\r\nAuthorization: Bearer {admin}\r\n\r\n");
        let plain = String::from_utf8(exchange_plain(&cluster, 1, request.as_bytes())).unwrap();
        let [wrong, joiner, admin] = ["wrong", &joiner, &admin].map(|bearer| cluster.https(1, path, bearer));
        assert_eq!([plain, wrong, joiner, admin].map(|response| status(&response)), expected, "{path}");
    }
    let days_left = |certificate| {
        let expiry_s =
            cluster.metric(1, &format!("ringkv_tls_expiry_timestamp_seconds{{certificate=\"{certificate}\"}}"));
        ((expiry_s - ringkv_pki::now_s() as f64) / 86_400.0).round()
    };
    assert_eq!(["node", "ca"].map(days_left), [30.0, 3650.0]);
}
