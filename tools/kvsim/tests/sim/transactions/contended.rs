//! Closures on busy keys take turns, and the checks of contention catch a planted bug.

use crate::canaries::api::queries::edit_query;
use crate::harness::{Harness, MS, Setup};
use bytes::Bytes;
use futures_util::future::{join, join_all, try_join_all};
use kvsim::faults::lasting::LastingFault;
use kvsim::plan::{Feature, Options};
use kvsim::sim::{run, run_with};
use kvsim::workload::contended::{Phase, audit, buy, dequeue};
use kvsim::workload::mix::Job;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::flaw::{Flaw, always, flawed_runner};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::{Command, Completion};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::frame::Message;
use ringkv_wire::msg::query::QueryKind;
use ringkv_wire::transaction::turn::Reservation;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

fn options() -> Options {
    Options { seconds: Some(2), ..Options::only([Feature::Snapshots, Feature::Contention]) }
}

fn start(shards: usize, disk_ms: u64) -> Harness {
    let harness = Setup { shards, limits: StoreLimits::default(), ..Setup::default() }.start();
    let cluster = &harness.cluster;
    for n in 0..3 {
        let fault = LastingFault::SlowDisk(disk_ms).inject(cluster.clone(), n, 3_600_000 * MS);
        cluster.exec.spawn(cluster.exec.new_group(), fault);
    }
    harness.sleep(20_000);
    harness
}

fn new_clients(harness: &Harness, timeout_s: u64) -> [Job; 4] {
    [0, 1, 2, 3].map(|number| Job {
        caller: harness.new_caller(harness.cluster.net.add_machine()),
        rng: SimRng::new(number, Stream::Client, 0),
        workload: Rc::new(harness.cluster.plan.workload.clone()),
        timeout_ms: timeout_s * 1_000,
    })
}

#[test]
#[ignore = "run by .ci/slow"]
fn buyers_need_two_runs_also_with_slow_disks() {
    // In the last row, a WAL write takes 150 ms. The 2 commits of each of 32 buyers alone thus take about 10 s.
    let rows = [(2, false, 10), (2, true, 10), (100, false, 10), (40, true, 10), (100, true, 20)];
    for (disk_ms, has_order, timeout_s) in rows {
        let harness = start(4, disk_ms);
        let clients = new_clients(&harness, timeout_s);
        let runs = harness.run(async move {
            let buyers = clients.iter().cycle().take(32).map(|client| async move {
                buy(client, Phase::Calm, has_order).await?;
                buy(client, Phase::Calm, has_order).await
            });
            try_join_all(buyers).await.expect("each purchase must commit");
            clients[0].checker().counters()["contended_runs"]
        });
        println!("disks of {disk_ms} ms, orders {has_order}: {:.2} runs per commit", runs as f64 / 64.0);
        assert!((65..=134).contains(&runs), "{runs} runs for 64 commits");
    }
}

const ITEMS: usize = 64;

async fn enqueue(client: &Job, number: usize) {
    let put = Command::Put { keyspace: KEYSPACE, key: format!("q/{number:04}").into(), value: client.unique_value(16) };
    assert!(matches!(client.submit(client.new_call(put)).await, Completion::Write(Ok(_))), "a producer has starved");
}

/// Makes [`ITEMS`] calls that each dequeue an item. Returns the number of different items that they got.
async fn work(clients: &[Job], workers: usize, producers: usize, limit: u64) -> usize {
    join_all((0..ITEMS).map(|number| enqueue(&clients[0], number))).await;
    let results = &RefCell::new(Vec::new());
    let consuming = clients.iter().cycle().take(workers).map(|client| async move {
        for _ in 0..ITEMS / workers {
            let result = dequeue(client, Phase::Calm, "q/", limit).await;
            results.borrow_mut().push(result);
        }
    });
    let producing = clients.iter().take(producers).enumerate().map(|(at, client)| async move {
        for number in (ITEMS + at..).step_by(producers).take_while(|_| results.borrow().len() < ITEMS) {
            enqueue(client, number).await;
            client.sleep_ms(50).await;
        }
    });
    join(join_all(consuming), join_all(producing)).await;
    BTreeSet::from_iter(results.take().into_iter().flatten().flatten()).len()
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn workers_of_a_queue_on_all_shards_need_two_runs() {
    let rows = [(16, 32, 2, 0, 1), (16, 16, 20, 2, 1), (32, 16, 20, 2, 1_000)];
    for row @ (workers, shards, disk_ms, producers, limit) in rows {
        let harness = start(shards, disk_ms);
        let clients = new_clients(&harness, 10);
        let items = harness.run(async move { work(&clients, workers, producers, limit).await });
        let runs = harness.counter("contended_runs");
        assert_eq!(items, ITEMS, "each call must get its own item: {row:?}");
        assert!((65..=134).contains(&runs), "{runs} runs for {ITEMS} items: {row:?}");
    }
}

/// Runs `readers` audits of `keys` keys beside a put in each 5 ms. Returns the number of audits that have committed.
async fn audit_beside_puts(clients: &[Job], readers: usize, keys: u64, work_ms: u64) -> usize {
    let keys = &Vec::from_iter((0..keys).map(|number| Bytes::from(format!("account{number}"))));
    let has_ended = &Cell::new(false);
    let writer = &clients[0];
    let writing = (0..20).map(|_| async move {
        while !has_ended.get() {
            let key = keys[writer.rng.below(keys.len() as u64) as usize].clone();
            let put = writer.new_call(Command::Put { keyspace: KEYSPACE, key, value: writer.unique_value(16) });
            assert!(matches!(writer.submit(put).await, Completion::Write(Ok(_))), "a put has starved");
            writer.sleep_ms(writer.rng.below(200)).await;
        }
    });
    let auditing = async {
        let audits = clients.iter().cycle().take(readers).map(|client| audit(client, Phase::Calm, keys, work_ms));
        let results = join_all(audits).await;
        has_ended.set(true);
        results.iter().flatten().count()
    };
    join(auditing, join_all(writing)).await.0
}

#[test]
#[ignore = "run by .ci/slow"]
fn slow_readers_share_their_turns() {
    for row @ (shards, disk_ms, readers, keys, work_ms) in
        [(1, 2, 32, 2, 400), (16, 2, 64, 20, 200), (4, 30, 32, 8, 500)]
    {
        let harness = start(shards, disk_ms);
        let clients = new_clients(&harness, 10);
        let committed = harness.run(async move { audit_beside_puts(&clients, readers, keys, work_ms).await });
        assert_eq!(committed, readers, "{row:?}");
        assert!(harness.counter("turns_taken") > readers as u64 / 2, "{row:?}");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn closures_and_plain_writes_succeed_beside_abandoned_turns() {
    let outcome = run(3, &Options { shards: Some(4), ..options() });
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    assert!(outcome.counter("turns_taken") > 10 && outcome.counter("turns_abandoned") > 0);
}

/// Grants turns that reserve nothing.
struct EmptyTurns;

impl Flaw for EmptyTurns {
    fn on_request(&self, request: &mut Message) {
        edit_query(request, QueryKind::Turn, |query| {
            let asked = Reservation::decode(query.payload.clone()).expect("the client must send a valid request");
            query.payload = Reservation { keys: Vec::new(), ranges: Vec::new(), ..asked }.encode();
        });
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn turns_that_reserve_nothing_are_caught() {
    let mut violations =
        (0..8).flat_map(|seed| run_with(seed, &options(), flawed_runner(always(|| EmptyTurns))).violations);
    assert!(violations.any(|it| it.contains("runs had conflicts")));
}
