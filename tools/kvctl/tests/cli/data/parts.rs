//! Watches, scans and exports in parts, on real processes.

use std::process::Stdio;
use std::time::Duration;

use ringkv::blocking::{Blocking, Client};
use ringkv::internal::per_key;
use ringkv::scan::Scan;
use ringkv::watch::Watch;
use ringkv::{Bytes, ErrorKind, KeyRange};
use ringkv_testbed::wait_until;

use crate::harness::{Cluster, json_lines};

const KEYS: usize = 300;

/// Returns the keys in ascending order. The last 50 share a hash tag.
fn keys() -> Vec<String> {
    Vec::from_iter((0..KEYS).map(|n| if n < KEYS - 50 { format!("k{n:03}") } else { format!("{{tag}}{n}") }))
}

fn sorted<T: Ord>(mut items: Vec<T>) -> Vec<T> {
    items.sort();
    items
}

/// Writes all keys, and returns them with their versions.
fn write(client: &Client) -> Vec<(Bytes, u64)> {
    let acks = per_key(client.put_many(keys().into_iter().map(|key| (key, "value"))).wait());
    Vec::from_iter(keys().into_iter().zip(acks).map(|(key, ack)| (key.into(), ack.unwrap().version)))
}

fn watched_cluster() -> Cluster {
    let cluster = Cluster::founded(1, "--shards 2");
    cluster.ok("keyspace alter default --watch 1h");
    wait_until("every leader has the map", || cluster.run("watch --limit 0").code == 0);
    cluster
}

#[test]
fn parts_of_a_watch_report_each_write_once_across_splits_and_resumes() {
    let cluster = watched_cluster();
    let client = cluster.client();
    let start = |client: &Client, index, count| client.watch(KeyRange::all()).part(index, count);
    let open = |count| Vec::from_iter((1..=count).map(|index| start(&client, index, count).wait().unwrap()));
    let mut feeds = [4, 3, 11].map(|count| (count, open(count), Vec::new()));
    let mut written = Vec::new();
    for split in ["shard split s1.0", "pool split default --shards 8 --timeout 60s"] {
        written.extend(write(&client));
        // The cursors are now in the middle of a reply.
        for (_, watches, seen) in &mut feeds {
            let events = watches.iter_mut().flat_map(|watch| watch.take(3)).map(Result::unwrap);
            seen.extend(events.map(|event| (event.key, event.version)));
        }
        cluster.ok(split);
        written.extend(write(&client));
        // Every other part resumes in a client with the new map, and the rest meet the split.
        let new_client = cluster.client();
        for (count, watches, seen) in &mut feeds {
            for (index, watch) in (1..).zip(watches.iter_mut()).step_by(2) {
                let cursor = watch.cursor().to_string().parse().unwrap();
                *watch = start(&new_client, index, *count).resume(&cursor).wait().unwrap();
            }
            wait_until("the parts have reported all writes", || {
                seen.extend(watches.iter_mut().flat_map(next_writes));
                seen.len() >= written.len()
            });
            seen.extend(watches.iter_mut().flat_map(next_writes));
            assert!(sorted(seen.clone()) == sorted(written.clone()), "{count} parts");
        }
    }

    let cursor = feeds[0].1[0].cursor();
    for (index, count) in [(2, 4), (1, 3), (1, 1), (0, 4), (5, 4), (0, 0)] {
        let error = start(&client, index, count).resume(&cursor).wait().unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("part"), "{error}");
    }
}

fn next_writes(watch: &mut Watch<Blocking>) -> Vec<(Bytes, u64)> {
    let batch = watch.next_batch().timeout(Duration::from_millis(10)).wait().unwrap();
    Vec::from_iter(batch.events.into_iter().map(|event| (event.key, event.version)))
}

#[test]
fn kvctl_watch_resumes_only_its_own_part() {
    let cluster = watched_cluster();
    let cursor = |index| json_lines(&cluster.ok(&format!("watch --part {index}/3 --limit 0")))[0]["cursor"].take();
    let cursors = [1, 2, 3].map(|index| cursor(index).as_str().unwrap().to_owned());
    write(&cluster.client());
    for (index, cursor) in (1..).zip(&cursors) {
        let scanned = cluster.ok(&format!("scan --keys-only --part {index}/3"));
        let limit = scanned.lines().count();
        let lines = json_lines(&cluster.ok(&format!("watch --part {index}/3 --cursor {cursor} --limit {limit}")));
        let watched = Vec::from_iter(lines.iter().filter_map(|line| line["key"].as_str()));
        assert_eq!(sorted(watched), Vec::from_iter(scanned.lines()));
    }
    cluster.fails(&format!("watch --part 2/3 --cursor {}", cursors[0]), 2, &["another part"]);
    for command in ["watch", "scan", "export"] {
        cluster.fails(&format!("{command} --part 0/3"), 2, &["I from 1 to N"]);
    }
}

/// Reads one page of each part, calls `between`, and reads every further page in a scan that a token resumes.
fn read_in_parts(scan: impl Fn() -> Scan<Blocking>, count: u32, between: impl FnOnce()) -> Vec<Bytes> {
    let mut keys = Vec::new();
    let mut read_page = |scan: Scan<Blocking>| {
        let page = scan.page_size(9).next_page().wait().unwrap()?;
        keys.extend(page.rows.iter().map(|row| row.key.clone()));
        page.resume_token()
    };
    let tokens = Vec::from_iter((1..=count).map(|index| read_page(scan().part(index, count))));
    between();
    for (index, mut token) in (1..).zip(tokens) {
        while let Some(last) = token {
            token = read_page(scan().part(index, count).resume(last));
        }
    }
    sorted(keys)
}

#[test]
#[ignore = "run by .ci/slow"]
fn parts_of_a_scan_or_an_export_return_each_key_once() {
    let cluster = Cluster::founded(1, "--shards 2");
    cluster.ok("keyspace create cache --mode eventual --resolve lww --shards 2 --replicas 1");
    let client = cluster.client();
    let cache = client.lww("cache").wait().unwrap();
    write(&client);
    cache.put_many(keys().into_iter().map(|key| (key, "value"))).wait().unwrap();
    let snapshot = client.snapshot().wait().unwrap();
    for (count, shards) in [(3, ["s1.0", "s1.1"]), (11, ["s1.4", "s1.6"])] {
        let split = |shard| drop(cluster.ok(&format!("shard split {shard}")));
        assert_eq!(read_in_parts(|| client.scan(..), count, || split(shards[0])), keys());
        assert_eq!(read_in_parts(|| client.scan(..).unordered(), count, || split(shards[1])), keys());
        assert_eq!(read_in_parts(|| client.scan(..).reverse().keys_only(), count, || ()), keys());
        assert_eq!(read_in_parts(|| snapshot.scan(..), count, || ()), keys());
        assert_eq!(read_in_parts(|| snapshot.scan(..).unordered(), count, || ()), keys());
        assert_eq!(read_in_parts(|| cache.scan(..), count, || ()), keys());
        let tagged = (1..=count).map(|index| client.scan("{tag}").part(index, count).count().wait().unwrap());
        assert_eq!(Vec::from_iter(tagged.filter(|&keys| keys > 0)), [50]);
        for flags in ["--require-snapshot", "--unordered", "--live", "--keyspace cache"] {
            assert_eq!(export_in_parts(&cluster, count, flags), keys(), "{count} parts with {flags}");
        }
    }
    assert_eq!(cluster.ok("scan --part 2/3 --count"), cluster.ok("scan --part 2/3 --count --snapshot"));

    for scan in [client.scan(..), snapshot.scan(..), cache.scan(..)] {
        assert_eq!(scan.part(4, 3).count().wait().unwrap_err().kind(), ErrorKind::InvalidInput);
    }
    for keyspace in ["default", "cache"] {
        let first = cluster.run(&format!("scan --keyspace {keyspace} --part 2/3 --limit 5 --json"));
        assert_eq!(first.objects().len(), 5);
        let token = json_lines(&first.stderr)[0]["resume"].take();
        let resume = format!("scan --keyspace {keyspace} --resume {}", token.as_str().unwrap());
        cluster.fails(&format!("{resume} --part 1/3"), 2, &["another", "part"]);
        cluster.fails(&resume, 2, &["another", "part"]);
    }
}

/// Runs all parts of an export at the same time, and returns their keys.
fn export_in_parts(cluster: &Cluster, count: u32, flags: &str) -> Vec<String> {
    let start = |index| {
        let mut command = cluster.command(&format!("export --part {index}/{count} --timeout-ms 60000 {flags}"));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let mut keys = Vec::new();
    for part in Vec::from_iter((1..=count).map(start)) {
        let output = part.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let lines = json_lines(str::from_utf8(&output.stdout).unwrap());
        keys.extend(lines.iter().map(|line| line["key"].as_str().unwrap().to_owned()));
    }
    sorted(keys)
}
