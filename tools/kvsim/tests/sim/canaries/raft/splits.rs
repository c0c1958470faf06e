//! Scripted canaries of shard splits, and the same scripts without their bugs.

use crate::harness::{Harness, Setup, TIMEOUT_MS};
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::flaw::{Flaw, NoFlaw, always, flawed_runner};
use kvsim::world::net::EventSink;
use ringkv_session::{Command as Call, Completion};
use ringkv_wire::command::{self, Action, Step, StepResult, TtlChange};
use ringkv_wire::entry::{EntryKind, Operations};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::client::WriteRequest;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::version::index_of;
use std::cell::RefCell;
use std::rc::Rc;

const PARENT: ShardId = ShardId::new(1, 0);
const CHILDREN: [ShardId; 2] = [ShardId::new(1, 2), ShardId::new(1, 3)];

fn harness<F: Flaw + 'static>(flaw: impl Fn() -> F + 'static) -> Harness {
    Setup { replace_after_ms: 60_000, runner: flawed_runner(always(flaw)), ..Setup::default() }.start()
}

/// Imitates a leader that goes on after the seal: its followers take its first entry for a `Split` entry.
struct SealsFollowers;

impl Flaw for SealsFollowers {
    fn on_receive(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages.iter_mut().filter(|message| message.shard == PARENT) {
            let PeerBody::Append { entries, .. } = &mut message.body else { continue };
            entries.iter_mut().filter(|it| it.kind == EntryKind::Empty).for_each(|it| it.kind = EntryKind::Split);
        }
    }
}

#[test]
#[should_panic(expected = "after its seal")]
fn write_after_the_seal_is_caught() {
    // The checker would notice the forged entry first.
    let ignored = &["no map lists its children", "State Machine Safety", "Model:"];
    Setup {
        replace_after_ms: 60_000,
        runner: flawed_runner(always(|| SealsFollowers)),
        ignored_violations: ignored,
        ..Setup::default()
    }
    .start();
}

/// Imitates children that start with an empty session table.
struct ForgetsSessions;

impl Flaw for ForgetsSessions {
    fn on_request(&self, request: &mut Message) {
        if request.kind != Kind::Write {
            return;
        }
        let mut body = Vec::new();
        for write in WriteRequest::decode_all(request.body.clone()).expect("the client must send a valid write") {
            let mut ops = Operations::decode(write.body).expect("the client must send valid operations");
            ops.client.0[0] ^= u8::from(write.header.shard != PARENT);
            WriteRequest::encode(&write.header, &ops, &mut body);
        }
        request.body = body.into();
    }
}

/// Loses the reply to an increment, and lets its client back only after the parent is deleted.
fn lose_reply_before_the_seal(harness: &Harness) {
    let cluster = &harness.cluster;
    let machine = harness.cluster.net.add_machine();
    let caller = harness.clients.new_caller(machine, Some(1_000));
    let client = caller.client.clone();
    let result = Rc::new(RefCell::new(None));
    assert!(harness.run(async move { caller.put("k0", 10, 20_000).await }));
    let set_cut = |replies, requests| {
        for node in &cluster.nodes {
            cluster.net.set_cut(node.machine, machine, replies);
            cluster.net.set_cut(machine, node.machine, requests);
        }
    };
    set_cut(true, false);
    let steps = vec![Step { key: "counter".into(), action: Action::Increment(1), ttl: TtlChange::Keep }];
    let call = Call::Atomic { keyspace: KEYSPACE, command: command::Command { conditions: Vec::new(), steps } };
    let done = result.clone();
    cluster
        .exec
        .spawn(client.host().group(), async move { drop(done.replace(Some(client.call(call, 30_000, None).await))) });
    let is_applied = || cluster.checker.model().shard(PARENT).get(KEYSPACE, b"counter", u64::MAX).is_some();
    assert!(harness.run_until(TIMEOUT_MS, is_applied));
    set_cut(true, true);
    harness.split(PARENT);
    // The connection times out, which discards the reply.
    harness.sleep(6_000);
    set_cut(false, false);
    assert!(harness.run_until(TIMEOUT_MS, || result.borrow().is_some()));
    let Some(Completion::Atomic(Ok(applied))) = result.take() else {
        panic!("the increment must be reported as applied")
    };
    assert_eq!(applied.results, [StepResult::Number(1)]);
    assert!(Some(index_of(applied.version)) < cluster.checker.model().split_index(PARENT));
    harness.check_digests();
    harness.verify();
}

#[test]
fn write_whose_reply_is_lost_before_the_seal_is_applied_once() {
    lose_reply_before_the_seal(&harness(|| NoFlaw));
}

#[test]
#[should_panic(expected = "repeats a call")]
fn session_table_that_is_not_inherited_is_caught() {
    lose_reply_before_the_seal(&harness(|| ForgetsSessions));
}

/// Keeps the children from electing leaders. With `reports_settled`, the store reports them as settled nevertheless.
struct StallsChildren {
    reports_settled: bool,
}

impl Flaw for StallsChildren {
    fn on_send(&self, _: StoreId, messages: &mut Vec<PeerMessage>) {
        messages.retain(|message| !CHILDREN.contains(&message.shard));
    }

    fn on_meta_send(&self, _: StoreId, message: &mut MetaMessage) {
        if let (MetaMessage::Report(report), true) = (message, self.reports_settled) {
            report.settled.extend(CHILDREN.map(|child| (child, report.epoch)));
        }
    }
}

fn stall_children(reports_settled: bool) {
    let harness = harness(move || StallsChildren { reports_settled });
    harness.admin(Command::Split(PARENT));
    harness.sleep(15_000);
    assert!(harness.cluster.map().shard(PARENT).is_some() && harness.counter("replicas_deleted") == 0);
    harness.cluster.clear();
}

#[test]
fn parent_stays_while_its_children_have_no_leaders() {
    stall_children(false);
}

#[test]
#[should_panic(expected = "has not settled")]
fn parent_deleted_before_its_children_settle_is_caught() {
    stall_children(true);
}
