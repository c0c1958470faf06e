//! Tests that a store spreads a burst over several iterations.

use crate::harness::{CALL_MS, Setup};
use ringkv_session::ReadLevel;
use ringkv_shard::config::StoreLimits;

#[test]
fn large_batches_take_several_iterations_but_no_more_entries() {
    let harness = Setup { shards: 16, limits: StoreLimits::default(), ..Setup::static_map() }.start();
    let caller = harness.clients.new_caller(harness.cluster.net.add_machine(), Some(1_000));
    harness.sleep(2_000);
    let count = |name| harness.cluster.running_counter(name);
    assert!(harness.put("k0", 10));
    assert_eq!([count("ingress_deferred"), count("applies_deferred")], [0, 0]);

    let keys = Vec::from_iter((0..1_000).map(|number| format!("burst{number}")));
    let answered = harness.run(async move {
        caller.put_many(&keys, CALL_MS).await;
        caller.get_many(&keys, CALL_MS, ReadLevel::Linearizable).await
    });
    assert_eq!(answered, [true; 1_000]);
    assert!(count("ingress_deferred") > 0 && count("applies_deferred") > 0);
    assert!(count("write_entries") <= 1 + 2 * 16, "{} entries", count("write_entries"));
    harness.check_history();
}
