//! Each command of a batch is applied exactly once, wherever the meta leader crashes.

use crate::harness::{Harness, Setup, TIMEOUT_MS};
use kvsim::workload::eventual::create_keyspace;
use kvsim::world::admin::AdminClient;
use kvsim::world::flaw::{Flaw, FlawFactory, flawed_runner};
use kvsim::world::net::EventSink;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::meta::MetaMessage;
use std::rc::Rc;

const COMMANDS: usize = 24;

/// Creates keyspaces concurrently, and returns the refusals. The meta leader crashes after `crash_ms`, or else between
/// the commit of a batch and its replies.
fn create_across_a_crash(harness: &Harness, crash_ms: Option<u64>) -> Vec<String> {
    let cluster = &harness.cluster;
    harness.settle();
    let leader = harness.leader(ShardId::META);
    let before = cluster.map();
    let own = harness.caller.client.host();
    let calls = Vec::from_iter((0..COMMANDS).map(|number| {
        let admin = AdminClient::new(cluster.tool_host(own.machine(), own.group()), cluster.seeds());
        harness.spawn(async move { admin.call(create_keyspace(&format!("k{number}"), Resolve::Lww, 3, 1)).await })
    }));
    let created = || cluster.map().keyspaces.len() - before.keyspaces.len();
    match crash_ms {
        Some(ms) => harness.sleep(ms),
        None => {
            assert!(harness.run_until(TIMEOUT_MS, || created() > COMMANDS / 2));
            let answered = calls.iter().filter(|call| call.borrow().is_some()).count();
            assert!(created() > answered + 1, "the crash must lose several replies");
            assert!(cluster.map().epoch <= before.epoch + 4, "the commands must share epochs");
        }
    }
    cluster.kill(leader, true);
    let refusals = calls.into_iter().filter_map(|call| harness.wait_for(call).err()).collect();
    assert_eq!(created(), COMMANDS);
    cluster.start(leader);
    refusals
}

#[test]
#[ignore = "run by .ci/slow"]
fn crash_of_the_meta_leader_in_a_batch_loses_and_repeats_no_command() {
    for crash_ms in [None, Some(25), Some(42), Some(62), Some(82)] {
        let harness = Setup::default().start();
        assert_eq!(create_across_a_crash(&harness, crash_ms), Vec::<String>::new(), "{crash_ms:?}");
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn commands_survive_a_crash_with_the_protocols_of_a_large_cluster() {
    for crash_ms in [25, 82] {
        let mut setup = Setup { nodes: 6, stores: 3, ..Setup::default() };
        setup.limits.small_stores_max = 0;
        let harness = setup.start();
        assert_eq!(create_across_a_crash(&harness, Some(crash_ms)), Vec::<String>::new(), "{crash_ms}");
        harness.verify();
    }
}

/// A store forwards requests under IDs of its own, so a retry through another node counts as a new command.
struct OwnRequestIds(StoreId);

impl Flaw for OwnRequestIds {
    fn on_meta_send(&self, to: StoreId, message: &mut MetaMessage) {
        match message {
            MetaMessage::Request(request, _) => request.id ^= u64::from(self.0.node.0),
            MetaMessage::Reply(id, _) => *id ^= u64::from(to.node.0),
            _ => {}
        }
    }
}

#[test]
fn canary_that_repeats_the_commands_of_a_batch_is_caught() {
    let flaw: FlawFactory = Box::new(|context| Rc::new(OwnRequestIds(context.config.id)));
    let harness = Setup { runner: flawed_runner(flaw), ..Setup::default() }.start();
    let refusals = create_across_a_crash(&harness, None);
    assert!(refusals.iter().any(|reason| reason.contains("exists already")), "{refusals:?}");
}
