//! A retry has the rank of its first attempt, and a wrong clock affects only the keys that were written under it.

use crate::harness::eventual::{DETECTION_MS, blind_put};
use crate::harness::{Harness, MS, Setup};
use bytes::Bytes;
use kvsim::workload::Caller;
use kvsim::world::net::{EventSink, LateDelivery};
use ringkv_session::{Error, Outcome};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::NodeId;

const YEAR_MS: i64 = 365 * 86_400_000;
const DELETE: Update = Update::Assign(None);

fn start(resolve: Resolve) -> Harness {
    Setup { resolve: Some(resolve), ..Setup::eventual() }.start()
}

fn put(value: &'static str) -> Update {
    Update::Assign(Some(value.into()))
}

impl Harness {
    /// Returns the last writer's value of the key `name`, from all replicas.
    fn winner(&self, name: &str) -> Option<Bytes> {
        self.read(&self.key(name).r(3)).object.winner()?.value.clone()
    }

    fn set_offset(&self, node: NodeId, offset_ms: i64) {
        self.cluster.nodes[self.machine(node)].clock.set_wall_offset(offset_ms);
    }

    /// Starts a client whose coordinator for "key" is connected.
    fn connected_caller(&self) -> Caller {
        let caller = self.new_caller(self.cluster.net.add_machine());
        self.read(&caller.eventual(self.keyspace, "key"));
        caller
    }

    /// Sends `update` from a new client, which gets no reply until `meanwhile` has run and `ms` have passed.
    pub fn lose_replies(&self, update: Update, ms: u64, meanwhile: impl FnOnce()) -> Result<(), Error> {
        let caller = self.connected_caller();
        let client = caller.client.host().machine();
        let writes = self.counter("eventual_writes");
        let key = caller.eventual(self.keyspace, "key").timeout_ms(100_000);
        let call = self.spawn(async move { key.update(update).await });
        assert!(self.run_until(1_000, || self.counter("eventual_writes") > writes));
        self.cut(client, 0..3, true);
        self.sleep(20);
        meanwhile();
        self.sleep(ms);
        for node in &self.cluster.nodes {
            (0..20).for_each(|_| self.cluster.net.reset_one(client, node.machine));
        }
        self.cut(client, 0..3, false);
        let result = self.wait_for(call);
        assert!(caller.client.stats().retries > 0);
        result.map(drop)
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn retry_does_not_undo_a_later_write_of_another_client() {
    let with_ttl = Update::AssignWithTtl("first".into(), 3_600_000);
    for (first, later) in [(put("first"), DELETE), (with_ttl, put("later")), (DELETE, put("later"))] {
        // Each node has the slow clock once.
        for (slow, ms) in [(0, 1_500), (1, 100), (2, 6_000)] {
            let harness = start(Resolve::Lww);
            harness.set_offset(harness.owners::<3>()[slow], -190);
            let overwrite = || {
                harness.read(&harness.key("key"));
                harness.update(&harness.key("key"), later.clone());
            };
            harness.lose_replies(first.clone(), ms, overwrite).unwrap();
            assert_eq!(harness.winner("key").as_ref(), later.value(), "{first:?} after {ms} ms");
            harness.verify();
        }
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn retry_after_the_purge_of_a_later_delete_has_an_unknown_outcome() {
    let harness = start(Resolve::Lww);
    let delete = || {
        harness.update(&harness.key("key"), DELETE);
        harness.wait_until("the tombstone is purged", || harness.counter("tombstones_purged") == 3);
    };
    let result = harness.lose_replies(put("first"), 0, delete);
    assert_eq!(harness.winner("key"), None);
    assert_eq!(result.unwrap_err().outcome(), Outcome::Unknown);
    harness.lose_replies(put("undisturbed"), 40_000, || ()).unwrap();
    assert_eq!(harness.winner("key").unwrap(), "undisturbed");
    harness.verify();
}

#[test]
fn retry_does_not_undo_the_delete_of_a_key_that_was_written_under_a_wrong_clock() {
    let harness = start(Resolve::Lww);
    harness.cluster.checker.mark_clocks_wrong();
    for offset_ms in [YEAR_MS, 0] {
        for node in harness.owners::<3>() {
            harness.kill(node);
            harness.set_offset(node, offset_ms);
        }
        harness.owners::<3>().into_iter().for_each(|node| harness.start(node));
        harness.sleep(5_000);
        harness.update(&harness.connected_caller().eventual(harness.keyspace, "key"), put("future"));
    }
    harness.read(&harness.key("key"));
    let result = harness.lose_replies(put("first"), 0, || _ = harness.update(&harness.key("key"), DELETE));
    assert_eq!(harness.winner("key"), None);
    assert_eq!(result.unwrap_err().outcome(), Outcome::Unknown);
    harness.verify();
}

/// Bug: the grace period followed the slowest clock of the owners.
#[test]
fn tombstones_go_although_no_two_clocks_agree() {
    let harness = start(Resolve::Lww);
    harness.cluster.checker.mark_clocks_wrong();
    let owners = harness.owners::<3>();
    owners.into_iter().for_each(|node| harness.kill(node));
    for (node, offset_ms) in owners.into_iter().zip([-YEAR_MS, 0, YEAR_MS]) {
        harness.set_offset(node, offset_ms);
        harness.start(node);
    }
    let caller = harness.connected_caller();
    for node in owners {
        harness.update(&caller.eventual(harness.keyspace, &node.to_string()).via(node), DELETE);
    }
    harness.wait_until("the tombstones are purged", || harness.counter("tombstones_purged") >= 9);
    harness.converge();
}

#[test]
fn retry_does_not_lengthen_a_ttl() {
    let harness = start(Resolve::Lww);
    let expiry_ms = || harness.read(&harness.key("key").r(3)).object.expiry_ms().unwrap();
    let mut first_ms = 0;
    harness.lose_replies(Update::AssignWithTtl("v".into(), 3_600_000), 5_000, || first_ms = expiry_ms()).unwrap();
    assert!(expiry_ms().abs_diff(first_ms) < 1_000);
    harness.verify();
}

#[test]
fn retry_does_not_bring_back_a_removed_element_or_sibling() {
    for (resolve, first) in [(Resolve::Set, Update::Add("first".into())), (Resolve::Siblings, blind_put("first"))] {
        let harness = start(resolve);
        let key = harness.key("key").r(3);
        let remove = || {
            assert_eq!(harness.values(&key), ["first"]);
            let context = harness.read(&key).context;
            match resolve {
                Resolve::Set => harness.update(&key, Update::Remove("first".into(), context)),
                _ => harness.update(&key, Update::Replace(None, context)),
            };
        };
        harness.lose_replies(first, 5_000, remove).unwrap();
        assert_eq!(harness.values(&key), Vec::<Bytes>::new(), "{resolve}");
        harness.verify();
    }
}

/// Delays the next request with "late" from `caller` to `node` by `ms`, and breaks its connection.
fn delay_request(harness: &Harness, caller: &Caller, node: NodeId, ms: u64) {
    let net = harness.cluster.net.clone();
    let now_ns = harness.cluster.exec.now_ns();
    let from = caller.client.host().machine();
    let to = harness.cluster.nodes[harness.machine(node)].machine;
    net.deliver_next_late(from, to, Some(LateDelivery { from_bytes: b"late", until_ns: now_ns + ms * MS }));
    harness.cluster.exec.run_at(now_ns + 20 * MS, move || (0..20).for_each(|_| net.reset_one(from, to)));
}

#[test]
fn retry_wins_against_a_value_from_a_faster_clock_that_its_client_has_written_or_read() {
    for is_own in [true, false] {
        let harness = start(Resolve::Lww);
        let [fast, slow, _] = harness.owners();
        harness.set_offset(slow, -190);
        let caller = harness.connected_caller();
        let key = caller.eventual(harness.keyspace, "key").via(slow).w(3);
        harness.read(&key);
        harness.update(&harness.key("key").via(fast).w(3), put("other"));
        if is_own {
            harness.update(&key, put("own"));
        } else {
            harness.read(&key);
        }
        delay_request(&harness, &caller, slow, 5_000);
        harness.update(&key, put("late"));
        assert!(caller.client.stats().retries > 0);
        assert_eq!(harness.winner("key").unwrap(), "late");
        harness.verify();
    }
}

#[test]
fn late_first_attempt_does_not_destroy_a_write_that_followed_its_retry() {
    let harness = start(Resolve::Lww);
    let node = crate::late_requests::coordinator(&harness, &harness.caller, Resolve::Lww);
    let other = harness.connected_caller().eventual(harness.keyspace, "key").via(node).w(1);
    harness.read(&harness.key("key").via(node).r(1));
    let writes = harness.counter("eventual_writes");
    // The node coordinates until it notices the partition.
    harness.set_isolated(node, true);
    delay_request(&harness, &harness.caller, node, 700);
    harness.update(&harness.key("key"), put("late"));
    harness.sleep(300);
    harness.update(&other, put("newer"));
    harness.sleep(DETECTION_MS);
    assert_eq!(harness.counter("eventual_writes"), writes + 3, "the late attempt must be applied");
    harness.set_isolated(node, false);
    harness.converge();
    assert_eq!(harness.winner("key").unwrap(), "newer");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn delete_under_a_wrong_clock_makes_no_put_of_another_key_lose() {
    let harness = start(Resolve::Lww);
    let [wrong, right, _] = harness.owners();
    let restart_with = |offset_ms| {
        harness.kill(wrong);
        harness.set_offset(wrong, offset_ms);
        harness.start(wrong);
    };
    harness.cluster.checker.mark_clocks_wrong();
    harness.isolate(wrong);
    restart_with(YEAR_MS);
    harness.update(&harness.key("deleted").via(wrong).w(1), DELETE);
    harness.update(&harness.key("during").via(right), put("older"));
    restart_with(0);
    harness.update(&harness.key("after").via(wrong).w(1), put("older"));
    harness.sleep(1_000);
    harness.update(&harness.key("after").via(right), put("newer"));
    let other = harness.new_caller(harness.cluster.net.add_machine());
    harness.update(&other.eventual(harness.keyspace, "during").via(wrong).w(1), put("newer"));
    harness.set_isolated(wrong, false);
    // The first replica to purge the tombstone takes a put that must win against the remaining copies.
    assert!(harness.run_until(60_000, || harness.counter("tombstones_purged") > 0));
    let purger = harness.owners::<3>().into_iter().find(|&node| harness.replica(node).unwrap().tombstones == 0);
    harness.update(&harness.key("deleted").via(purger.unwrap()), put("newer"));
    harness.converge();
    for name in ["during", "after", "deleted"] {
        assert_eq!(harness.winner(name).unwrap(), "newer", "{name}");
    }
    harness.verify();
}
