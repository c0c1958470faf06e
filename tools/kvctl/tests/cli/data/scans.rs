//! Scans through both clients, and `kvctl scan`, `export` and `import`.

use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt};
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::scan::Row;
use ringkv::{Bytes, Client, KeyRange};
use ringkv_session::scan::ScanError;
use ringkv_testbed::{TIMEOUT, block_on};
use serde_json::json;

use crate::harness::{Cluster, json_lines};

const KEYS: usize = 3000;

fn key(number: usize) -> String {
    format!("key{number:04}")
}

#[test]
#[ignore = "run by .ci/slow"]
fn keys_are_imported_scanned_and_exported_across_a_failover() {
    let mut cluster = Cluster::founded(3, "");
    cluster.ok("keyspace create copy");
    import_and_export(&cluster);
    bad_imports(&cluster);
    scan_command(&cluster);
    let blocking = cluster.client();
    let rows = blocking.scan(KeyRange::prefix("key")).page_size(700).keys_only();
    assert!(rows.map(|row| row.unwrap().key).eq((0..KEYS).map(key)));
    let errors = Vec::from_iter(blocking.scan(KeyRange::new("b", "a")));
    assert_eq!(errors, [Err(Detail::InvertedRange.into())]);

    block_on(async {
        let client = cluster.client_builder().connect().await.unwrap();
        largest_rows(&cluster, &client).await;
        expired_keys_are_hidden_on_idle_shards(&client).await;
        dropped_keyspace(&client).await;
        interruptions(&mut cluster, &client).await;
    });
}

fn import_and_export(cluster: &Cluster) {
    let mut all = vec![json!({"key": "a\t\\é", "value": "\n\u{1b}"}), json!({"key": "empty", "value": ""})];
    all.extend((0..KEYS).map(|number| json!({"key": key(number), "value": number.to_string()})));
    all.push(json!({"key_base64": "/wA=", "value_base64": "gA==", "ttl_ms": 3_600_000}));
    let text: String = all.iter().map(|line| format!("{line}\r\n")).collect();
    let input = cluster.data_dir(1).with_file_name("in");
    let output = cluster.data_dir(1).with_file_name("out");
    std::fs::write(&input, format!("{}\n\n{text}", json!({"key": "empty", "value": "replaced"}))).unwrap();
    assert_eq!(cluster.json(&format!("import {} --timeout-ms 60000", input.display()))["keys"], all.len() + 1);
    assert_eq!(cluster.json(&format!("export {}", output.display()))["keys"], all.len());
    cluster.ok(&format!("import --keyspace copy {} --timeout-ms 60000", output.display()));

    let mut copied = json_lines(&cluster.ok("export --keyspace copy"));
    assert!(copied.last_mut().unwrap().as_object_mut().unwrap().remove("expires_ms").is_some());
    let ttl_ms = std::mem::replace(&mut copied.last_mut().unwrap()["ttl_ms"], json!(3_600_000));
    assert!((1..=3_600_000).contains(&ttl_ms.as_u64().unwrap()) && copied == all, "{ttl_ms}");
    cluster.fails(&format!("export --start b --end a {}", output.display()), 2, &["range"]);
    let link = output.with_extension("link");
    std::os::unix::fs::symlink(&output, &link).unwrap();
    cluster.fails(&format!("export --start b --end a {}", link.display()), 2, &["range"]);
    assert_eq!(json_lines(&std::fs::read_to_string(output).unwrap()).len(), all.len(), "the old export must stay");
}

fn bad_imports(cluster: &Cluster) {
    let input = cluster.data_dir(1).with_file_name("in");
    let good = r#"{"key":"new","value":"1"}"#;
    for (bad, word) in [
        (r#"{"key":"b","value":"#, "EOF"),
        (r#"["b",null,"c",null,null,null]"#, "object"),
        (r#"{"key":"","value":""}"#, "65535"),
        (r#"{"key":"b"}"#, "value_base64"),
        (r#"{"key":"b","value_base64":"?"}"#, "invalid"),
        (r#"{"key":"b","value":"","ttl_ms":0}"#, "ttl_ms"),
        (r#"{"key":"b","value":"","ttl":5}"#, "unknown field"),
    ] {
        std::fs::write(&input, format!("{good}\n\n{bad}\n")).unwrap();
        cluster.fails(&format!("import {}", input.display()), 2, &["line 3", word, "nothing was written"]);
    }
    cluster.fails("get new", 1, &["not found"]);
    let mut piped = cluster.command("import").stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    write!(piped.stdin.take().unwrap(), "{good}\nbad\n").unwrap();
    let output = piped.wait_with_output().unwrap();
    assert!(output.status.code() == Some(3) && String::from_utf8_lossy(&output.stderr).contains("line 2"));
    assert_eq!(cluster.ok("get new"), "1");
}

fn scan_command(cluster: &Cluster) {
    assert_eq!(cluster.ok("scan --end key0001"), "a\\t\\\\é\t\\n\\x1b\nempty\t\nkey0000\t0\n");
    assert_eq!(cluster.ok("scan --start z"), "\\xff\\x00\t\\x80\n");
    assert_eq!(cluster.ok("scan --snapshot"), cluster.ok("scan"));
    assert_eq!(cluster.ok("scan --prefix nothing"), "");
    assert_eq!(cluster.json("scan --prefix key --count --unordered"), json!({ "keys": KEYS }));
    let first = cluster.run("scan --prefix key --limit 1 --json");
    let version = &cluster.json("get key0000")["version"];
    assert_eq!(first.json(), json!({"key": "key0000", "value": "0", "version": version}));
    let token = json_lines(&first.stderr)[0]["resume"].as_str().unwrap().to_owned();
    assert_eq!(cluster.ok(&format!("scan --prefix key --limit 2 --keys-only --resume {token}")), "key0001\nkey0002\n");
    cluster.fails(&format!("scan --prefix key --keyspace copy --resume {token}"), 2, &["another"]);
    cluster.fails(&format!("scan --prefix key --resume {}", &token[1..]), 2, &["damaged"]);
    for (command, code) in [("scan", 0), ("export", 2)] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert_eq!(
            crate::harness::Output::of(cluster.command(command).stdout(writer)).code,
            code,
            "{command} to a closed pipe"
        );
    }
}

async fn largest_rows(cluster: &Cluster, client: &Client) {
    let keys = b"abc".map(|last| Bytes::from([&[b'L'; 65_534][..], &[last]].concat()));
    let values = [1, 16 << 20, 2 << 20].map(|bytes| Bytes::from(vec![7; bytes]));
    for (key, value) in keys.iter().zip(&values) {
        client.put(key, value).await.unwrap();
    }
    // The first round reads from memtables, and the second from tables.
    for round in 0..2 {
        let mut scan = client.scan(KeyRange::prefix("L")).page_size(1);
        for (key, value) in keys.iter().zip(&values) {
            let page = scan.next_page().await.unwrap().unwrap();
            assert!(matches!(&page.rows[..], [row] if row.key == key && row.value == value));
            if let Some(token) = page.resume_token() {
                scan = client.scan(KeyRange::prefix("L")).page_size(1).resume(token);
            }
        }
        assert!(scan.next_page().await.unwrap().is_none());
        if round == 0 {
            cluster.wait("compact", 0, |_| true);
        }
    }
}

async fn expired_keys_are_hidden_on_idle_shards(client: &Client) {
    client.put("short", "").ttl(Duration::from_millis(50)).await.unwrap();
    let hidden = async { while client.scan(KeyRange::key("short")).try_next().await.unwrap().is_some() {} };
    tokio::time::timeout(TIMEOUT, hidden).await.expect("the key must expire");
}

async fn dropped_keyspace(client: &Client) {
    let mut scan = client.keyspace("copy").await.unwrap().scan(KeyRange::all()).page_size(10);
    let token = scan.next_page().await.unwrap().unwrap().resume_token().unwrap();
    let foreign = client.scan(KeyRange::all()).resume(token).next_page().await;
    assert_eq!(foreign, Err(Detail::Scan(ScanError::ForeignToken).into()));
    client.drop_keyspace("copy").await.unwrap();
    while client.refresh_map().await.unwrap().keyspace("copy").is_some() {}
    let rest: Vec<_> = StreamExt::collect(scan).await;
    assert!(matches!(rest.last().unwrap().detail(), Some(Detail::KeyspaceDropped { .. })), "{:?}", rest.last());
}

/// One scan is cancelled, loses its quorum and changes leaders, and mixes pages with single rows.
async fn interruptions(cluster: &mut Cluster, client: &Client) {
    let mut scan = client.scan(KeyRange::prefix("key")).page_size(100);
    let mut rows = Vec::<Row>::new();
    while rows.len() < 500 {
        rows.extend(scan.next_page().now_or_never().into_iter().flat_map(|page| page.unwrap().unwrap().rows));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    rows.push(scan.try_next().await.unwrap().unwrap());
    (1..=3).for_each(|node| cluster.kill(node));
    scan = scan.timeout(Duration::from_millis(50));
    let error = loop {
        match scan.next_page().await {
            Ok(page) => rows.extend(page.unwrap().rows),
            Err(error) => break error,
        }
    };
    assert!(matches!(error.detail(), Some(Detail::Deadline(_))), "{error}");
    (2..=3).for_each(|node| cluster.start(node));
    rows.extend(scan.timeout(TIMEOUT).collect().await.unwrap());
    assert!(rows.into_iter().map(|row| row.key).eq((0..KEYS).map(key)));
}
