//! Tests of URLs, contexts, the notation of keys, deletes and the shell. The checks share one node.

mod shell;

use std::process::Stdio;

use ringkv::blocking::Client;
use ringkv::{Bytes, Credential, IntoBytes};
use ringkv_testbed::{block_on, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{Cluster, Output};

#[test]
fn command_line_serves_daily_use() {
    let cluster = Cluster::founded(1, "--replicas 1 --shards 1");
    let client = cluster.client();
    keyspace_is_created_once(&cluster);
    option_overrides_variables_and_context(&cluster);
    contexts_hold_no_secret(&cluster);
    printed_keys_are_accepted(&cluster, &client);
    deletes_report_what_existed(&cluster, &client);
    last_writer_wins_keyspace_has_ttls_and_prefix_deletes(&cluster);
    stopped_delete_tells_how_far_it_got(&cluster, &client);
    shell::script_stops_at_its_first_failure(&cluster);
    shell::terminal_has_completion_history_and_one_connection(&cluster);
}

fn secret() -> String {
    Credential::new(vec![[1; 32]], [2; 32]).expose()
}

fn keyspace_is_created_once(cluster: &Cluster) {
    block_on(async {
        let mut late = ringkv_admin::Admin::builder().seeds([cluster.seeds()]).connect().await.unwrap();
        for created in [true, false] {
            assert_eq!(cluster.json("keyspace create shop --if-absent")["created"], created);
        }
        assert!(late.map.keyspace("shop").is_none());
        assert_eq!(late.create_keyspace_if_absent("shop", Default::default()).await.unwrap(), None);
    });
    cluster.fails("keyspace create shop --if-absent --mode eventual", 1, &["but is strong"]);
    block_on(async {
        let create = async |name, replicas| {
            let mut admin = ringkv_admin::Admin::builder().seeds([cluster.seeds()]).connect().await?;
            admin
                .create_keyspace_if_absent(name, ringkv_admin::KeyspaceOptions { replicas, ..Default::default() })
                .await
        };
        tokio::try_join!(create("a", None), create("a", None), create("b", Some(1)), create("b", Some(1))).unwrap();
    });
}

fn option_overrides_variables_and_context(cluster: &Cluster) {
    let seeds = cluster.seeds();
    let url = format!("ringkv://{}/shop", cluster.seeds());
    cluster.ok("put where default");
    cluster.ok(&format!("--url {url} put where shop"));
    cluster.ok(&format!("context set prod {url}"));
    cluster.fails("context use prod", 0, &["RINGKV_SEEDS overrides"]);
    for (options, url, seeds, expected) in [
        ("", "", " , ", "shop"),
        ("", "", &*seeds, "default"),
        ("", &*url, "invalid", "shop"),
        ("--keyspace default", &url, "", "default"),
        (&format!("--seeds {seeds}"), &url, "", "default"),
        ("-c prod", "invalid", "invalid", "shop"),
    ] {
        let mut get = cluster.command(&format!("{options} get where"));
        let output = Output::of(get.envs([("RINGKV_URL", url), ("RINGKV_SEEDS", seeds)]));
        assert_eq!(output.stdout, expected, "{get:?}: {output:?}");
    }
    cluster.fails("context set prod redis://a", 2, &["the URL is invalid"]);
    cluster.ok("-c prod keyspace list");
    assert_eq!(cluster.json("context remove prod"), json!({"current": null, "contexts": {}}));
    for line in ["context remove prod", "context use prod", "-c prod del where"] {
        cluster.fails(line, 2, &["no context is named prod"]);
    }
    cluster.ok("del where");
}

fn contexts_hold_no_secret(cluster: &Cluster) {
    std::fs::write(cluster.path("secret"), secret()).unwrap();
    let set = Output::of(cluster.command("context set a ringkv://a?credential_file=secret").current_dir(cluster.dir()));
    assert!(set.stdout.contains(&cluster.path("secret")), "{set:?}");
    let url = format!("ringkv://{}@a", secret());
    let refused = cluster.run(&format!("context set a {url}"));
    std::fs::write(cluster.path("ringkv/contexts.toml"), format!("contexts.a = '{url}'")).unwrap();
    for output in [refused, cluster.run("context list"), cluster.run(&format!("status --url {url}"))] {
        assert!(output.code == 2 && !format!("{output:?}").contains(&secret()), "{output:?}");
    }
}

fn printed_keys_are_accepted(cluster: &Cluster, client: &Client) {
    let run = |words: &[&str]| Output::of(cluster.command("").args(words)).stdout;
    cluster.ok("keyspace alter default --watch 1h");
    let cursor = cluster.wait("watch --limit 0", 0, |_| true)["cursor"].take();
    let texts = [&b"(1)"[..], b"--prefix=a", b"a\\n\t \xc3\xa9", b"\xff\0"].map(Bytes::from_static);
    let keys = [&[("user", 42).into_bytes()][..], &texts].concat();
    keys.iter().for_each(|key| _ = client.put(key, "old").wait().unwrap());
    let printed = cluster.ok("scan --keys-only");
    assert!(printed.starts_with("(\"user\", 42)\n") && printed.lines().count() == keys.len(), "{printed}");
    let events = cluster.run(&format!("watch --limit 5 --cursor {}", cursor.as_str().unwrap()));
    for output in [events, cluster.run("scan --json")] {
        let word = |line: Value| Some(line["key_text"].as_str()?.replace(" é", r"\x20é"));
        assert!(output.objects().into_iter().filter_map(word).eq(printed.lines()), "{output:?}");
    }
    for (text, key) in printed.lines().zip(&keys) {
        assert_eq!(run(&["get", text]), "old", "{text}");
        run(&["put", text, r"\xff\n\\", "--format", "escaped"]);
        assert_eq!(client.get(key).wait().unwrap().unwrap().value, b"\xff\n\\"[..]);
    }
    cluster.ok(r#"put ("user",42) ["a\nb"] --format json"#);
    assert_eq!(client.typed::<[String; 1]>().get(("user", 42)).wait().unwrap().unwrap(), ["a\nb"]);
    assert_eq!(cluster.ok(r#"scan --count --prefix ("user")"#), "1\n");
    assert_eq!(Output::of(cluster.command("del").args(printed.lines())).stdout, "deleted 5 keys\n");
}

fn deletes_report_what_existed(cluster: &Cluster, client: &Client) {
    client.put_many(["a", "b", "c", "pkg/1", "pkg/2", "pkg0"].map(|key| (key, ""))).wait().unwrap();
    cluster.fails("del pkg/*", 1, &["not found", "--prefix"]);
    cluster.fails("del --prefix pkg/*", 1, &["no wildcard"]);
    cluster.fails("lock a -- true", 2, &["without a TTL"]);
    for (line, code, text) in [
        ("del pkg/*", 1, ""),
        ("del x y", 1, ""),
        ("del a x", 0, "deleted 1 key\n"),
        ("del --prefix pkg/", 0, "deleted 2 keys\n"),
        ("del --prefix pkg/", 1, ""),
        ("del --start a --end c", 0, "deleted 1 key\n"),
        ("scan --keys-only", 0, "c\npkg0\n"),
    ] {
        let output = cluster.run(line);
        assert_eq!((output.code, &*output.stdout), (code, text), "{line}: {output:?}");
    }
}

fn last_writer_wins_keyspace_has_ttls_and_prefix_deletes(cluster: &Cluster) {
    cluster.ok("keyspace create cache --mode eventual --resolve lww --replicas 1 --shards 1");
    let json = |line: &str| cluster.json(&format!("{line} --keyspace cache"));
    ["p1", "p2", "q"].iter().for_each(|key| drop(json(&format!("put {key} 1 --ttl 1h"))));
    assert!(json("ttl p1")["ttl_ms"].is_u64() && json("get p1")["ttl_ms"].is_u64());
    cluster.fails("del p* --keyspace cache", 0, &["no wildcard"]);
    assert_eq!(json("del --prefix p")["deleted"], 2);
    assert_eq!(json("scan --count")["keys"], 1);
}

fn stopped_delete_tells_how_far_it_got(cluster: &Cluster, client: &Client) {
    const KEYS: u64 = 5_000;
    // The delete can finish before the signal arrives.
    wait_until("a delete is interrupted after its first page", || {
        client.put_many((0..KEYS).map(|number| (("tmp", number), ""))).wait().unwrap();
        let mut delete = cluster.command(r#"del --json --prefix ("tmp")"#);
        let child = delete.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        wait_until("some keys are gone", || client.get(("tmp", 1_100)).wait().unwrap().is_none());
        kill_process(Pid::from_child(&child), Signal::INT).unwrap();
        let output = child.wait_with_output().unwrap();
        let deleted = serde_json::from_slice::<Value>(&output.stdout).unwrap()["deleted"].as_u64().unwrap();
        assert!(deleted > 0 && deleted + client.delete_range(("tmp",)).wait().unwrap() <= KEYS, "{output:?}");
        let has_count = String::from_utf8_lossy(&output.stderr).contains("after deleting at least");
        assert_eq!(output.status.code(), Some(if has_count { 130 } else { 0 }));
        has_count
    });
}
