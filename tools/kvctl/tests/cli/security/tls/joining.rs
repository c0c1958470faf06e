//! Founding a secured cluster, and joining it with a token.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;

use ringkv::Credential;
use ringkv_net::admin::{self, AdminError};
use ringkv_net::{Dialer, tls};
use ringkv_pki::{JoinToken, Trust, now_s, pins_of};
use ringkv_testbed::{TIMEOUT, wait_until};
use ringkv_wire::access::Token;
use ringkv_wire::msg::admin::{AdminRequest, Command, InitOptions};

use super::block_on;
use crate::harness::Cluster;

fn mode(path: &str) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Runs `kvctl node join` for `node` with `token` on standard input, and returns the exit code.
fn paste(cluster: &Cluster, node: u32, token: &str) -> i32 {
    fs::write(cluster.path("pasted"), token).unwrap();
    let mut command = cluster.command(&format!("node join --data-dir {}", cluster.data_dir(node).display()));
    command.stdin(File::open(cluster.path("pasted")).unwrap()).output().unwrap().status.code().unwrap()
}

#[test]
#[ignore = "run by .ci/slow"]
fn three_nodes_form_a_secured_cluster_that_all_tools_can_use() {
    let mut cluster = Cluster::new(3, 1);
    cluster.start_secured(1, &[]);
    cluster.init_secured();
    let token = fs::read_to_string(cluster.path("token")).unwrap();
    cluster.set_flag("--io-backend", "epoll");
    cluster.start_under(&[&format!("RINGKV_JOIN_TOKEN={token}")], 2, &["--tls"]);
    cluster.start_secured(3, &[]);
    assert_eq!(paste(&cluster, 3, &token), 0);
    cluster.wait_until_grown(3);
    cluster.put_keys();
    cluster.check_keys();
    for line in
        ["keyspace create carts --mode eventual --shards 2", "put --keyspace carts a b", "ring", "compact", "tls ca"]
    {
        cluster.ok(line);
    }
    assert!(cluster.run("doctor").stdout.contains("db3"));

    assert_eq!(["admin", "token", "db2/map"].map(|name| mode(&cluster.path(name))), [0o600; 3]);
    assert!(
        ["db1/founding", "db3/founding", "db3/join.token"].iter().all(|it| fs::metadata(cluster.path(it)).is_err())
    );
    let secrets = [cluster.admin(), token.parse::<JoinToken>().unwrap().credential].map(|it| it.expose());
    let outputs = ["status --json", "ring --json", "doctor --json"].map(|line| cluster.run(line).stdout);
    for text in (1..=3).map(|node| cluster.log(node)).chain(outputs) {
        let shows = |secret: &String| text.contains(&secret[secret.len() - 43..][..30]);
        assert!(!secrets.iter().any(shows) && !text.contains("PRIVATE KEY"), "{text}");
    }

    cluster.fails(&format!("cluster init --data-dir {}", cluster.path("db1")), 1, &["already belongs"]);
    cluster.kill(3);
    cluster.start_with(3, &[]);
    cluster.wait_for_exit(3);
    assert!(cluster.log(3).contains("is secured; pass --tls"));
    cluster.credential = None;
    cluster.fails("get key1 --timeout-ms 1000", 2, &["accepts only TLS"]);
}

#[test]
fn expired_and_wrong_join_tokens_are_refused() {
    let mut cluster = Cluster::secured(1, |address| address);
    let token = |flags| cluster.ok(&format!("node token {flags}")).parse::<JoinToken>().unwrap();
    let good = token("");
    let expired = token("--ttl 1s");
    let with = |credential| JoinToken { credential, seeds: good.seeds.clone() };
    let unknown = with(good.credential.with_token(Token::generate([7; 32]).to_bytes()));
    let foreign = with(Credential::new(vec![[7; 32]], good.credential.token()));
    wait_until("the token expires", || cluster.https(1, "/", &expired.credential.expose()).contains(" 401 "));
    for (token, cause) in [(&expired, "has expired"), (&unknown, "does not know the join token")] {
        cluster.start_under(&[&format!("RINGKV_JOIN_TOKEN={}", token.expose())], 2, &[]);
        cluster.wait_for_exit(2);
        assert!(cluster.log(2).contains(cause), "{}", cluster.log(2));
    }
    cluster.start_secured(2, &[]);
    assert_eq!([&expired, &unknown, &foreign].map(|token| paste(&cluster, 2, &token.expose())), [1, 1, 2]);
    // The node makes the same checks, and then waits for a better token.
    fs::write(cluster.path("db2/join.token"), foreign.expose()).unwrap();
    wait_until("the node rejects the cluster", || cluster.log(2).contains("not from a trusted CA"));
    assert_eq!(cluster.json("node list")["nodes"].as_array().unwrap().len(), 1);
    assert_eq!(paste(&cluster, 2, &good.expose()), 0);
}

#[test]
fn nobody_on_the_network_can_found_or_capture_a_waiting_node() {
    let mut cluster = Cluster::new(1, 1);
    // The node's seed is a cluster of the attacker.
    cluster.start_with(2, &[]);
    cluster.start_secured(1, &["--seeds", &cluster.address(2)]);
    wait_until("the node waits", || fs::metadata(cluster.path("db1/founding/address")).is_ok());
    assert_eq!(["db1/founding", "db1/founding/tls.key"].map(|name| mode(&cluster.path(name))), [0o700, 0o600]);

    // The node shows its CA to everyone, so the attacker can pin it.
    let pins = pins_of(&fs::read_to_string(cluster.path("db1/founding/ca.crt")).unwrap(), "").unwrap();
    let own = Trust::with_authority(now_s()).unwrap().issue(&[], now_s(), 99).unwrap().load(now_s()).unwrap().identity;
    let impostor = tokio::sync::watch::channel(tls::Identity { pins: pins.clone().into(), ..own }).1;
    let plain = Dialer::new(TIMEOUT);
    let address = cluster.address(1).parse().unwrap();
    let init = |dialer: Dialer| {
        let admin_token = Some(Token::generate([7; 32]).hash());
        let request = AdminRequest {
            id: 1,
            command: Command::Init(InitOptions { admin_token, ..Default::default() }),
            ticket: None,
        };
        block_on(admin::request(&dialer, &address, Default::default(), &request)).unwrap_err()
    };
    assert!(init(plain.clone()).to_string().contains("accepts only TLS"));
    for dialer in [plain.clone().with_credential(Some(Credential::new(pins, [7; 32]))), plain.with_identity(impostor)] {
        assert_eq!(init(dialer), AdminError::NoCluster(address.clone()));
    }

    cluster.init_secured();
    assert_eq!(cluster.json("node list")["nodes"].as_array().unwrap().len(), 1);
    cluster.fails(&format!("status --timeout-ms 1000 --seeds {}", cluster.address(2)), 2, &["does not speak TLS"]);
}
