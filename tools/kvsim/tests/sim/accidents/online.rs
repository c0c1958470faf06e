//! Tests of the recovery of a running cluster, and a canary for each of its rules.
//!
//! Each canary undoes one rule at the edge of the stores, so that the cluster behaves as if the rule did not exist.

use super::run;
use crate::harness::Setup;
use bytes::Bytes;
use kvsim::sim::accidents::Accident;
use kvsim::world::flaw::{Flaw, always, flawed_runner};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::client::{decode_write_reply, encode_write_reply};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::query::{QueryKind, QueryRequest};
use ringkv_wire::msg::watch::PollRequest;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use ringkv_wire::transaction::peer::{self, Body};
use ringkv_wire::version;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

fn setup() -> Setup {
    Setup { nodes: 6, shards: 4, has_transactions: true, ..Setup::default() }
}

#[test]
fn lost_shards_serve_again_beside_the_intact_ones() {
    run(setup(), Accident::OnlineRecovery, 0).expect("the guarantees must hold");
}

#[test]
#[ignore = "run by .ci/slow"]
fn online_recovery_loses_only_what_its_report_admits() {
    let lost = (1..5).map(|variant| run(setup(), Accident::OnlineRecovery, variant).expect("the guarantees must hold"));
    assert!(lost.sum::<usize>() > 0);
}

#[test]
fn meta_group_does_not_shrink_to_voters_that_have_just_failed() {
    let harness = Setup { nodes: 5, ..Setup::default() }.start();
    harness.settle();
    let leader = harness.leader(ShardId::META);
    let others = [1, 2, 3].map(|offset| harness.cluster.nodes[(leader + offset) % 5].id().expect("a member"));
    let [drained, lost @ ..] = others;
    let admin = harness.admin_of(leader);
    harness.spawn(async move { admin.ask(Command::Drain(drained)).await });
    let wanted_voters = || harness.cluster.map().shard(ShardId::META).map(|shard| shard.wanted().count());
    assert!(harness.run_until(10_000, || wanted_voters() == Some(4)), "the meta group must begin to shrink");
    lost.iter().for_each(|&node| harness.cluster.kill(harness.cluster.index_of(node).expect("a machine"), true));
    harness.wait_until("the change is cancelled", || wanted_voters() == Some(5));
    harness.sleep(2_000);
    for node in lost {
        harness.admin(Command::Evict { node, force: true, keep_tokens: false });
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    RaiseTerm,
    RaiseChangeLogs,
    RaiseVersions,
    KeepIntactShards,
}

/// What the stores' messages have shown so far.
#[derive(Default)]
struct Seen {
    map: Option<Arc<ClusterMap>>,
    lost: Vec<NodeId>,
    recovered: BTreeSet<ShardId>,
    /// The last term of each surviving log.
    terms: BTreeMap<ShardId, u64>,
}

struct Breaks(Rule, Rc<RefCell<Seen>>);

impl Breaks {
    /// Returns the index at which the log of `shard` has restarted, if it has and `rule` is the broken one.
    fn restart_index(&self, rule: Rule, shard: ShardId) -> Option<u64> {
        let seen = self.1.borrow();
        seen.map.as_ref().map(|map| map.first_index).filter(|_| self.0 == rule && seen.recovered.contains(&shard))
    }
}

impl Flaw for Breaks {
    fn on_meta_send(&self, _: StoreId, message: &mut MetaMessage) {
        let seen = &mut *self.1.borrow_mut();
        match message {
            MetaMessage::Map(map) => {
                let recovered = map.shards.iter().filter(|shard| shard.replicas[0].role == ReplicaRole::Survivor);
                seen.recovered.extend(recovered.map(|shard| shard.id));
                seen.map = seen.map.take().into_iter().chain([map.clone()]).max_by_key(|map| map.epoch);
            }
            MetaMessage::Request(request, _) if let Command::PlanRecovery { lost } = &request.command => {
                seen.lost = lost.clone();
            }
            MetaMessage::Replicas(description) => {
                seen.terms.extend(description.replicas.iter().map(|replica| (replica.shard, replica.last.0)));
                description.leading.retain(|_| self.0 != Rule::KeepIntactShards);
            }
            // A shard with one lost replica then seems to lack a second one.
            MetaMessage::Report(report) if self.0 == Rule::KeepIntactShards && seen.recovered.is_empty() => {
                let shards = seen.map.iter().flat_map(|map| map.shards.iter()).filter(|it| it.id != ShardId::META);
                for shard in shards.filter(|shard| shard.stores().any(|store| seen.lost.contains(&store.node))) {
                    report.damaged.push((shard.id, shard.replicas[0].id));
                }
            }
            _ => {}
        }
    }

    /// A coordinator that goes on in its next term never answers for the terms of lost leaders.
    fn on_transaction(&self, _: StoreId, message: &mut peer::Message) -> bool {
        let Some(restart_index) = self.restart_index(Rule::RaiseTerm, message.to) else { return true };
        let next_term = self.1.borrow().terms.get(&message.to).map_or(1, |term| term + 1);
        // The participant tries a relay when it gets no answer.
        let body = match &message.body {
            Body::Relay { body, .. } | Body::Relayed { body, .. } => body.as_ref(),
            body => body,
        };
        *body != Body::Inquire || !(next_term + 1..restart_index).contains(&message.id.term)
    }

    /// Without a gap in the change log, an old cursor goes on with the new records.
    fn on_request(&self, message: &mut Message) {
        let request = (message.kind == Kind::Query)
            .then(|| QueryRequest::decode(message.body.clone()).expect("the query decodes"));
        let Some(mut request) = request.filter(|request| request.query.kind == QueryKind::Watch) else { return };
        let Some(restart_index) = self.restart_index(Rule::RaiseChangeLogs, request.query.shard) else { return };
        let poll = PollRequest::decode(request.query.payload.clone()).expect("the poll decodes");
        let mut payload = Vec::new();
        PollRequest { from: poll.from.max(restart_index), ..poll }.encode(&mut payload);
        request.query.payload = payload.into();
        let mut body = Vec::new();
        request.encode(&mut body);
        message.body = Bytes::from(body);
    }

    /// A log that does not jump repeats the versions of the lost writes.
    fn on_reply(&self, reply: &mut Message) {
        if reply.kind != Kind::WriteReply || self.0 != Rule::RaiseVersions {
            return;
        }
        let mut body = Vec::new();
        for (header, mut results) in decode_write_reply(reply.body.clone()).expect("the reply decodes") {
            let skipped = self.restart_index(Rule::RaiseVersions, header.shard).map_or(0, |it| version::new(it, 0));
            results.iter_mut().filter(|it| it.version > skipped).for_each(|it| it.version -= skipped);
            encode_write_reply(&header, &results, &mut body);
        }
        reply.body = Bytes::from(body);
    }
}

/// Expects that one of `variants` fails without `rule`, and names one of `symptoms`.
fn assert_caught(rule: Rule, variants: impl IntoIterator<Item = u64>, symptoms: &[&str]) {
    let mut problems = variants.into_iter().filter_map(|variant| {
        let seen = Rc::new(RefCell::default());
        let runner = flawed_runner(always(move || Breaks(rule, Rc::clone(&seen))));
        let problem = run(Setup { runner, ..setup() }, Accident::OnlineRecovery, variant).err()?;
        println!("variant {variant}: {problem}");
        Some(problem)
    });
    let is_caught = problems.any(|problem| symptoms.iter().any(|symptom| problem.contains(symptom)));
    assert!(is_caught, "the canary must be caught");
}

#[test]
#[ignore = "run by .ci/slow"]
fn survivor_that_keeps_its_term_is_caught() {
    assert_caught(Rule::RaiseTerm, 0..30, &["Transaction:"]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn change_log_without_a_gap_is_caught() {
    assert_caught(Rule::RaiseChangeLogs, 0..30, &["continues a watch"]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn log_that_repeats_versions_is_caught() {
    assert_caught(Rule::RaiseVersions, 0..30, &["answers a put after version"]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn recovery_of_a_shard_that_has_a_leader_is_caught() {
    assert_caught(Rule::KeepIntactShards, 0..30, &["had a working leader"]);
}
