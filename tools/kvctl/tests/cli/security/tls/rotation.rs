//! Rotation of the cluster's own CA and of an operator's certificates, under load.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{JoinHandle, spawn};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use ringkv::Credential;
use ringkv_net::tls::{Identity, NODE_NAME};
use ringkv_net::{Dialer, Stream};
use ringkv_pki::{Bundle, ServerFiles, Trust, now_s, write_private};
use ringkv_testbed::{TIMEOUT, wait_until};
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::admin::{AdminReply, Command};
use tokio::io::AsyncReadExt;

use super::{backend_of, block_on};
use crate::harness::{Cluster, column};

/// A client that writes and reads until it is stopped. Any failed call fails the test.
struct Load {
    calls: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Load {
    fn start(cluster: &Cluster) -> Load {
        let (calls, is_stopped) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (client, count, stop) = (cluster.client(), calls.clone(), is_stopped.clone());
        let thread = spawn(move || {
            while !stop.load(Relaxed) {
                let number = count.fetch_add(1, Relaxed);
                // A large value spans several batches of TLS records.
                let (key, value) =
                    (format!("key{}", number % 16), vec![number as u8; if number % 50 == 0 { 300_000 } else { 9 }]);
                client.put(&key, value.clone()).wait().unwrap();
                assert!(client.get(&key).wait().unwrap().unwrap().value == value);
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        });
        Load { calls, is_stopped, thread }
    }

    /// Waits until the load has reached every shard again.
    fn advance(&self) {
        let target = self.calls.load(Relaxed) + 20;
        wait_until("the load goes on", || self.calls.load(Relaxed) >= target || self.thread.is_finished());
    }

    fn finish(self) {
        self.advance();
        self.is_stopped.store(true, Relaxed);
        self.thread.join().unwrap();
    }
}

/// Sends a hello with `role` and the certificate of `identity` to `node`, and returns the connection and the answer.
async fn greet(cluster: &Cluster, node: u32, identity: &Identity, role: Role) -> (Stream, HandshakeStatus) {
    let dialer = Dialer::new(TIMEOUT).with_identity(tokio::sync::watch::channel(identity.clone()).1);
    let (address, admin) =
        (cluster.address(node).parse().unwrap(), dialer.clone().with_credential(Some(cluster.admin())));
    let map = ringkv_net::admin::fetch_map(&admin, &address, Default::default()).await.unwrap();
    let [from, target] = [node % 2 + 1, node].map(|node| StoreId {
        node: map.nodes.iter().find(|info| info.name == format!("db{node}")).unwrap().id,
        store: 0,
    });
    let hello = Hello { role, cluster: map.cluster, from, ..Hello::client(Default::default(), target) };
    let (stream, reply) = dialer.dial(&address, hello).await.unwrap();
    (stream, reply.status)
}

/// Returns the secrets that an attacker gets from a copy of a node's disk.
async fn steal_identity(cluster: &Cluster) -> Identity {
    let (dialer, seeds) =
        (Dialer::new(TIMEOUT).with_credential(Some(cluster.admin())), [cluster.address(1).parse().unwrap()]);
    let reply = ringkv_net::admin::call(&dialer, &seeds, 1, Command::ReadTrust, TIMEOUT).await;
    let Ok(AdminReply::Trust(trust)) = reply else { panic!("{reply:?}") };
    Trust::decode(&trust.bytes).unwrap().issue(&[], now_s(), 3600).unwrap().load(now_s()).unwrap().identity
}

fn authorities(cluster: &Cluster) -> Vec<serde_json::Value> {
    let mut names = column(&cluster.wait("tls status", 0, |_| true)["nodes"], "ca");
    names.dedup();
    names
}

#[test]
fn ca_rotation_and_rolling_restart_under_load_fail_no_call() {
    let mut cluster = Cluster::secured(3, |address| address);
    let (load, first, old_credential) = (Load::start(&cluster), authorities(&cluster), cluster.admin());
    block_on(async {
        let stolen = steal_identity(&cluster).await;
        let links = [greet(&cluster, 1, &stolen, Role::Admin).await, greet(&cluster, 2, &stolen, Role::Admin).await];
        assert_eq!(cluster.json("tls rotate")["retired"], true);
        for (node, (mut link, status)) in (1..).zip(links) {
            let mut request = Vec::new();
            ringkv_wire::frame::encode(ringkv_wire::frame::Kind::Status, 1, &[], &mut request);
            link.send(&request).await.unwrap();
            assert_eq!((status, link.read(&mut [0]).await.unwrap_or(0)), (HandshakeStatus::Accepted, 0));
            assert_eq!(greet(&cluster, node, &stolen, Role::Admin).await.1, HandshakeStatus::NoToken);
        }
    });
    let second = authorities(&cluster);
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?}, {second:?}");
    for node in 1..=3 {
        load.advance();
        cluster.stop(node);
        if node == 3 {
            // The old keys stay valid for a node that has missed the new ones.
            assert_eq!(cluster.run("tls rotate --timeout 1s").code, 3);
        }
        cluster.start_secured(node, &[]);
        cluster.wait("status", 0, |_| true);
    }
    cluster.ok("tls rotate");
    cluster.wait("node list", 0, |_| true);
    cluster.ok(&format!("tls repin {}", cluster.path("admin")));
    assert!(cluster.admin().pins() != old_credential.pins() && authorities(&cluster) != second);
    cluster.client_builder().credential(old_credential).connect_blocking().unwrap();
    load.finish();
}

#[test]
fn rotation_does_not_invalidate_its_own_credential() {
    let cluster = Cluster::secured(1, |address| address);
    (0..4).for_each(|_| drop(cluster.ok("tls rotate")));
    let refusal = cluster.run("tls rotate");
    assert!(refusal.code != 0 && refusal.stderr.contains("nothing was changed"), "{}", refusal.stderr);
    cluster.ok(&format!("tls repin {}", cluster.path("admin")));
    cluster.ok("tls rotate");
}

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Puts a new certificate of `issuer` for the DNS name `name` into `dir`, as an operator's tools would.
fn install(dir: &str, name: &str, issuer: &Authority, trusted: &[&Authority]) {
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, issuer).unwrap();
    let trusted = trusted.iter().map(|authority| authority.pem()).collect();
    fs::create_dir_all(dir).unwrap();
    for (file, text) in
        [("ca.crt", trusted), ("tls.crt", certificate.pem() + &issuer.pem()), ("tls.key", key.serialize_pem())]
    {
        write_private(format!("{dir}/{file}").as_ref(), &text, None).unwrap();
    }
}

/// Founds a cluster of nodes that share the certificates in the folder `tls`.
fn found_with_files(cluster: &mut Cluster, nodes: u32) {
    let [dir, credential] = ["tls", "admin"].map(|name| cluster.path(name));
    for node in 1..=nodes {
        cluster.set_flag("--io-backend", backend_of(node));
        cluster.start_with(node, &["--tls-dir", &dir, "--seeds", &cluster.seeds()]);
    }
    cluster.ok(&format!("cluster init --nodes {nodes} --shards 4 --tls-dir {dir} --credential-out {credential}"));
    cluster.credential = Some(credential.into());
}

#[test]
fn own_certificates_and_their_ca_rotate_without_a_restart() {
    let (mut cluster, old, new) = (Cluster::new(3, 1), authority("old"), authority("new"));
    let dir = cluster.path("tls");
    install(&dir, NODE_NAME, &old, &[&old]);
    found_with_files(&mut cluster, 3);
    let load = Load::start(&cluster);
    for (issuer, trusted) in [(&old, &[&old, &new][..]), (&new, &[&old, &new]), (&new, &[&new])] {
        install(&dir, NODE_NAME, issuer, trusted);
        let wanted = Bundle::read(dir.as_ref()).unwrap().load(now_s()).unwrap().identity.key.cert.clone();
        for node in 1..=3 {
            wait_until("the node reloads", || block_on(cluster.connect_tls(node)).peer_certificates() == wanted);
        }
        cluster.ok(&format!("tls repin {} --ca {dir}/ca.crt", cluster.path("admin")));
        load.advance();
    }
    assert_eq!(authorities(&cluster), ["CN=new"]);
    cluster.ok("tls rotate");
    // The running client has to connect again, which works only with the pins in its rewritten file.
    for node in 1..=2 {
        cluster.stop(node);
        cluster.start_with(node, &["--tls-dir", &dir]);
        cluster.wait("status", 0, |_| true);
    }
    load.finish();
}

#[test]
fn client_certificate_posing_as_a_node_is_refused() {
    let (mut cluster, ours, theirs) = (Cluster::new(2, 1), authority("ours"), authority("theirs"));
    install(&cluster.path("tls"), NODE_NAME, &ours, &[&ours]);
    found_with_files(&mut cluster, 2);
    let (dir, pins) = (cluster.path("attacker"), cluster.admin().pins().to_vec());
    let refused = [HandshakeStatus::NotANode, HandshakeStatus::NoToken];
    for (name, issuer, is_node) in
        [("shop.example", &ours, false), (NODE_NAME, &theirs, false), (NODE_NAME, &ours, true)]
    {
        install(&dir, name, issuer, &[&ours]);
        let mut key = ServerFiles::read(dir.as_ref()).unwrap().load().unwrap();
        key.cert.push(ours.der().clone());
        let identity = Identity { key: Arc::new(key), pins: pins.clone().into(), is_retired: Arc::default() };
        for node in 1..=2 {
            let answers = [Role::Store, Role::Admin].map(|role| block_on(greet(&cluster, node, &identity, role)).1);
            assert_eq!(answers, if is_node { [HandshakeStatus::Accepted; 2] } else { refused });
        }
    }
}

#[test]
fn generated_files_found_a_cluster_without_interaction() {
    let mut cluster = Cluster::new(2, 1);
    let generate = format!("tls generate {} --credential-out {}", cluster.path("tls"), cluster.path("admin"));
    cluster.ok(&generate);
    let prepared = Credential::from_file(cluster.path("admin")).unwrap().expose();
    cluster.fails(&generate, 1, &["exists"]);
    found_with_files(&mut cluster, 2);
    assert_eq!(cluster.admin().expose(), prepared);
    cluster.put_keys();
    let [dir, other] = ["tls", "other"].map(|name| cluster.path(name));
    cluster.fails(&format!("cluster init --tls-dir {dir} --credential-out {other}"), 1, &["already belongs"]);
    assert!(fs::metadata(other).is_err());
}
