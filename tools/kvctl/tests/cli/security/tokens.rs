//! `kvctl token` on a secured node: exit codes, the audit log, and the way back in without a credential.

use ringkv_testbed::wait_until;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::harness::{Cluster, column};

/// Starts a secured node that logs everything, and makes the file `admin` the credential of later commands.
fn secured() -> Cluster {
    let mut cluster = Cluster::new(1, 1);
    cluster.start_with(1, &["--tls", "--log-level", "trace"]);
    cluster.init_secured();
    cluster
}

/// Returns the start of the token in the credential file at `path`.
fn secret(path: &str) -> String {
    fs::read_to_string(path).unwrap().rsplit('.').next().unwrap()[..16].to_owned()
}

#[test]
fn tokens_are_created_listed_and_revoked_and_the_log_has_names_but_no_secrets() {
    let cluster = secured();
    let [admin, app, ops] = ["admin", "app", "ops"].map(|name| cluster.path(name));
    cluster.ok(&format!("token create app --grant write:default --ttl 30d --credential-out {app}"));
    assert_eq!(fs::metadata(&app).unwrap().permissions().mode() & 0o777, 0o600);
    fs::write(&ops, cluster.ok("token create ops --grant admin")).unwrap();
    cluster.fails(&format!("token create other --grant read --credential-out {app}"), 2, &["no token was created"]);
    cluster.fails(&format!("token create app --grant read --credential-out {app}2"), 1, &["already exists"]);
    assert!(!fs::exists(format!("{app}2")).unwrap());
    let list = cluster.json("token list");
    let names: Vec<_> = column(&list["tokens"], "name").into_iter().filter(|name| name.as_str() < Some("j")).collect();
    assert_eq!(names, ["admin", "app"]);
    let grants = &list["tokens"][1]["grants"];
    let created = "created_ms";
    let expires = "expires_ms";
    let lifetime_ms = list["tokens"][1][expires].as_u64().unwrap() - list["tokens"][1][created].as_u64().unwrap();
    assert_eq!((grants[0].as_str(), lifetime_ms), (Some("write:default"), 30 * 86_400_000));

    cluster.ok(&format!("put key value --credential-file {app}"));
    for line in ["status", "node list", "doctor", "compact", "token list", "keyspace drop default --yes", "moves pause"]
    {
        cluster.fails(&format!("{line} --credential-file {app}"), 9, &["access denied (not applied)"]);
    }
    // The audit log has no rate limit, which would end after 20 lines.
    (0..12).for_each(|_| drop(cluster.ok(&format!("moves pause --credential-file {ops}"))));
    (0..12).for_each(|_| drop(cluster.ok(&format!("moves resume --credential-file {ops}"))));
    cluster.ok(&format!("tls rotate --credential-file {ops}"));
    let credential = fs::read_to_string(&app).unwrap();
    cluster.fails(&format!("token revoke {credential}"), 2, &["process list"]);
    cluster.fails(&format!("token revoke -- {}", credential.rsplit('.').next().unwrap()), 1, &["but got its secret"]);
    cluster.ok(&format!("token revoke app --credential-file {ops}"));
    for line in ["get key", "put key other", "keyspace list"] {
        cluster.fails(&format!("{line} --credential-file {app}"), 9, &["(not applied)", "revoked or unknown"]);
    }
    assert_eq!(cluster.ok("get key"), "value");

    cluster.wait_for_log(1, "revoke_token");
    let log = cluster.log(1);
    let audited =
        |text: &str| log.lines().filter(|line| line.contains("audit: token ops at") && line.contains(text)).count();
    assert!(audited("configure") >= 24 && audited("revoke_token") >= 1 && audited("rotate") >= 1, "{log}");
    assert!(log.contains("refused a request of token app at 127."), "{log}");
    // The trust state is JSON, so its base64 form starts with these letters.
    for secret in
        [&admin, &app, &ops].map(|path| secret(path)).into_iter().chain(["PRIVATE KEY", "eyJjdXJy"].map(String::from))
    {
        assert!(!log.contains(&secret) && !list.to_string().contains(&secret), "the log has a secret");
    }
    let map = fs::read(cluster.data_dir(1).join("map")).unwrap();
    let token = ringkv::Credential::from_file(&admin).unwrap().token();
    assert!(!map.windows(16).any(|bytes| bytes == &token[..16]), "the node must store only a hash");
}

#[test]
#[ignore = "run by .ci/slow"]
fn last_administrator_is_protected_and_a_lost_credential_is_replaced_from_the_files_of_a_node() {
    let mut cluster = secured();
    cluster.fails("token revoke admin --force", 1, &["the last one that can administer"]);
    let dir = cluster.path("db1");
    let new = cluster.path("new");
    fs::remove_file(cluster.credential.take().unwrap()).unwrap();
    assert_ne!(cluster.run("token list").code, 0);
    cluster.fails(&format!("token recover --data-dir {dir}.missing"), 2, &["cannot read"]);
    cluster.ok(&format!("token recover rescue --data-dir {dir} --credential-out {new}"));
    cluster.credential = Some(new.into());
    cluster.ok("token revoke admin");
    wait_until("the audit log has the recovery", || {
        cluster.log(1).lines().any(|line| line.contains("audit: the key of node n1 at") && line.contains("rescue"))
    });
}

#[test]
fn unsecured_cluster_has_no_tokens_and_node_list_shows_the_versions() {
    let mut cluster = Cluster::new(2, 1);
    let seeds = format!("{},{}", cluster.address(1), cluster.address(2));
    cluster.start(1);
    cluster.start_with(2, &["--seeds", &seeds, "--max-protocol-version", "12"]);
    cluster.ok("cluster init --nodes 2 --shards 2");
    cluster.fails("token create app --grant read", 1, &["not secured"]);
    let list = cluster.wait("node list", 0, |_| true);
    assert_eq!((&list["protocol"], column(&list["nodes"], "protocol")), (&12.into(), vec![14.into(), 12.into()]));
    assert!(cluster.run("node list").stdout.contains("version 12. It moves to version 14 after the upgrade of n2."));
    cluster.kill(2);
    cluster.start(2);
    cluster.wait("node list", 0, |list| list["protocol"] == 14);
}
