//! What the directory of a former member and a used join token still permit, and `kvctl node evict`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use ringkv::Credential;
use ringkv_net::tls::{Identity, accept_anonymous, connect_as_client};
use ringkv_net::{Dialer, admin};
use ringkv_pki::{JoinToken, Member, Trust, now_s};
use ringkv_shard::data_dir::{self, IDENTITY_FILE, MAP_FILE};
use ringkv_shard::map_file::decode_node_copy;
use ringkv_testbed::{TIMEOUT, copy_dir, wait_until};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{HandshakeStatus, Role};
use ringkv_wire::ids::NodeId;
use ringkv_wire::ring::topology::ClusterMap;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use super::block_on;
use super::rotation::{Load, greet};
use crate::harness::{Cluster, column};

fn saved_map(dir: &Path) -> ClusterMap {
    decode_node_copy(&fs::read(dir.join(MAP_FILE)).unwrap()).unwrap()
}

fn trust_in(dir: &Path) -> Trust {
    Trust::decode(&saved_map(dir).security.unwrap().trust.bytes).unwrap()
}

/// Returns an identity that is made of the files in `dir`. With `claimed`, it has a new key and claims that ID.
fn identity_from(dir: &Path, claimed: Option<u32>) -> Identity {
    let stored = data_dir::Identity::decode(&fs::read_to_string(dir.join(IDENTITY_FILE)).unwrap()).unwrap();
    let member = Member::new(false).unwrap();
    assert!(claimed.is_some() || member.load(dir, stored.incarnation, None).unwrap());
    member.follow(&saved_map(dir), claimed.map_or(stored.membership.unwrap().node, NodeId));
    let loaded = trust_in(dir).issue(&[], now_s(), 3600).unwrap().load(now_s()).unwrap();
    Identity { membership: Some(Arc::new(member)), ..loaded.identity }
}

/// Returns whether a client with `credential` would send its token to a server with `identity`.
async fn trusts(credential: &Credential, identity: &Identity) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let server = async { accept_anonymous(listener.accept().await.unwrap().0, identity.key.clone()).await };
    tokio::join!(connect_as_client(socket, credential), server).0.is_ok()
}

/// Starts a secured node, and a second one that takes no replicas.
fn founder_and_spare() -> Cluster {
    let mut cluster = Cluster::secured(1, |address| address);
    cluster.start_secured(2, &["--weight", "0", "--join-token-file", &cluster.path("token")]);
    cluster.wait("node list", 0, |list| column(&list["nodes"], "name").len() == 2);
    cluster
}

#[test]
fn directory_of_a_removed_node_creates_no_administrator() {
    let mut cluster = founder_and_spare();
    copy_dir(&cluster.data_dir(2), cluster.path("copy").as_ref());
    cluster.ok("node remove db2");
    assert_eq!(cluster.wait_for_exit(2), Some(3));
    cluster.fails(&format!("token recover thief --data-dir {}", cluster.path("copy")), 9, &["removed or evicted"]);
    assert!(!column(&cluster.json("token list")["tokens"], "name").contains(&json!("thief")));
    // The node still knows the CA's key, which an eviction replaces even now.
    let authority = cluster.ok("tls ca");
    cluster.ok("node evict n2");
    assert_ne!(cluster.ok("tls ca"), authority);
    let is_reminded = || cluster.run("doctor").stdout.contains("may still trust");
    wait_until("the old credential is reported", is_reminded);
    cluster.ok(&format!("tls repin {}", cluster.path("admin")));
    assert!(!is_reminded());
}

#[test]
fn directory_of_a_fork_has_no_rights_in_the_original() {
    let mut cluster = Cluster::secured(1, |address| address);
    let copy = cluster.path("db2");
    let seed = cluster.address(1);
    cluster.stop(1);
    copy_dir(&cluster.data_dir(1), copy.as_ref());
    cluster.start_secured(1, &[]);
    cluster.ok(&format!("recover fork {copy}"));
    cluster.start_secured(2, &[]);
    wait_until("the fork has its own key", || saved_map(copy.as_ref()).nodes[0].key.is_some());
    cluster.wait("status", 0, |_| true);
    let refusal = cluster.run(&format!("token recover --data-dir {copy} --seeds {seed} --timeout-ms 500"));
    assert!(refusal.code != 0 && refusal.stderr.contains("not a member"), "{refusal:?}");
    cluster.ok(&format!("token recover --data-dir {copy} --seeds {}", cluster.address(2)));
}

#[test]
fn used_join_token_gets_no_secret_and_admits_no_further_node() {
    let mut cluster = Cluster::secured(1, |address| address);
    let token: JoinToken = cluster.ok("node token").parse().unwrap();
    let variable = format!("RINGKV_JOIN_TOKEN={}", token.expose());
    cluster.start_under(&[&variable], 2, &[]);
    cluster.wait_for_log(2, "joined cluster");
    let dialer = Dialer::new(TIMEOUT).with_credential(Some(token.credential));
    let map = block_on(admin::fetch_map(&dialer, &token.seeds[0], Default::default())).unwrap();
    assert_eq!((map.nodes.len(), map.security.unwrap().trust.bytes.len()), (2, 0));
    cluster.start_under(&[&variable], 3, &[]);
    assert!(cluster.wait_for_exit(3) == Some(1) && cluster.log(3).contains("used up"), "{}", cluster.log(3));
    assert!(cluster.log(1).lines().any(|line| line.contains("audit: token join-") && line.contains("db2")));
}

#[test]
#[ignore = "run by .ci/slow"]
fn eviction_needs_no_spare_fails_no_call_and_makes_the_stolen_directory_worthless() {
    let mut cluster = Cluster::secured(3, |address| address);
    let [stolen, backdoor, child, shop] = ["stolen", "backdoor", "child", "shop"].map(|name| cluster.path(name));
    let old = cluster.admin();
    cluster.ok(&format!("token create shop --grant write --credential-out {shop}"));
    let unused: JoinToken = cluster.ok("node token").parse().unwrap();
    let load = Load::start(&cluster);
    fs::create_dir(&stolen).unwrap();
    for name in [MAP_FILE, IDENTITY_FILE, ringkv_pki::KEY_FILE] {
        fs::copy(cluster.data_dir(3).join(name), Path::new(&stolen).join(name)).unwrap();
    }
    cluster.ok(&format!("token recover backdoor --data-dir {stolen} --credential-out {backdoor}"));
    cluster.ok(&format!("token create child --grant admin --credential-file {backdoor} --credential-out {child}"));
    let thief = identity_from(stolen.as_ref(), None);
    block_on(async {
        let links = [greet(&cluster, 1, &thief, Role::Admin).await, greet(&cluster, 2, &thief, Role::Admin).await];
        let report = cluster.json("node evict db3");
        assert_eq!((&report["repin"], &report["behind"]), (&json!(["admin", "shop"]), &json!([])));
        assert_eq!(report["revoked"].as_array().unwrap()[..2], ["backdoor", "child"]);
        for (node, (mut link, status)) in (1..).zip(links) {
            let mut request = Vec::new();
            frame::encode(Kind::Status, 1, &[], &mut request);
            let _may_be_closed = link.send(&request).await;
            assert_eq!((status, link.read(&mut [0]).await.unwrap_or(0)), (HandshakeStatus::Accepted, 0));
            for role in [Role::Store, Role::Admin] {
                assert_eq!(greet(&cluster, node, &thief, role).await.1, HandshakeStatus::Removed);
                for claimed in 0..=4 {
                    let impostor = identity_from(stolen.as_ref(), Some(claimed));
                    let status = greet(&cluster, node, &impostor, role).await.1;
                    assert!(status.is_denial() || status == HandshakeStatus::Removed, "as node {claimed}: {status}");
                }
            }
        }
        cluster.ok(&format!("tls repin {} {shop}", cluster.path("admin")));
        assert_eq!((trusts(&old, &thief).await, trusts(&cluster.admin(), &thief).await), (true, false));
    });
    assert_eq!(cluster.wait_for_exit(3), Some(3));
    fs::write(cluster.path("unused"), unused.credential.expose()).unwrap();
    for file in [backdoor, child, cluster.path("unused")] {
        cluster.fails(&format!("keyspace list --credential-file {file}"), 9, &["revoked"]);
    }
    cluster.fails(&format!("token recover --data-dir {stolen}"), 9, &["removed or evicted"]);
    let known = trust_in(stolen.as_ref()).gossip_key();
    wait_until("the gossip key is replaced", || trust_in(&cluster.data_dir(1)).gossip_key() != known);

    cluster.wait("node list", 0, |list| column(&list["nodes"], "name") == ["db1", "db2"]);
    cluster.fails("node evict db2 --force", 1, &["no majority left"]);
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    cluster.ok(&format!("node token --join-token-out {}", cluster.path("token")));
    cluster.start_secured(3, &["--join-token-file", &cluster.path("token")]);
    cluster.wait_until_grown(3);
    load.finish();
}

#[test]
#[ignore = "run by .ci/slow"]
fn member_whose_map_lists_none_of_the_current_nodes_catches_up() {
    let mut cluster = founder_and_spare();
    cluster.stop(2);
    for node in 3..=4 {
        // Node 4 joins through node 3, so node 2 has to follow two endorsements.
        let token: JoinToken = cluster.ok("node token").parse().unwrap();
        let token = JoinToken { seeds: vec![cluster.address(2 * node - 5).parse().unwrap()], ..token };
        cluster.start_under(&[&format!("RINGKV_JOIN_TOKEN={}", token.expose())], node, &[]);
        cluster.wait_for_log(node, "all stores are open");
    }
    cluster.wait("node can-stop db1", 0, |_| true);
    let seed = cluster.address(4);
    let evicted = cluster.run(&format!("node evict db1 --timeout 2s --seeds {seed}"));
    assert!(evicted.code == 3 && evicted.stdout.contains("db2"), "{evicted:?}");
    wait_until("the CA is replaced", || trust_in(&cluster.data_dir(4)).pin() != trust_in(&cluster.data_dir(2)).pin());
    cluster.wait_for_exit(1);
    cluster.start_secured(2, &["--weight", "0", "--seeds", &seed]);
    wait_until("the new keys arrive", || trust_in(&cluster.data_dir(2)) == trust_in(&cluster.data_dir(4)));
    assert!(saved_map(&cluster.data_dir(2)).is_expelled(NodeId(1)));
    cluster.ok(&format!("tls rotate --seeds {}", cluster.address(2)));
}
