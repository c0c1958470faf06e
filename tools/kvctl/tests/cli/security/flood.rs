//! Measures a light tenant and an administrator beside a tenant that floods a cluster of three processes.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select};
use ringkv::internal::ClientExt;
use ringkv::{Credential, KeyRange};
use ringkv_net::{Dialer, admin, unique_id};
use ringkv_testbed::{TIMEOUT, block_on, wait_until};
use ringkv_wire::access::Token;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClientId, KeyspaceId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::admin::{AdminRequest, Command};
use ringkv_wire::msg::client::{ReadLevel, RequestHeader, WriteRequest};
use ringkv_wire::msg::query::{Query, QueryKind, QueryRequest};
use ringkv_wire::msg::scan::ScanRequest;
use ringkv_wire::ring::topology::ClusterMap;
use tokio::io::AsyncReadExt;

use crate::harness::Cluster;

/// The connections of the flood. They rotate through large writes, small writes, scans and plans.
const CONNECTIONS: usize = 256;
/// The requests that each of them sends before it reads their replies.
const PIPELINE: usize = 16;
const REVOCATIONS: usize = 15;

fn create_token(cluster: &Cluster, name: &str, grants: &[&str]) -> Credential {
    let own = Credential::from_file(cluster.credential.as_ref().unwrap()).unwrap();
    let token = Token::generate(rand::random());
    let grants = grants.iter().map(|it| it.parse().unwrap()).collect();
    let dialer = Dialer::new(TIMEOUT).with_credential(Some(own.clone()));
    let seeds = [cluster.address(1).parse().unwrap()];
    let command =
        Command::CreateToken { name: name.into(), hash: token.hash(), grants, ttl_ms: None, joins: None, origin: None };
    block_on(admin::call(&dialer, &seeds, unique_id(), command, TIMEOUT)).unwrap();
    own.with_token(token.to_bytes())
}

/// Appends one request of the connection `number`. No write is ever acknowledged.
fn encode_request(number: usize, (header, keyspace): (RequestHeader, KeyspaceId), key: &str, out: &mut Vec<u8>) {
    let puts = |count, value_bytes, out: &mut Vec<u8>| {
        let expiry_ms = (ringkv_pki::now_s() + 110) * 1000;
        let value = vec![7; value_bytes];
        let kind = OpKind::Put;
        let key = key.to_owned();
        let put = Operation { seq: 0, expiry_ms, keyspace, kind, key: key.into(), value: value.into() };
        let ops = (1..=count).map(|seq| Operation { seq, ..put.clone() }).collect();
        WriteRequest::encode(&header, &Operations { client: ClientId(rand::random()), first_open_seq: 1, ops }, out);
    };
    let range = KeyRange::all();
    let rows = 1000;
    let bytes = 256 << 10;
    let scan = ScanRequest { range, rows, bytes, keys_only: false, oversized_start: true, reverse: false };
    let query = Query { shard: header.shard, keyspace, kind: QueryKind::Scan, payload: scan.encode() };
    let kind = [Kind::Write, Kind::Write, Kind::Query, Kind::Admin][number % 4];
    frame::encode_with(kind, unique_id(), out, |out| match number % 4 {
        0 => puts(1, 128 << 10, out),
        1 => puts(1, 100, out),
        2 => QueryRequest { header, level: ReadLevel::Linearizable, min_index: 0, query }.encode(out),
        _ => AdminRequest { id: unique_id(), command: Command::Plan(Vec::new()), ticket: None }.encode(out),
    });
}

/// Sends requests without a backoff, until the connection fails.
async fn flood(number: usize, dialer: &Dialer, map: &ClusterMap, replies: &AtomicUsize) -> Option<()> {
    let keyspace = map.keyspace("flooded")?.id;
    let key = (number / 4).to_string();
    let shard = map.shard_of(keyspace, key.as_bytes())?;
    let store = shard.stores().next()?;
    let epoch = map.epoch;
    let header = RequestHeader { shard: shard.id, generation: shard.generation, epoch, deadline_ms: 9999, attempt: 0 };
    let (mut stream, _) = dialer.dial(map.address(store)?, Hello::client(ClientId([1; 16]), store)).await.ok()?;
    let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
    let mut chunk = vec![0; 64 << 10];
    loop {
        let mut frames = Vec::new();
        let mut left = PIPELINE;
        (0..PIPELINE).for_each(|_| encode_request(number, (header, keyspace), &key, &mut frames));
        stream.send(&frames).await.ok()?;
        while left > 0 {
            match decoder.next().ok()? {
                Some(reply) => left -= usize::from(reply.kind != Kind::Progress),
                None => {
                    let read = stream.read(&mut chunk).await.ok().filter(|&read| read > 0)?;
                    decoder.feed(&chunk[..read]);
                }
            }
        }
        replies.fetch_add(PIPELINE, Relaxed);
        tokio::task::yield_now().await;
    }
}

/// Revokes tokens beside the light load. Prints the times, and returns the light tenant's errors.
fn measure(cluster: &Cluster, light: &ringkv::blocking::Client, phase: &str) -> Vec<String> {
    let is_done = AtomicBool::new(false);
    let mut calls = Vec::new();
    let mut errors = Vec::new();
    let mut revocations = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in (0..).take_while(|_| !is_done.load(Relaxed)) {
                let key = (n % 64).to_string();
                let start = Instant::now();
                errors.extend(match n % 3 {
                    0 => light.put(key, "value").wait().err(),
                    1 => light.get(key).wait().err(),
                    _ => light.scan(KeyRange::all()).find_map(Result::err),
                });
                calls.push(start.elapsed());
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        for n in 0..REVOCATIONS {
            std::thread::sleep(Duration::from_millis(200));
            let start = Instant::now();
            let output = cluster.run(&format!("token revoke {phase}{n}"));
            revocations.push(if output.code == 0 { start.elapsed() } else { Duration::MAX });
        }
        is_done.store(true, Relaxed);
    });
    for (what, times) in [("calls", &mut calls), ("revocations", &mut revocations)] {
        times.sort();
        let [median, max] = [times.len() / 2, times.len() - 1].map(|at| times[at].as_millis().min(99_999));
        println!("{phase}: {} {what}, median {median} ms, at most {max} ms", times.len());
    }
    let failed = revocations.iter().filter(|time| **time == Duration::MAX).map(|_| "a revocation failed".to_owned());
    errors.iter().map(ToString::to_string).chain(failed).collect()
}

#[test]
#[ignore = "run by .ci/long processes"]
fn light_tenant_and_administrator_beside_a_flood() {
    let cluster = Cluster::secured(3, |address| address);
    cluster.ok("keyspace create flooded");
    for name in ["idle", "flood"].iter().flat_map(|phase| (0..REVOCATIONS).map(move |n| format!("{phase}{n}"))) {
        create_token(&cluster, &name, &["read"]);
    }
    let builder = ringkv::Client::builder().seeds(cluster.seeds().split(','));
    let light =
        builder.credential(Some(create_token(&cluster, "light", &["write:default"]))).connect_blocking().unwrap();
    let hog = Some(create_token(&cluster, "hog", &["admin:flooded", "monitor"]));
    let dialer = Dialer::new(TIMEOUT).with_credential(hog);
    let map = light.refresh_map().wait().unwrap();
    assert_eq!(measure(&cluster, &light, "idle"), [""; 0]);

    let replies = AtomicUsize::new(0);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let connection = async |number| {
        while flood(number, &dialer, &map, &replies).await.is_none() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let errors = std::thread::scope(|scope| {
        let _stop = stop;
        scope.spawn(|| drop(block_on(select(stopped, join_all((0..CONNECTIONS).map(&connection))))));
        wait_until("the flood runs", || replies.load(Relaxed) > 2 * CONNECTIONS * PIPELINE);
        let start = Instant::now();
        let before = replies.load(Relaxed);
        let errors = measure(&cluster, &light, "flood");
        println!("the flood got {} replies in {:.0?}", replies.load(Relaxed) - before, start.elapsed());
        errors
    });
    assert_eq!(errors, [""; 0]);
}
