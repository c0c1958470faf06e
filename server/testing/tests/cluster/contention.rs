//! After a conflict, each retry loop of the client makes progress.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

use futures_util::future::{join_all, try_join_all};
use ringkv::{Change, Client};
use ringkv_testbed::TIMEOUT;
use ringkv_testing::TestCluster;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The time for which a closure leaves its reads to the writers.
const THINK_TIME: Duration = Duration::from_millis(100);

async fn buy(client: &Client, order: Option<String>, runs: &AtomicUsize) {
    let purchase = client.transact(async |tx| {
        runs.fetch_add(1, SeqCst);
        let stock: i64 = tx.get("stock").await?.ok_or("no stock")?.parse()?;
        tx.put("stock", stock - 1);
        if let Some(order) = &order {
            tx.put(order.clone(), stock);
        }
        Ok::<_, BoxError>(())
    });
    purchase.timeout(TIMEOUT).await.unwrap();
}

#[tokio::test]
#[ignore = "run by .ci/slow"]
async fn buyers_of_one_key_need_two_runs() {
    let cluster = TestCluster::start(3).unwrap();
    for (clients, has_order) in [(4, false), (4, true), (1, false)] {
        let clients = &try_join_all((0..clients).map(|_| cluster.client())).await.unwrap();
        clients[0].put("stock", 160).await.unwrap();
        let runs = &AtomicUsize::new(0);
        let buyer = |n: usize| async move {
            for round in 0..5 {
                buy(&clients[n % clients.len()], has_order.then(|| format!("order{n}.{round}")), runs).await;
            }
        };
        join_all((0..32).map(buyer)).await;
        let ratio = runs.load(SeqCst) as f64 / 160.0;
        println!("{} clients, orders {has_order}: {ratio:.2} runs per commit", clients.len());
        assert!(ratio > 1.0 && ratio <= 2.1, "{ratio} runs per commit");
        assert_eq!(clients[0].get("stock").await.unwrap().unwrap().value, "0");
    }
}

/// Calls `work` while another client keeps putting the keys `row0` to `row15`. Each run of its closure must call the
/// argument after its reads.
fn beside_puts(cluster: &TestCluster, name: &str, runs_max: usize, work: impl FnOnce(&(dyn Fn() + Sync)) + Send) {
    let writer = cluster.blocking_client().unwrap();
    let runs = AtomicUsize::new(0);
    let batches = AtomicUsize::new(0);
    let has_failed = AtomicBool::new(false);
    let after_reads = || {
        let run = runs.fetch_add(1, SeqCst) + 1;
        assert!(run <= runs_max, "{name} starves");
        let before = batches.load(SeqCst);
        std::thread::sleep(THINK_TIME);
        while run == 1 && batches.load(SeqCst) < before + 2 && !has_failed.load(SeqCst) {
            std::thread::sleep(THINK_TIME);
        }
    };
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| work(&after_reads));
        while !worker.is_finished() {
            let written = writer.put_many((0..16).map(|n| (format!("row{n}"), n))).timeout(TIMEOUT).wait();
            has_failed.fetch_or(written.is_err(), SeqCst);
            batches.fetch_add(1, SeqCst);
            std::thread::sleep(THINK_TIME / 10);
        }
    });
    println!("{name}: {} runs", runs.load(SeqCst));
    assert!(runs.load(SeqCst) > 1 && !has_failed.load(SeqCst), "{name}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn closures_commit_beside_a_stream_of_puts() {
    let cluster = &TestCluster::start(1).unwrap();
    let client = cluster.blocking_client().unwrap();
    for keys in [1_000, 20_000] {
        beside_puts(cluster, &format!("read of {keys} keys"), 3, |after_reads| {
            let read = client.transact(|tx| {
                tx.get_many((0..keys).map(|n| format!("row{n}"))).wait()?;
                after_reads();
                Ok::<_, BoxError>(())
            });
            read.timeout(TIMEOUT).wait().unwrap();
        });
    }
    beside_puts(cluster, "scan", 3, |after_reads| {
        let count = client.transact(|tx| {
            tx.put("rows", tx.scan("row").wait()?.len().to_string());
            after_reads();
            Ok::<_, BoxError>(())
        });
        count.timeout(TIMEOUT).wait().unwrap();
    });
    beside_puts(cluster, "read of another key in each run", 6, |after_reads| {
        let next = AtomicUsize::new(0);
        let take = client.transact(|tx| {
            let key = format!("row{}", next.fetch_add(1, SeqCst));
            tx.get(key.clone()).wait()?;
            tx.delete(key);
            after_reads();
            Ok::<_, BoxError>(())
        });
        take.timeout(TIMEOUT).wait().unwrap();
    });
    beside_puts(cluster, "update", 3, |after_reads| {
        let update = client.update("row0", |_| {
            after_reads();
            Ok::<_, BoxError>(Change::Put("updated"))
        });
        update.timeout(TIMEOUT).wait().unwrap();
    });
}
