//! End-to-end tests of the client over real sockets, against a fake cluster with injectable faults.

mod fake;
mod misuse;
mod telemetry;

use fake::{Behavior, FakeCluster};
use ringkv::internal::{ClientExt, Detail, ErrorExt, per_key};
use ringkv::{Advice, Bytes, Client, Error, Outcome};
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::StoreId;
use ringkv_wire::status::Status;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

async fn start_fake() -> FakeCluster {
    telemetry::record_spans();
    FakeCluster::start().await
}

async fn connected() -> (FakeCluster, Client) {
    let fake = start_fake().await;
    let builder = Client::builder().seeds(fake.seeds()).attempt_timeout(Duration::from_millis(200));
    (fake, builder.connect().await.expect("connect"))
}

#[tokio::test]
async fn put_get_delete() {
    let (_fake, client) = connected().await;
    assert_eq!(client.get("key").await, Ok(None));
    let written = client.put("key", "10").await.expect("put");
    let found = client.get(b"key").await.expect("get").expect("there");
    assert_eq!((&found[..], found.version), (&b"10"[..], written.version));
    client.delete(String::from("key")).await.expect("delete");
    assert_eq!(client.get(vec![b'k', b'e', b'y']).await, Ok(None));
    client.put([0u8, 255], Bytes::new()).await.expect("put with a binary key and an empty value");
    assert_eq!(client.get(&[0u8, 255][..]).await.expect("get").as_deref(), Some(&b""[..]));
}

#[tokio::test]
async fn single_key_futures_are_small_and_lazy() {
    let (_fake, client) = connected().await;
    let put = client.put("key", "10");
    let delete = client.delete("key");
    let bytes = [size_of_val(&put), size_of_val(&delete), size_of_val(&client.get("key"))];
    assert!(bytes.iter().all(|bytes| *bytes <= 128), "futures must fit in two cache lines: {bytes:?}");
    client.put("key", "9").await.expect("put");
    put.await.expect("put");
    drop(delete);
    assert_eq!(client.get("key").await.expect("get").as_deref(), Some(&b"10"[..]));
}

#[tokio::test]
async fn keyspaces_are_isolated() {
    let (fake, client) = connected().await;
    let other = client.keyspace("other").await.expect("keyspace exists");
    other.put("key", "1").await.expect("put");
    assert_eq!(client.get("key").await, Ok(None));
    assert_eq!(client.keyspace("nowhere").await.err(), Some(Detail::NoKeyspace("nowhere".into()).into()));
    assert_eq!(client.stats().await.expect("stats").map_refetches, 1, "only an unknown name refreshes the map");
    let named = Client::builder().seeds(fake.seeds()).keyspace("nowhere").connect().await;
    assert_eq!(named.err(), Some(Detail::NoKeyspace("nowhere".into()).into()));
}

#[tokio::test]
async fn every_key_goes_to_its_leader_without_a_second_hop() {
    let (fake, client) = connected().await;
    for i in 0..200 {
        client.put(format!("k{i}"), "v").await.expect("put");
    }
    let state = fake.state();
    assert_eq!(state.requests.len(), 200);
    for recorded in &state.requests {
        let shard = fake.map.shard(recorded.tokens[0].0).expect("shard is in the map");
        assert_eq!((recorded.store, recorded.attempt), (shard.replicas[0].store, 0));
    }
}

#[tokio::test]
async fn redirects_are_followed_and_remembered() {
    let (fake, client) = connected().await;
    let shard = fake.map.shard_of(ringkv_wire::ids::KeyspaceId(1), b"key").expect("key has a shard");
    let leader = shard.replicas[2].store;
    fake.state().leaders.insert(shard.id, leader);
    client.put("key", "10").await.expect("put");
    client.put("key", "11").await.expect("put");
    let recorded: Vec<StoreId> = fake.state().requests.iter().map(|s| s.store).collect();
    assert_eq!(recorded, [shard.replicas[0].store, leader, leader]);
}

#[tokio::test]
async fn a_retry_keeps_its_token_and_applies_once() {
    for bad in [
        Behavior::ApplyAndDropReply,
        Behavior::ApplyAndClose,
        Behavior::Ignore,
        Behavior::Close,
        Behavior::Reject(Status::Unknown),
    ] {
        let (fake, client) = connected().await;
        fake.set_behavior(move |recorded| if recorded.attempt == 0 { bad } else { Behavior::Normal });
        client.put("key", "10").await.expect("the retry succeeds");
        let state = fake.state();
        assert!(state.requests.len() >= 2, "{bad:?}");
        assert!(state.requests.iter().all(|s| s.tokens == state.requests[0].tokens), "{bad:?}: {:?}", state.requests);
        assert_eq!(state.applied_count, 1, "{bad:?}");
    }
}

#[tokio::test]
async fn deadline_outcome_is_unknown_if_sent_and_not_applied_if_rejected() {
    let (fake, client) = connected().await;
    fake.set_behavior(|_| Behavior::Ignore);
    let error = client.put("key", "10").timeout(Duration::from_millis(300)).await.expect_err("no store replies");
    assert_eq!((error.outcome(), error.advice()), (Outcome::Unknown, Advice::VerifyByRead), "{error}");
    assert!(error.failure().is_some_and(|f| f.attempts >= 1 && f.shard.is_some() && f.store.is_some()));
    let error = client.get("key").timeout(Duration::from_millis(300)).await.expect_err("no store replies");
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::Retry));
    fake.set_behavior(|_| Behavior::Reject(Status::Busy));
    // Use a key of another shard, because the first shard may still be backing off.
    let error = client.put("other key", "10").timeout(Duration::from_millis(300)).await.expect_err("rejected");
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::Retry), "{error}");
}

/// After a caller gives up, another writer may update the key. A retry would overwrite that newer value.
#[tokio::test]
async fn dropped_call_is_not_retried() {
    let (fake, client) = connected().await;
    fake.set_behavior(|_| Behavior::Reject(Status::Busy));
    let timed_out = tokio::time::timeout(Duration::from_millis(50), client.put("key", "older")).await;
    assert!(timed_out.is_err());
    // Let any request in flight arrive.
    tokio::time::sleep(Duration::from_millis(20)).await;
    let recorded = fake.state().requests.len();
    tokio::time::sleep(Duration::from_millis(400)).await;
    assert_eq!(fake.state().requests.len(), recorded);
}

#[tokio::test]
async fn very_many_readers_get_their_own_results() {
    let (_fake, client) = connected().await;
    let keys = ["a", "b", "c"];
    for key in keys {
        client.put(key, key).await.expect("put");
    }
    let mut readers = tokio::task::JoinSet::new();
    for key in keys.into_iter().cycle().take(1_500) {
        let client = client.clone();
        readers.spawn(async move {
            for _ in 0..3 {
                assert_eq!(client.get(key).await.expect("get").as_deref(), Some(key.as_bytes()));
            }
        });
    }
    readers.join_all().await;
    assert_eq!(client.stats().await.expect("stats").queues.calls, 0);
}

#[tokio::test]
async fn concurrent_puts_are_batched() {
    let (fake, client) = connected().await;
    client.put("warm", "up").await.expect("put");
    fake.state().requests.clear();
    let puts = (0..1_000).map(|i| {
        let client = client.clone();
        tokio::spawn(async move { client.put(format!("k{i}"), "v").await })
    });
    for put in puts.collect::<Vec<_>>() {
        put.await.expect("task does not panic").expect("put");
    }
    let state = fake.state();
    assert_eq!(state.requests.iter().map(|s| s.keys).sum::<usize>(), 1_000);
    // Each poll sends one request per shard (16 shards), and the puts are submitted within a few polls.
    assert!(state.requests.len() <= 16 * 8, "{} requests for 1,000 puts", state.requests.len());
}

#[tokio::test]
async fn batch_calls_return_per_key_results_in_order() {
    let (fake, client) = connected().await;
    let pairs: Vec<(String, String)> = (0..5_000).map(|i| (format!("k{i}"), format!("v{i}"))).collect();
    let mut all = pairs.clone();
    all.insert(10, (String::new(), "no key".into()));
    let written = per_key(client.put_many(all).await);
    assert_eq!(written.len(), 5_001);
    for (i, result) in written.iter().enumerate() {
        assert_eq!(result.as_ref().err(), (i == 10).then_some(&Error::from(Detail::KeySize { bytes: 0 })));
    }
    let found = per_key(client.get_many(pairs.iter().map(|(k, _)| k).chain([&"absent".to_string()])).await);
    assert_eq!(found.len(), 5_001);
    for ((_, value), found) in pairs.iter().zip(&found) {
        assert_eq!(found.as_ref().expect("get").as_deref(), Some(value.as_bytes()));
    }
    assert!(found.get(5_000).is_some_and(|absent| matches!(absent, Ok(None))));
    assert!(fake.state().requests.iter().all(|s| s.keys <= 1_024));
    assert!(per_key(client.get_many(Vec::<String>::new()).await).is_empty());
}

#[tokio::test]
async fn large_values_are_sent_in_chunks() {
    let fake = start_fake().await;
    let client = Client::builder().seeds(fake.seeds()).attempt_timeout(Duration::MAX).connect().await.expect("connect");
    let large: Vec<u8> = (0..16 << 20).map(|i: u32| (i % 251) as u8).collect();
    let pairs: Vec<(String, Vec<u8>)> = (0..4).map(|i| (format!("large{i}"), large.clone())).collect();
    client.put_many(pairs).await.expect("put");
    for found in per_key(client.get_many((0..4).map(|i| format!("large{i}"))).await) {
        assert!(found.expect("get").as_deref() == Some(&large[..]));
    }
}

#[tokio::test]
async fn oversized_keys_and_values_are_not_sent() {
    let (fake, client) = connected().await;
    assert_eq!(client.get("").await, Err(Detail::KeySize { bytes: 0 }.into()));
    assert_eq!(client.put(vec![0; 65_536], "v").await, Err(Detail::KeySize { bytes: 65_536 }.into()));
    let error = client.put("k", vec![0; (16 << 20) + 1]).await.expect_err("value is too long");
    assert_eq!(error, Error::from(Detail::ValueSize { bytes: (16 << 20) + 1 }));
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::FixRequest));
    assert!(fake.state().requests.is_empty());
    client.put(vec![0; 65_535], "v").await.expect("key of maximum length");
}

#[tokio::test]
async fn client_fails_over_when_a_store_is_down() {
    let (fake, client) = connected().await;
    let shard = fake.map.shard_of(ringkv_wire::ids::KeyspaceId(1), b"key").expect("key has a shard").clone();
    let failed = shard.replicas[0].store;
    let next = shard.replicas[1].store;
    client.put("key", "1").await.expect("put");
    {
        let mut state = fake.state();
        state.down.push(failed);
        state.leaders.extend(fake.map.shards.iter().map(|s| (s.id, next)));
    }
    fake.set_behavior(move |recorded| if recorded.store == failed { Behavior::Close } else { Behavior::Normal });
    client.put("key", "2").await.expect("put via the new leader");
    assert_eq!(client.get("key").await.expect("get").as_deref(), Some(&b"2"[..]));
    // The store recovers and becomes the leader again. The client finds it through a redirect.
    {
        let mut state = fake.state();
        state.down.clear();
        state.leaders.clear();
    }
    fake.set_behavior(|_| Behavior::Normal);
    client.put("key", "3").await.expect("put via the original leader");
    assert_eq!(fake.state().requests.last().map(|s| s.store), Some(failed));
}

#[tokio::test]
async fn status_and_map() {
    let (fake, client) = connected().await;
    assert_eq!(client.store_status(StoreId::new(2, 0)).await, Ok("{\"store\":\"n2/0\"}".into()));
    assert!(client.store_status(StoreId::new(9, 0)).await.is_err());
    assert_eq!(*client.map().await.expect("map"), *fake.map);
}

#[tokio::test]
async fn connect_fails_without_a_reachable_seed() {
    let error = Client::builder().connect().await.expect_err("no seed is given");
    assert_eq!(error.advice(), Advice::FixRequest);
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind to a free port");
    let address = silent.local_addr().expect("local address");
    let builder = Client::builder().seeds([address]).connect_timeout(Duration::from_millis(300));
    let error = builder.connect().await.expect_err("the seed never completes the handshake");
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::Retry), "{error}");
}

#[tokio::test]
async fn malformed_seed_is_rejected() {
    let error = Client::builder().seeds(["127.0.0.1:1", "db1"]).connect().await.expect_err("db1 has no port");
    assert!(
        matches!(error.detail(), Some(Detail::Seed(text)) if text.contains("\"db1\": the port is missing")),
        "{error}"
    );
}

#[tokio::test]
async fn named_seed_and_unlimited_timeouts_work() {
    let fake = start_fake().await;
    let builder = Client::builder().seeds([fake.seeds()[0].replace("127.0.0.1", "localhost")]);
    let builder = builder.connect_timeout(Duration::MAX).call_timeout(Duration::MAX).attempt_timeout(Duration::MAX);
    builder.connect().await.expect("connect").put("key", "1").await.expect("put");
}

/// Returns the error of a client whose only seed replies to each hello with `answer`.
async fn refusal_of(answer: fn(Hello) -> Hello) -> Error {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind to a free port");
    let builder = Client::builder().seeds([listener.local_addr().expect("local address")]);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let Ok(hello) = ringkv_net::read_hello(&mut stream).await else { continue };
            let _ = stream.write_all(&answer(hello).encode()).await;
        }
    });
    builder.connect_timeout(Duration::from_secs(1)).connect().await.expect_err("the seed refuses the client")
}

#[tokio::test]
async fn seed_with_another_protocol_version_is_reported() {
    let error = refusal_of(|hello| Hello { versions: (99, 99), ..hello }).await;
    assert!(error.to_string().contains("the peer uses protocol version 99"), "{error}");
}

#[tokio::test]
async fn old_seed_and_cluster_at_an_old_version_get_the_same_refusal() {
    telemetry::record_spans();
    let of_old_seed = refusal_of(|hello| Hello { versions: (10, 11), ..hello }).await;
    let fake = FakeCluster::with_active_version(11).await;
    let builder = Client::builder().seeds(fake.seeds()).connect_timeout(Duration::from_secs(1));
    let of_old_cluster = builder.connect().await.expect_err("the cluster is too old");
    for error in [of_old_seed, of_old_cluster] {
        assert!(error.to_string().contains("uses protocol version 11"), "{error}");
        assert!(error.to_string().contains("needs a full stop"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_the_last_clone_closes_connections() {
    let (fake, client) = connected().await;
    client.put("key", "1").await.expect("put");
    let strong = std::sync::Arc::strong_count(&fake.state);
    drop(client);
    // Each connection task of the fake cluster holds a reference, so the count drops when a connection closes.
    for _ in 0..200 {
        if std::sync::Arc::strong_count(&fake.state) < strong {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("connections are still open after 2 s");
}

#[test]
fn blocking_client_works_across_threads() {
    let (_server, fake, builder) = misuse::cluster();
    let client = builder.connect_blocking().expect("connect");
    let threads: Vec<_> = (0..8)
        .map(|t| {
            let client = client.clone();
            std::thread::spawn(move || {
                for i in 0..50 {
                    client.put(format!("{t}/{i}"), format!("{i}")).wait().expect("put");
                }
            })
        })
        .collect();
    threads.into_iter().for_each(|t| t.join().expect("thread does not panic"));
    assert_eq!(client.get("3/7").wait().expect("get").as_deref(), Some(&b"7"[..]));
    client.delete("3/7").wait().expect("delete");
    client.put_many([("a", "1"), ("b", "2")]).wait().expect("put");
    assert!(per_key(client.get_many(["a", "3/7"]).wait()).get(1).is_some_and(|absent| matches!(absent, Ok(None))));
    assert_eq!(client.keyspace("other").wait().expect("exists").get("a").wait(), Ok(None));
    assert_eq!(client.store_status(StoreId::new(1, 0)).wait(), Ok("{\"store\":\"n1/0\"}".into()));
    assert_eq!(fake.state().requests.iter().filter(|s| s.kind == Kind::Write).map(|s| s.keys).sum::<usize>(), 403);
    assert!(Client::builder().connect_blocking().is_err());
}

/// Submits `calls` reads of 64 keys each, all before the driver runs again.
fn burst(client: &Client, calls: usize) -> impl Future<Output = Vec<Vec<Option<ringkv::Value>>>> {
    // Poll each future by hand, because `join_all` may yield after polling only some of them.
    let mut calls_in_flight: Vec<_> =
        (0..calls).map(|_| Box::pin(client.get_many((0..64u8).map(|key| [key])))).collect();
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(calls_in_flight.iter_mut().all(|call| call.as_mut().poll(&mut cx).is_pending()));
    async { futures_util::future::try_join_all(calls_in_flight).await.expect("get") }
}

/// Returns how many keys of a burst had completed when the call queued after the burst was submitted.
async fn keys_done_before_last_call(client: &Client) -> u64 {
    let before = client.stats().await.expect("stats").stages.keys;
    let (results, last) = tokio::join!(burst(client, 400), client.stats());
    assert!(results.iter().flatten().all(Option::is_none));
    last.expect("stats").stages.keys - before
}

#[tokio::test]
async fn early_calls_of_a_burst_complete_before_the_last_start() {
    let (_fake, client) = connected().await;
    burst(&client, 1).await;
    // Try several times: if the thread is descheduled for long, the driver rightly submits the whole backlog.
    for _ in 0..10 {
        if keys_done_before_last_call(&client).await > 0 {
            return;
        }
    }
    panic!("the whole burst was submitted at once");
}

#[tokio::test]
async fn busy_runtime_submits_more_than_one_slice_per_poll() {
    let (_fake, client) = connected().await;
    burst(&client, 1).await;
    let _burst = burst(&client, 400);
    let last = client.stats();
    let mut polls = 0;
    let busy = async {
        loop {
            std::thread::sleep(Duration::from_millis(50));
            polls += 1;
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        last = last => drop(last.expect("stats")),
        () = busy => {}
    }
    assert!(polls < 10, "took {polls} polls; one slice per poll would take 50");
}

#[tokio::test]
async fn seed_without_a_cluster_names_the_remedy() {
    let error = refusal_of(|hello| Hello { status: HandshakeStatus::NoCluster, ..hello }).await;
    assert!(matches!(error.detail(), Some(Detail::NoCluster(text)) if text.starts_with("127.0.0.1:")), "{error}");
    assert_eq!(error.advice(), Advice::Retry);
    assert!(error.to_string().contains("kvctl cluster init"), "{error}");
}

#[tokio::test]
async fn sliced_batch_keeps_the_order_of_its_results_and_its_timeout() {
    let (fake, client) = connected().await;
    let mib = Bytes::from(vec![7; 1 << 20]);
    let pairs = || (0..40).map(|n| (if n == 37 { String::new() } else { n.to_string() }, &mib));
    let written = per_key(client.put_many(pairs()).timeout(Duration::MAX).await);
    assert!(written.iter().map(Result::is_ok).eq((0..40).map(|n| n != 37)));
    assert_eq!(fake.state().applied_count, 39);
    fake.set_behavior(|_| Behavior::Ignore);
    let late = per_key(client.put_many(pairs()).timeout(Duration::from_millis(50)).await);
    assert!(late.len() == 40 && late.iter().all(Result::is_err));
}
