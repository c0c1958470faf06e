//! Rotation of the cluster's own CA and of an operator's certificates, under load.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{JoinHandle, spawn};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use ringkv::Credential;
use ringkv_net::tls::{Identity, NODE_NAME};
use ringkv_net::{Dialer, Stream};
use ringkv_pki::{Bundle, now_s};
use ringkv_testbed::{TIMEOUT, wait_until};
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::StoreId;

use super::{backend_of, block_on};
use crate::harness::{Cluster, column};

/// A client that writes and reads until it is stopped. Any failed call fails the test.
pub(super) struct Load {
    calls: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Load {
    pub(super) fn start(cluster: &Cluster) -> Load {
        let calls = Arc::new(AtomicU64::new(0));
        let is_stopped = Arc::new(AtomicBool::new(false));
        let client = cluster.client();
        let count = calls.clone();
        let stop = is_stopped.clone();
        let thread = spawn(move || {
            while !stop.load(Relaxed) {
                let number = count.fetch_add(1, Relaxed);
                // A large value spans several batches of TLS records.
                let key = format!("key{}", number % 16);
                let value = vec![number as u8; if number.is_multiple_of(50) { 300_000 } else { 9 }];
                client.put(&key, value.clone()).wait().unwrap();
                assert!(client.get(&key).wait().unwrap().unwrap().value == value);
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        });
        Load { calls, is_stopped, thread }
    }

    /// Waits until the load has reached every shard again.
    pub(super) fn advance(&self) {
        let target = self.calls.load(Relaxed) + 20;
        wait_until("the load goes on", || self.calls.load(Relaxed) >= target || self.thread.is_finished());
    }

    pub(super) fn finish(self) {
        self.advance();
        self.is_stopped.store(true, Relaxed);
        self.thread.join().unwrap();
    }
}

/// Sends a hello with `role` and the certificate of `identity` to `node`, and returns the connection and the answer.
pub(super) async fn greet(cluster: &Cluster, node: u32, identity: &Identity, role: Role) -> (Stream, HandshakeStatus) {
    let dialer = Dialer::new(TIMEOUT).with_identity(tokio::sync::watch::channel(identity.clone()).1);
    let address = cluster.address(node).parse().unwrap();
    let admin = dialer.clone().with_credential(Some(cluster.admin()));
    let map = ringkv_net::admin::fetch_map(&admin, &address, Default::default()).await.unwrap();
    let [from, target] = [node % 2 + 1, node].map(|node| StoreId {
        node: map.nodes.iter().find(|info| info.name == format!("db{node}")).unwrap().id,
        store: 0,
    });
    let hello = Hello { role, cluster: map.cluster, from, ..Hello::client(Default::default(), target) };
    let (stream, reply) = dialer.dial(&address, hello).await.unwrap();
    (stream, reply.status)
}

fn authorities(cluster: &Cluster) -> Vec<serde_json::Value> {
    let mut names = column(&cluster.wait("tls status", 0, |_| true)["nodes"], "ca");
    names.dedup();
    names
}

#[test]
#[ignore = "run by .ci/slow"]
fn ca_rotation_and_rolling_restart_under_load_fail_no_call() {
    let mut cluster = Cluster::secured(3, |address| address);
    let load = Load::start(&cluster);
    let first = authorities(&cluster);
    let old_credential = cluster.admin();
    cluster.ok("tls rotate");
    let second = authorities(&cluster);
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?}, {second:?}");
    for node in 1..=3 {
        load.advance();
        cluster.stop(node);
        if node == 3 {
            // A node that has missed the new keys gets them on its return.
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
fn rotation_that_may_lock_out_a_credential_is_refused_unless_it_is_confirmed() {
    let cluster = Cluster::secured(1, |address| address);
    let [admin, old, repinned, new] = ["admin", "old", "repinned", "new"].map(|name| cluster.path(name));
    let create =
        |name: &str| cluster.ok(&format!("token create {name} --grant write --credential-out {}", cluster.path(name)));
    ["old", "repinned"].into_iter().for_each(|name| drop(create(name)));
    (0..4).for_each(|_| drop(cluster.ok("tls rotate")));
    create("new");
    assert!(cluster.run("tls rotate").stderr.contains("nothing was changed"));
    cluster.ok(&format!("tls repin {admin} {repinned}"));
    cluster.fails("tls rotate", 1, &["nothing was changed", " old may pin"]);
    cluster.ok(&format!("put key 1 --credential-file {old}"));
    cluster.ok("tls rotate --force");
    cluster.fails(&format!("put key 2 --timeout-ms 300 --credential-file {old}"), 2, &["not from a trusted CA"]);
    [repinned, new].iter().for_each(|file| drop(cluster.ok(&format!("put key 3 --credential-file {file}"))));
}

#[test]
fn new_credentials_pin_only_the_current_ca_and_a_rewritten_one_keeps_its_file() {
    let cluster = Cluster::secured(1, |address| address);
    let [app, link, other] = ["app", "link", "other.crt"].map(|name| cluster.path(name));
    cluster.ok(&format!("token create app --grant read --credential-out {app}"));
    cluster.ok("tls rotate");
    let current = ringkv_pki::pins_of(&cluster.ok("tls ca"), "").unwrap();
    assert_ne!(cluster.admin().pins(), current);
    assert_eq!(cluster.ok("token create new --grant read").parse::<Credential>().unwrap().pins(), current);
    assert_eq!(cluster.ok("node token").parse::<ringkv_pki::JoinToken>().unwrap().credential.pins(), current);

    fs::set_permissions(&app, fs::Permissions::from_mode(0o640)).unwrap();
    std::os::unix::fs::symlink(&app, &link).unwrap();
    cluster.ok(&format!("tls repin {link}"));
    assert_eq!((fs::metadata(&app).unwrap().permissions().mode() & 0o777, fs::read_link(&link).is_ok()), (0o640, true));
    fs::write(&other, authority("other").pem()).unwrap();
    cluster.fails(&format!("tls repin {app} --ca {other} --timeout-ms 300"), 1, &["no file was changed"]);
    assert_eq!(Credential::from_file(&app).unwrap().pins(), current);
}

pub(super) type Authority = CertifiedIssuer<'static, KeyPair>;

pub(super) fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Puts a new certificate of `issuer` for the DNS name `name` into `dir`, as an operator's tools would.
pub(super) fn install(dir: &str, name: &str, issuer: &Authority, trusted: &[&Authority]) {
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, issuer).unwrap();
    let trusted = trusted.iter().map(|authority| authority.pem()).collect();
    fs::create_dir_all(dir).unwrap();
    for (file, text) in
        [("ca.crt", trusted), ("tls.crt", certificate.pem() + &issuer.pem()), ("tls.key", key.serialize_pem())]
    {
        ringkv_files::replace(format!("{dir}/{file}").as_ref(), &text).unwrap();
    }
}

/// Founds a cluster of nodes that share the certificates in the folder `tls`.
pub(super) fn found_with_files(cluster: &mut Cluster, nodes: u32) {
    let [dir, credential] = ["tls", "admin"].map(|name| cluster.path(name));
    for node in 1..=nodes {
        cluster.set_flag("--io-backend", backend_of(node));
        cluster.start_with(node, &["--tls-dir", &dir, "--seeds", &cluster.seeds()]);
    }
    cluster.ok(&format!("cluster init --nodes {nodes} --shards 4 --tls-dir {dir} --credential-out {credential}"));
    cluster.credential = Some(credential.into());
}

#[test]
#[ignore = "run by .ci/slow"]
fn own_certificates_and_their_ca_rotate_without_a_restart() {
    let mut cluster = Cluster::new(3, 1);
    let old = authority("old");
    let new = authority("new");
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
