//! The operator's certificates: what they permit, their renewal and their expiry.

use std::sync::Arc;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use ringkv::Credential;
use ringkv_net::Dialer;
use ringkv_net::admin::{self, AdminError};
use ringkv_net::tls::{Identity, NODE_NAME};
use ringkv_pki::{ServerFiles, now_s};
use ringkv_testbed::{TIMEOUT, http_exchange, wait_until};
use ringkv_wire::hello::{HandshakeStatus, Role};
use ringkv_wire::msg::admin::Command;
use serde_json::Value;

use super::block_on;
use super::rotation::{Load, authority, found_with_files, greet, install};
use crate::harness::{Cluster, column};

#[test]
#[ignore = "run by .ci/slow"]
fn certificate_alone_gives_no_rights_of_a_node() {
    let mut cluster = Cluster::new(2, 1);
    let ours = authority("ours");
    let theirs = authority("theirs");
    install(&cluster.path("tls"), NODE_NAME, &ours, &[&ours]);
    found_with_files(&mut cluster, 2);
    let dir = cluster.path("attacker");
    let pins = cluster.admin().pins().to_vec();
    for (name, issuer, may_join) in [
        ("*.ringkv.internal", &ours, false),
        ("shop.example", &ours, false),
        (NODE_NAME, &theirs, false),
        (NODE_NAME, &ours, true),
    ] {
        install(&dir, name, issuer, &[&ours]);
        let mut key = ServerFiles::read(dir.as_ref()).unwrap().load().unwrap();
        key.cert.push(ours.der().clone());
        let identity = Identity { key: Arc::new(key), pins: pins.clone().into(), membership: None };
        let dialer = Dialer::new(TIMEOUT).with_identity(tokio::sync::watch::channel(identity.clone()).1);
        let seeds = [cluster.address(1).parse().unwrap()];
        let drop = Command::DropKeyspace { name: "default".into(), id: None };
        let dropped = block_on(admin::call(&dialer, &seeds, 1, drop, TIMEOUT));
        assert!(matches!(dropped, Err(AdminError::Denied(_))), "{name}: {dropped:?}");
        let map = block_on(admin::fetch_map(&dialer, &seeds[0], Default::default()));
        assert_eq!(map.ok().map(|map| map.security.unwrap().trust.bytes.len()), may_join.then_some(0));
        for node in 1..=2 {
            assert_eq!(block_on(greet(&cluster, node, &identity, Role::Store)).1, HandshakeStatus::NotANode);
        }
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn certificate_of_an_evicted_node_admits_no_node_but_a_token_does() {
    let mut cluster = Cluster::new(3, 1);
    let ca = authority("ca");
    let [dir, token] = ["tls", "token"].map(|name| cluster.path(name));
    install(&dir, NODE_NAME, &ca, &[&ca]);
    found_with_files(&mut cluster, 3);
    assert!(cluster.json("node evict db3")["revoked"][0].as_str().unwrap().starts_with("ca-"));
    wait_until("the old CA is reported", || cluster.run("doctor").stdout.contains("An evicted node has"));
    cluster.wait_for_exit(3);
    std::fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    let seeds = format!("{},{}", cluster.address(1), cluster.address(2));
    cluster.start_with(3, &["--tls-dir", &dir, "--seeds", &seeds]);
    cluster.wait_for_exit(3);
    assert!(cluster.log(3).contains("does not admit a node by this certificate"), "{}", cluster.log(3));
    cluster.ok(&format!("node token --join-token-out {token}"));
    cluster.start_with(3, &["--tls-dir", &dir, "--join-token-file", &token]);
    cluster.wait_until_grown(3);
}

/// Waits until all nodes keep their earlier certificate for the sake of the tokens `names`.
#[track_caller]
fn wait_until_kept_for(cluster: &Cluster, names: &str) {
    let risk = format!("the tokens {names} may not pin");
    let is_kept =
        |node: &Value| node["ca"] == "CN=old" && node["refusal"].as_str().is_some_and(|it| it.contains(&risk));
    cluster.wait("tls status", 1, |status| status["nodes"].as_array().unwrap().iter().all(is_kept));
}

fn wait_for_new_ca(cluster: &Cluster) {
    cluster.wait("tls status", 0, |status| column(&status["nodes"], "ca").iter().all(|ca| ca == "CN=new"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn certificate_of_another_ca_waits_until_every_credential_is_repinned() {
    let mut cluster = Cluster::new(3, 1);
    let old = authority("old");
    let new = authority("new");
    let [dir, admin, shop, late] = ["tls", "admin", "shop", "late"].map(|name| cluster.path(name));
    install(&dir, NODE_NAME, &old, &[&old]);
    found_with_files(&mut cluster, 3);
    cluster.ok(&format!("token create shop --grant write --credential-out {shop}"));
    cluster.ok("token create unused --grant read");
    let load = Load::start(&cluster);
    install(&dir, NODE_NAME, &new, &[&old, &new]);
    wait_until_kept_for(&cluster, "admin, shop, unused");
    cluster.wait_for_log(1, "the tokens admin, shop, unused may not pin");
    assert!(cluster.run("doctor").stdout.contains("admin, shop, unused"));
    cluster.ok(&format!("put key 1 --credential-file {shop}"));

    // Neither of these two credentials gets the new CA, although both are written after the cluster has learned of it.
    cluster.wait("token list", 0, |list| list["tokens"].as_array().unwrap().len() == 5);
    cluster.ok(&format!("token create late --grant write --credential-out {late}"));
    cluster.ok(&format!("tls repin {shop}"));
    cluster.ok(&format!("tls repin {admin} --ca {dir}/ca.crt"));
    wait_until_kept_for(&cluster, "late, shop, unused");
    std::fs::write(cluster.path("new.crt"), new.pem()).unwrap();
    cluster.fails(&format!("tls repin {admin} --ca {}", cluster.path("new.crt")), 1, &["no file was changed"]);

    cluster.ok(&format!("tls repin {shop} {late} --ca {dir}/ca.crt"));
    wait_until_kept_for(&cluster, "unused");
    cluster.ok("token revoke unused");
    wait_for_new_ca(&cluster);
    [shop, late].iter().for_each(|file| drop(cluster.ok(&format!("put key 2 --credential-file {file}"))));
    load.finish();
}

#[test]
#[ignore = "run by .ci/slow"]
fn change_of_the_ca_after_an_eviction_can_be_confirmed_without_a_restart() {
    let mut cluster = Cluster::new(3, 1);
    let old = authority("old");
    let new = authority("new");
    let [dir, admin, shop] = ["tls", "admin", "shop"].map(|name| cluster.path(name));
    install(&dir, NODE_NAME, &old, &[&old]);
    found_with_files(&mut cluster, 3);
    cluster.ok(&format!("token create shop --grant write --credential-out {shop}"));
    cluster.ok("node evict db3");
    install(&dir, NODE_NAME, &new, &[&old, &new]);
    wait_until_kept_for(&cluster, "admin, shop");
    cluster.fails("tls confirm", 1, &["your own credential"]);
    cluster.ok(&format!("tls repin {admin} --ca {dir}/ca.crt"));
    let by_owner = cluster.run(&format!("tls repin {shop} --ca {dir}/ca.crt --credential-file {shop}"));
    assert!(by_owner.code == 0 && by_owner.stderr.contains("only an administrator"), "{by_owner:?}");
    wait_until_kept_for(&cluster, "shop");
    cluster.ok("tls confirm");
    wait_for_new_ca(&cluster);
    install(&dir, NODE_NAME, &new, &[&new]);
    wait_until("the old CA is gone", || !cluster.run("doctor").stdout.contains("An evicted node has"));
    cluster.ok(&format!("put key 1 --credential-file {shop}"));
}

#[test]
#[ignore = "run by .ci/slow"]
fn repinning_counts_only_once_all_nodes_have_the_new_ca() {
    let mut cluster = Cluster::new(2, 1);
    let old = authority("old");
    let new = authority("new");
    let [dir, second, admin] = ["tls", "second", "admin"].map(|name| cluster.path(name));
    [&dir, &second].into_iter().for_each(|dir| install(dir, NODE_NAME, &old, &[&old]));
    found_with_files(&mut cluster, 2);
    cluster.stop(2);
    cluster.start_with(2, &["--tls-dir", &second]);
    cluster.wait("status", 0, |_| true);
    install(&dir, NODE_NAME, &new, &[&old, &new]);
    cluster.wait_for_log(1, "may not pin");
    let repin = format!("tls repin {admin} --ca {dir}/ca.crt");
    cluster.fails(&repin, 0, &["only some nodes"]);
    install(&second, NODE_NAME, &new, &[&old, &new]);
    wait_until_kept_for(&cluster, "admin");
    cluster.ok(&repin);
    wait_for_new_ca(&cluster);
}

#[test]
fn chain_keeps_the_root_that_credentials_pin_instead_of_the_intermediate_ca() {
    let mut cluster = Cluster::new(1, 1);
    let root = authority("root");
    let issuer = CertifiedIssuer::signed_by(expiring("issuer", 1 << 30), KeyPair::generate().unwrap(), &root).unwrap();
    let [dir, shop] = ["tls", "shop"].map(|name| cluster.path(name));
    install(&dir, NODE_NAME, &issuer, &[&issuer]);
    let chain = std::fs::read_to_string(format!("{dir}/tls.crt")).unwrap() + &root.pem();
    ringkv_files::replace(format!("{dir}/tls.crt").as_ref(), &chain).unwrap();
    found_with_files(&mut cluster, 1);
    cluster.ok(&format!("token create shop --grant write --credential-out {shop}"));
    install(&dir, NODE_NAME, &issuer, &[&issuer]);
    cluster.wait_for_log(1, "lacks the root");
    cluster.ok(&format!("put key 1 --credential-file {shop}"));
}

/// Returns the parameters of a CA that expires after `lifetime_s`.
fn expiring(name: &str, lifetime_s: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s() + lifetime_s);
    params
}

#[test]
#[ignore = "run by .ci/slow"]
fn renewal_of_the_ca_with_the_same_key_fails_no_call_and_keeps_old_credentials() {
    let mut cluster = Cluster::new(3, 1);
    let key = KeyPair::generate().unwrap().serialize_pem();
    let [old, new] = [86_400, 1 << 30].map(|lifetime_s| {
        CertifiedIssuer::self_signed(expiring("ca", lifetime_s), KeyPair::from_pem(&key).unwrap()).unwrap()
    });
    let dir = cluster.path("tls");
    install(&dir, NODE_NAME, &old, &[&old]);
    found_with_files(&mut cluster, 3);
    // A credential of release 0.1 pins the whole certificate.
    let whole = ring::digest::digest(&ring::digest::SHA256, old.der()).as_ref().try_into().unwrap();
    let credentials = [cluster.admin(), Credential::new(vec![whole], cluster.admin().token())];
    let load = Load::start(&cluster);
    let before = cluster.run("doctor").stdout;
    install(&dir, NODE_NAME, &new, &[&new]);
    (1..=3).for_each(|node| cluster.wait_for_log(node, "new connections use a new certificate"));
    cluster.stop(1);
    cluster.start_with(1, &["--tls-dir", &dir]);
    cluster.wait("status", 0, |_| true);
    for credential in credentials {
        let client = cluster.client_builder().credential(credential).connect_blocking().unwrap();
        (0..16).for_each(|key| drop(client.get(format!("key{key}")).wait().unwrap()));
    }
    assert!(before.contains("CA expires soon"));
    wait_until("the warning ends", || !cluster.run("doctor").stdout.contains("expires soon"));
    load.finish();
}

#[test]
#[ignore = "run by .ci/slow"]
fn expiry_of_an_intermediate_certificate_or_a_token_is_reported_in_time() {
    let mut cluster = Cluster::new(1, 1);
    let root = authority("root");
    let dir = cluster.path("tls");
    let replace = |lifetime_s| {
        let issuer = CertifiedIssuer::signed_by(expiring("issuer", lifetime_s), KeyPair::generate().unwrap(), &root);
        install(&dir, NODE_NAME, &issuer.unwrap(), &[&root]);
    };
    replace(600);
    found_with_files(&mut cluster, 1);
    let left_s = |what| {
        cluster.metric(1, &format!("ringkv_tls_expiry_timestamp_seconds{{certificate=\"{what}\"}}")) - now_s() as f64
    };
    assert!(left_s("node") <= 600.0 && left_s("token").is_infinite());
    assert!(column(&cluster.json("tls status")["nodes"], "expiry_s")[0].as_u64() <= Some(now_s() + 600));
    let monitor = cluster.path("monitor");
    cluster.ok("token create shop --grant read --ttl 2d");
    ringkv_files::replace(monitor.as_ref(), cluster.ok("token create monitor --grant monitor")).unwrap();
    let doctor = cluster.run("doctor");
    assert!(
        doctor.code == 3
            && ["no client can connect", "CN=issuer", "token shop"].iter().all(|it| doctor.stdout.contains(it)),
        "{doctor:?}"
    );
    let warns = |text| cluster.run(&format!("doctor --credential-file {monitor}")).stdout.contains(text);
    wait_until("a monitor learns of the token", || warns("a token expires at"));
    ringkv_files::replace(format!("{dir}/tls.key").as_ref(), "half written").unwrap();
    wait_until("the unusable file is reported", || warns("does not use the files"));
    wait_until("the metric has the token", || left_s("token") <= 2.0 * 86_400.0);
    cluster.wait_for_log(1, "token shop expires in less than 48 h");

    let readiness = || http_exchange(cluster.address(1), "GET /readyz HTTP/1.1\r\nHost: db\r\n\r\n").unwrap().0;
    assert_eq!(readiness(), 200);
    let mut replaced_s = 0;
    wait_until("the node has taken a certificate that has expired since", || {
        // A slow node may first see the files after their expiry, and then keeps its certificate.
        if now_s() > replaced_s + 6 {
            replace(3);
            replaced_s = now_s();
        }
        readiness() == 503
    });
    replace(1 << 30);
    wait_until("the node is ready again", || readiness() == 200);
    // The credential pins the root, and so outlasts the intermediate certificates.
    cluster.ok(&format!("keyspace list --credential-file {monitor}"));
}
