//! Tests that group commit batches concurrent writers, and never delays a lone one.

use crate::harness::{CALL_MS, Setup};
use futures_util::future::join_all;
use kvsim::load::{Arrivals, Load};
use ringkv_session::ReadLevel;
use ringkv_shard::config::StoreLimits;

#[test]
fn value_that_spans_many_segments_waits_for_no_idle_timer() {
    let limits = StoreLimits { segment_bytes: 128 << 10, wal_retention_bytes: 0, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    // An unflushed large entry makes the WAL prepare large segments, which outlast a round of maintenance.
    assert!(harness.put("k1", 512 << 10));
    assert!(harness.put_with_timeout("k0", 8 << 20, 2_000));
}

/// The load of one caller: its number of calls, and every how many of them is a put. The others are gets.
type Calls = (usize, usize);

/// Spreads the `callers` over `clients` clients, and runs them on 3 nodes with 16 shards. Returns the puts per Raft
/// entry, the puts per WAL batch of a store, and the number of delayed group commits.
fn run(clients: usize, callers: Vec<Calls>) -> (f64, f64, u64) {
    let harness = Setup { shards: 16, limits: StoreLimits::default(), ..Setup::static_map() }.start();
    let machine = harness.cluster.net.add_machine();
    let clients: Vec<_> = (0..clients).map(|_| harness.clients.new_caller(machine, Some(1_000))).collect();
    harness.sleep(2_000);
    let counts = || ["writes", "write_entries", "wal_batches"].map(|name| harness.cluster.running_counter(name) as f64);
    let before = counts();
    harness.run(join_all(callers.into_iter().enumerate().map(|(number, (calls, put_every))| {
        let caller = clients[number % clients.len()].clone();
        async move {
            for call in 0..calls {
                let key = format!("{number}.{call}");
                assert!(match (number + call + 1) % put_every {
                    0 => caller.put(&key, 100, CALL_MS).await,
                    _ => caller.get(&key, CALL_MS, ReadLevel::Linearizable).await,
                });
            }
        }
    })));
    let after = counts();
    let [puts, entries, batches] = [0, 1, 2].map(|at| after[at] - before[at]);
    let result = (puts / entries, 3.0 * puts / batches, harness.cluster.running_counter("group_commits_delayed"));
    println!("{} clients, {puts} puts: (per entry, per WAL batch, delayed commits) = {result:.1?}", clients.len());
    result
}

#[test]
#[ignore = "run by .ci/slow"]
fn lone_writer_is_never_delayed_even_among_readers() {
    let callers = [vec![(100, 1)], vec![(150, usize::MAX); 200]].concat();
    let (per_entry, _, delayed) = run(2, callers);
    assert_eq!((per_entry, delayed), (1.0, 0));
}

#[test]
#[ignore = "run by .ci/slow"]
fn writes_of_many_clients_share_entries() {
    let (per_entry, _, delayed) = run(128, vec![(20, 1); 1_024]);
    assert!(per_entry > 4.0 && delayed > 0, "{per_entry} puts per entry, {delayed} delayed commits");
}

#[test]
#[ignore = "run by .ci/slow"]
fn writes_of_one_client_share_entries() {
    let (per_entry, ..) = run(1, vec![(20, 1); 1_024]);
    assert!(per_entry > 10.0, "{per_entry} puts per entry");
}

#[test]
#[ignore = "run by .ci/slow"]
fn reads_do_not_turn_batching_off() {
    let (_, per_batch, delayed) = run(1, vec![(100, 20); 512]);
    assert!(per_batch > 20.0 && delayed > 0, "{per_batch} puts per WAL batch, {delayed} delayed commits");
}

#[test]
fn light_writes_rarely_survey_idle_replicas() {
    let harness = Setup { shards: 16, limits: StoreLimits::default(), ..Setup::static_map() }.start();
    harness.sleep(2_000);
    let counts = || (harness.cluster.running_counter("replicas_surveyed") / (3 * 16), harness.cluster.exec.now_ns());
    let before = counts();
    (0..300).for_each(|_| assert!(harness.put("k0", 10)));
    let surveys = counts().0 - before.0;
    let virtual_ms = (counts().1 - before.1) / 1_000_000;
    assert!((1..=virtual_ms / 50 + 1).contains(&surveys), "{surveys} surveys per store in {virtual_ms} ms");
}

const MIX: Load = Load {
    nodes: 3,
    stores: 1,
    shares_core: true,
    round_trip_us: 100,
    clients: 1,
    arrivals: Arrivals::Callers(1_024),
    reads_percent: 91,
    duration_ms: 30,
};

#[test]
#[ignore = "run by .ci/slow"]
fn calls_to_many_saturated_stores_share_messages() {
    let report = Load { stores: 4, duration_ms: 100, ..MIX }.run();
    assert!(report.failed_calls == 0 && report.calls_per_message > 20.0, "{report:?}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn groups_without_writes_send_fewer_heartbeats() {
    let report = Load { arrivals: Arrivals::Rate(10), reads_percent: 100, duration_ms: 2_000, ..MIX }.run();
    let cpu_us_per_s = report.server_us_per_call * report.calls_per_s;
    assert!(report.failed_calls == 0 && cpu_us_per_s < 6_000.0, "{report:?}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn busy_cores_put_the_writes_of_many_clients_into_few_entries() {
    let report = Load { shares_core: false, clients: 16, duration_ms: 100, ..MIX }.run();
    assert!(report.failed_calls == 0 && report.puts_per_entry > 6.0, "{report:?}");
}

#[test]
fn modelled_cores_limit_the_rate_and_make_batches_grow() {
    let [lone, many] = [1, 256].map(|callers| Load { arrivals: Arrivals::Callers(callers), ..MIX }.run());
    assert_eq!((lone.failed_calls, many.failed_calls), (0, 0));
    assert!(lone.calls_per_message < 1.1 && many.calls_per_message > 4.0, "{lone:?}, {many:?}");
    let busy_share = many.calls_per_s * many.server_us_per_call / 1e6;
    assert!((0.3..1.05).contains(&busy_share), "{many:?}");
}
