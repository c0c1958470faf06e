//! The interleavings that two-phase commit must survive. Each script takes a planted bug, so that its test and its
//! canary run the same steps. The expired hold of a snapshot is in [`crate::read_snapshots`].

use super::{HOME, OTHER, Script, Task, get, increments, put, step, transaction, two_groups, value_of};
use crate::harness::{MS, Setup};
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::flaw::{Flaw, NoFlaw};
use ringkv_session::{AbortReason, Action, Check, Command, Completion, Condition, Error, KeyRange, RangeCondition};
use ringkv_session::{RowDigest, Step, StepResult, Transaction, TtlChange};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::peer::PeerBody;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::msg::scan::{ScanReply, ScanRequest, ScanRow};
use ringkv_wire::transaction::peer::{Body, Vote};
use ringkv_wire::transaction::validation::{CHANGED, Observation, UNCHANGED, encode_request};
use std::rc::Rc;

fn votes(script: &Script) -> usize {
    script.count(|body| matches!(body, Body::Vote(Vote::Evaluated(_))))
}

/// The next leader of the coordinating shard is asked for an outcome that is in its log, but not applied.
pub fn inquire_before_the_decision_is_applied(bug: Rc<dyn Flaw>) {
    let script = Script::with_bug(two_groups(), bug);
    let task = script.prepare(increments([&script.a, &script.b]));
    let prepared = script.leader_view(HOME).last_index;
    script.heal();
    script.stall_commits(HOME);
    script.reach("the decision is proposed", || script.leader_view(HOME).last_index > prepared);
    script.sleep(20);
    script.replace_leader(HOME);
    let leader = script.cluster.checker.last_leader(HOME);
    script.reach("the new leader has put off an inquiry", || {
        let messages = script.network.messages.borrow();
        messages.iter().any(|(from, it)| Some(*from) == leader && it.body == Body::Redirect { leader })
    });
    script.sleep(20);
    assert!(script.leader_view(HOME).applied <= prepared);
    script.heal();
    script.wait_for(task).expect("the retry must find the commit");
    script.assert_values([&script.a, &script.b], "1");
    script.finish();
}

/// A participant hears nothing from its coordinator for `ms` after the commit.
pub fn cut_off_after_the_vote(bug: Rc<dyn Flaw>, ms: u64) {
    let script = Script::with_bug(two_groups(), bug);
    script.commit_unresolved(increments([&script.a, &script.b]));
    script.lose(|message| matches!(message.body, Body::Resolve { commit_index: 1.. } | Body::Inquire));
    script.sleep(ms);
    let kept = (script.leader_view(HOME).commit_records, script.parts(OTHER));
    script.heal();
    script.assert_values([&script.a, &script.b], "1");
    assert!(kept == (1, 1) && script.count(|body| *body == Body::Inquire) > 100);
    script.finish();
}

/// A copy of a `Prepare` arrives after its part is resolved, while the commit record still exists.
pub fn repeat_a_prepare_after_its_resolve(bug: Rc<dyn Flaw>) {
    let script = Script::with_bug(two_groups(), bug);
    script.lose(|message| message.body == Body::Resolved);
    script.commit(increments([&script.a, &script.b])).expect("the transaction must commit");
    script.reach("the part is resolved", || script.count(|body| *body == Body::Resolved) > 0);
    let before = votes(&script);
    let prepare = script.network.messages.borrow()[0].1.body.clone();
    assert!(matches!(prepare, Body::Prepare { .. }));
    script.network.rule.replace(Some(Box::new(move |_, message| {
        if let Body::Resolve { .. } = message.body {
            message.body = prepare.clone();
        }
        message.body != Body::Resolved
    })));
    script.reach("the copy is prepared", || votes(&script) > before);
    assert_eq!((script.leader_view(HOME).commit_records, script.parts(OTHER)), (1, 1));
    script.heal();
    script.assert_values([&script.a, &script.b], "1");
    script.finish();
}

/// Commits a transaction, and sends `command` to a new leader of [`OTHER`] that has not applied the `Prepare`.
fn call_a_leader_with_an_unapplied_prepare(script: &Script, command: Command, kind: Kind) -> Completion {
    script.write(&script.b, "old", None);
    script.sleep(100);
    let known = script.leader_view(OTHER).applied;
    script.edit_raft(OTHER, move |_, body| {
        if let PeerBody::Append { commit, .. } | PeerBody::Heartbeat { commit, .. } = body {
            *commit = known.min(*commit);
        }
        true
    });
    script.commit_unresolved(transaction([&script.a, &script.b].map(|key| step(key, Action::Put("new".into())))));
    script.cluster.kill(script.leader(OTHER), true);
    script.sleep(20);
    script.stall_commits(OTHER);
    script.replace_leader(OTHER);
    let before = script.requests_to_leader(OTHER, kind);
    let task = script.start_call(command);
    script.reach("the call has arrived", || script.requests_to_leader(OTHER, kind) > before || task.borrow().is_some());
    script.sleep(20);
    let view = script.leader_view(OTHER);
    assert!(view.applied == known && view.prepared_parts == 0, "{view:?}");
    script.heal();
    script.wait_for(task)
}

pub fn put_at_a_new_leader(bug: Rc<dyn Flaw>) {
    let script = Script::with_bug(two_groups(), bug);
    let written = call_a_leader_with_an_unapplied_prepare(&script, put(&script.b, "newest"), Kind::Write);
    std::assert_matches!(written, Completion::Write(Ok(_)));
    script.drain();
    script.assert_values([&script.b], "newest");
    script.finish();
}

pub fn get_at_a_new_leader(bug: Rc<dyn Flaw>) {
    let script = Script::with_bug(two_groups(), bug);
    let read = call_a_leader_with_an_unapplied_prepare(&script, get(&script.b), Kind::Read);
    assert_eq!(value_of(read), Some("new".into()), "stale read");
    script.finish();
}

pub(super) fn start_page(script: &Script, shard: ShardId, range: KeyRange) -> Task<Completion> {
    let keys_only = false;
    let oversized_start = true;
    let reverse = false;
    let payload = ScanRequest { range, rows: 100, bytes: 1 << 20, keys_only, oversized_start, reverse }.encode();
    script.start_call(Command::Query(Query { shard, keyspace: KEYSPACE, kind: QueryKind::Scan, payload }))
}

fn rows_of(script: &Script, page: Task<Completion>) -> Vec<ScanRow> {
    let Completion::Query(Ok(reply)) = script.wait_for(page) else { panic!("the page must be served") };
    ScanReply::decode(reply.payload).expect("the page must be valid").rows
}

/// A page waits behind slow ones. Meanwhile a transaction renews its row, and the old TTL ends before the `Resolve`.
pub fn renew_the_row_of_a_queued_page(bug: Rc<dyn Flaw>) {
    let limits = StoreLimits { cache_bytes: 16 << 10, scrub_bytes_per_s: 0, ..two_groups().limits };
    let script = Script::with_bug(Setup { limits, ..two_groups() }, bug);
    script.fill(4_000);
    script.sleep(2_000);
    script.write(&script.b, "row", Some(150));
    let latency = &script.cluster.nodes[script.leader(OTHER)].latency;
    latency.set_slow_reads(100, 350 * MS);
    (0..8).for_each(|_| drop(start_page(&script, OTHER, KeyRange::prefix("k"))));
    script.sleep(5);
    let page = start_page(&script, OTHER, KeyRange::key(&script.b));
    script.sleep(5);
    latency.set_slow_reads(0, 0);
    let renewal = Step { ttl: TtlChange::Set(60_000), ..step(&script.b, Action::Touch) };
    script.commit_unresolved(transaction([step(&script.a, Action::Increment(1)), renewal]));
    script.sleep(200);
    script.write(&script.key(OTHER, "clock"), "advances the log time", None);
    assert!(page.borrow().is_none() && script.counter("transaction_lock_waits") == 0, "the page must be queued");
    script.reach("the page has started", || script.counter("transaction_lock_waits") > 0 || page.borrow().is_some());
    script.heal();
    assert_eq!(rows_of(&script, page).len(), 1, "the row has vanished");
    script.finish();
}

/// A transaction reads a lease. The lease expires, and its next holder writes before the transaction locks that key.
pub fn expire_a_lease_between_the_prepares(bug: Rc<dyn Flaw>) {
    let script = Script::with_bug(Setup { nodes: 4, shards: 4, ..Setup::default() }, bug);
    let late = ShardId::new(1, 2);
    let guarded = script.key(late, "guarded");
    script.write(&script.a, "home", None);
    script.write(&script.b, "lease", Some(200));
    script.lose(move |message| message.to == late);
    let mut fenced = transaction([step(&guarded, Action::Put("first holder".into()))]);
    let present = |key: &String| Condition { key: key.clone().into(), check: Check::Present };
    fenced.commands[0].1.conditions = vec![present(&script.a), present(&script.b)];
    let task = script.start_commit(fenced);
    script.sleep(250);
    assert_eq!((votes(&script), script.parts(late), value_of(script.call(get(&script.b)))), (1, 0, None));
    script.write(&guarded, "second holder", None);
    script.heal();
    let result = script.wait_for(task);
    script.assert_values([&guarded], "second holder");
    assert!(matches!(result, Err(Error::Aborted(it)) if (it.reason, it.at) == (AbortReason::ConditionFailed, 1)));
    assert_eq!(script.count(|body| *body == Body::ExpiryChecked { has_expired: true }), 1);
    script.finish();
}

/// The keys of the phantom script that sort after the last row of [`OTHER`] start at this one.
pub const AFTER_LAST_ROW: &str = "row2";

/// A row appears between the last row of its shard and the last row of the merged scan. It may replace a deleted one.
pub fn insert_a_phantom(bug: Rc<dyn Flaw>, replaces_a_row: bool) {
    let script = Script::with_bug(two_groups(), bug);
    let first = script.key(OTHER, "row1-");
    let last = script.key(HOME, "row3-");
    [&first, &last].into_iter().for_each(|key| script.write(key, "row", None));
    let range = KeyRange::new("row", format!("{last}\0"));
    let mut rows = RowDigest::default();
    for shard in [HOME, OTHER] {
        let page = rows_of(&script, start_page(&script, shard, range.clone()));
        page.iter().for_each(|row| rows.add(&row.key, row.version));
    }
    let ranges = vec![RangeCondition { keyspace: KEYSPACE, range, rows }];
    let guarded = Transaction { ranges, ..increments([&script.a]) };
    assert!(rows.count == 2 && script.commit(guarded.clone()).is_ok());
    if replaces_a_row {
        assert!(matches!(
            script.call(Command::Delete { keyspace: KEYSPACE, key: first.into() }),
            Completion::Write(Ok(_))
        ));
    }
    script.write(&script.key(OTHER, AFTER_LAST_ROW), "phantom", None);
    let result = script.commit(guarded);
    assert!(matches!(result, Err(Error::Aborted(it)) if it.reason == AbortReason::RangeChanged), "phantom: {result:?}");
    script.assert_values([&script.a], "1");
    script.finish();
}

/// A key comes and goes after a read. The leader that validates the read has skipped both entries by a transfer.
pub fn skip_the_life_of_a_key(bug: Rc<dyn Flaw>) {
    let script = Script::with_bug(Setup::default(), bug);
    let observe = || {
        let read = script.call(Command::GetMany { keyspace: KEYSPACE, keys: ["brief"].into_iter().collect() });
        let Completion::GetMany(results) = read else { panic!("{read:?}") };
        assert!(matches!(results.get(0), Some(Ok(None))));
        Observation::AbsentAt(results.source(0).expect("a store has answered").index)
    };
    let validate = |observation| {
        let payload = encode_request(&[("brief".into(), observation)]);
        let query = Query { shard: HOME, keyspace: KEYSPACE, kind: QueryKind::Validate, payload };
        let Completion::Query(Ok(reply)) = script.call(Command::Query(query)) else { panic!("no validation") };
        reply.payload
    };
    let late = script.follower();
    let absent = observe();
    script.cluster.kill(late, false);
    assert!(script.put("brief", 10) && script.delete("brief"));
    (0..8).for_each(|_| script.fill(2_000));
    script.sleep(10_000);
    let node = script.cluster.nodes[late].id();
    script.cluster.start(late);
    script.wait_until("it has caught up", || script.applied(late, HOME) == script.applied(script.leader(HOME), HOME));
    script.edit_raft(HOME, move |from, body| Some(from.node) == node || !matches!(body, PeerBody::PreVote { .. }));
    if script.leader(HOME) != late {
        script.replace_leader(HOME);
    }
    assert!(script.leader(HOME) == late && script.counter("snapshots_installed") > 0);
    assert_eq!(validate(absent), CHANGED, "torn read");
    assert_eq!(validate(observe()), UNCHANGED);
    script.finish();
}

/// Both shards split between the decision and the `Resolve`.
pub fn split_both_shards_before_the_resolve(bug: Rc<dyn Flaw>) {
    let script = Script::with_bug(two_groups(), bug);
    let keys = Vec::from_iter([script.a.clone()].into_iter().chain((0..32).map(|n| format!("split{n}"))));
    script.commit_unresolved(increments(&keys));
    [HOME, OTHER].into_iter().for_each(|shard| script.split(shard));
    let children = Vec::from_iter(script.serving_shards().into_iter().map(|shard| script.leader_view(shard)));
    assert_eq!(children.iter().filter(|child| child.prepared_parts == 1).count(), 2, "{children:?}");
    assert_eq!((children.len(), children.iter().map(|child| child.commit_records).sum::<usize>()), (4, 1));
    script.heal();
    script.assert_values(&keys, "1");
    script.settle();
    script.finish();
}

#[test]
fn put_and_prepare_in_one_iteration_both_take_effect() {
    let script = Script::new(two_groups());
    script.commit(increments([&script.a, &script.b])).expect("the transaction must commit");
    script.drain();
    let arrived =
        || (script.count(|body| matches!(body, Body::Prepare { .. })), script.requests_to_leader(OTHER, Kind::Write));
    let leader = script.leader(OTHER);
    let before = arrived();
    script.cluster.pause(leader, true);
    let task = script.start_commit(increments([&script.a, &script.b]));
    let written = script.start_call(put(&script.b, "100"));
    script.sleep(10);
    script.cluster.pause(leader, false);
    script.reach("the leader has resumed", || arrived() != before);
    assert_eq!(arrived(), (before.0 + 1, before.1 + 1));
    assert!(matches!(script.wait_for(written), Completion::Write(Ok(_))));
    let is_put_first =
        script.wait_for(task).expect("the transaction must commit").results[1] == StepResult::Number(101);
    script.assert_values([&script.b], if is_put_first { "101" } else { "100" });
    script.finish();
}

#[test]
fn new_leader_answers_no_inquiry_before_it_has_applied_the_decision() {
    inquire_before_the_decision_is_applied(Rc::new(NoFlaw));
}

#[test]
#[ignore = "run by .ci/slow"]
fn part_and_record_outlast_a_cut() {
    cut_off_after_the_vote(Rc::new(NoFlaw), 30_000);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn part_and_record_outlast_a_cut_of_an_hour() {
    cut_off_after_the_vote(Rc::new(NoFlaw), 3_600_000);
}

#[test]
fn late_copy_of_a_prepare_writes_nothing() {
    repeat_a_prepare_after_its_resolve(Rc::new(NoFlaw));
}

#[test]
fn put_waits_for_the_unapplied_prepare_of_a_new_leader() {
    put_at_a_new_leader(Rc::new(NoFlaw));
}

#[test]
fn get_waits_for_the_unapplied_prepare_of_a_new_leader() {
    get_at_a_new_leader(Rc::new(NoFlaw));
}

#[test]
fn queued_page_waits_for_the_renewal_of_its_row() {
    renew_the_row_of_a_queued_page(Rc::new(NoFlaw));
}

#[test]
fn lease_that_expires_between_the_prepares_fails_its_condition() {
    expire_a_lease_between_the_prepares(Rc::new(NoFlaw));
}

#[test]
fn phantom_fails_its_range() {
    [true, false].into_iter().for_each(|replaces_a_row| insert_a_phantom(Rc::new(NoFlaw), replaces_a_row));
}

#[test]
#[ignore = "run by .ci/slow"]
fn absence_does_not_hold_across_a_snapshot_transfer() {
    skip_the_life_of_a_key(Rc::new(NoFlaw));
}

#[test]
fn children_of_both_shards_complete_a_commit() {
    split_both_shards_before_the_resolve(Rc::new(NoFlaw));
}
