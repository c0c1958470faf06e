//! Closures on busy keys take turns, and the checks of `--contended` catch a planted bug.

use crate::canaries::api::queries::edit_query;
use crate::harness::{MS, Setup};
use futures_util::future::try_join_all;
use kvsim::faults::lasting::LastingFault;
use kvsim::plan::Options;
use kvsim::sim::{run, run_with};
use kvsim::workload::contended::{Phase, buy};
use kvsim::workload::mix::Turn;
use kvsim::world::flaw::{Flaw, always, flawed_runner};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::frame::Message;
use ringkv_wire::msg::query::QueryKind;
use ringkv_wire::transaction::turn::Reservation;
use std::rc::Rc;

fn options() -> Options {
    Options { contended: true, transactions: true, no_faults: true, seconds: Some(2), ..Options::default() }
}

#[test]
#[ignore = "run by .ci/slow"]
fn buyers_need_two_runs_also_with_slow_disks() {
    // In the last row, a WAL write takes 150 ms. The 2 commits of each of 32 buyers alone thus take about 10 s.
    let rows = [(2, false, 10), (2, true, 10), (100, false, 10), (40, true, 10), (100, true, 20)];
    for (disk_ms, has_order, timeout_s) in rows {
        let harness = Setup { shards: 4, limits: StoreLimits::default(), ..Setup::default() }.start();
        let cluster = &harness.cluster;
        for n in 0..3 {
            let fault = LastingFault::SlowDisk(disk_ms).inject(cluster.clone(), n, 3_600_000 * MS);
            cluster.exec.spawn(cluster.exec.new_group(), fault);
        }
        harness.sleep(20_000);
        let clients = [0, 1, 2, 3].map(|number| Turn {
            caller: harness.new_caller(cluster.net.add_machine()),
            rng: SimRng::new(number, Stream::Client, 0),
            workload: Rc::new(cluster.plan.workload.clone()),
            timeout_ms: timeout_s * 1_000,
        });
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
