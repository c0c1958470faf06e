//! Bugs in the path of a write or a read: in its durability, its replication, its hints and its quorum.

use super::stage::{Stage, assert_caught};
use crate::harness::Setup;
use crate::harness::eventual::blind_put;
use kvsim::world::flaw::SyncMode;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::object::Item;
use ringkv_wire::eventual::peer::Body;
use ringkv_wire::eventual::request::{OpResult, Operations, Reply, Request, Update};
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::status::Status;
use std::cell::Cell;

/// A node's Raft replicas share the WAL, and their checks would end a run with delayed syncs first.
fn without_raft_sync_checks() -> Setup {
    let ignored_violations = &["Persist before send", "durable on less than a majority", "a majority's durable votes"];
    Setup { ignored_violations, ..Setup::eventual() }
}

#[test]
fn sync_acknowledged_early() {
    assert_caught("Dot before sync", without_raft_sync_checks, |stage| {
        let [a, ..] = stage.owners::<3>();
        stage.plant_in_disk(a, SyncMode::Delayed(100_000_000));
        stage.add_sibling(&stage.key("alice").via(a), "milk");
    });
}

#[test]
fn unsynced_dot_read_in_place() {
    let runs_up_to_the_read = Cell::new(0);
    assert_caught("Dot before sync", without_raft_sync_checks, |stage| {
        // Only the read reveals the dot, because the replica has no peer and the reply to the write is withheld.
        let keyspace = stage.create("sole", Resolve::Siblings, 1);
        let owner = stage.cluster.map().shard_of(keyspace, b"alice").unwrap().replicas[0].store.node;
        let cart = stage.caller.eventual(keyspace, "alice");
        stage.add_sibling(&stage.caller.eventual(keyspace, "bob"), "eggs");
        stage.plant_in_disk(owner, SyncMode::Delayed(20_000_000_000));
        assert!(stage.values(&cart).is_empty());
        stage.plant_for_clients(|message| {
            let (Kind::EventualReply, Ok(reply)) = (message.kind, Reply::decode(message.body.clone())) else { return };
            if matches!(reply.results[..], [OpResult::Written(_)]) {
                message.kind = Kind::Progress;
                message.id = 0;
                message.body.clear();
            }
        });
        let key = cart.clone();
        stage.spawn(async move { key.update(blind_put("milk")).await });
        stage.sleep(200);
        runs_up_to_the_read.set(runs_up_to_the_read.get() + 1);
        assert_eq!(stage.values(&cart), ["milk"]);
        stage.wait_until("both reads were served in place", || stage.counter("eventual_reads_in_place") == 2);
    });
    assert_eq!(runs_up_to_the_read.get(), 2, "the read must be the first violation");
}

/// Removes an acknowledged write from the end of its coordinator's log, and lets that coordinator write again.
fn cut_log_tail(stage: &Stage) {
    let [a, ..] = stage.owners::<3>();
    let shard = stage.shard().id;
    stage.lose(|_, message| message.body.is_bulk());
    stage.add_sibling(&stage.key("alice").via(a), "milk");
    stage.plant_in_wal(a, move |batches| {
        for batch in batches.iter_mut().rev() {
            if let Some(at) = batch.records.iter().rposition(|it| it.entry().is_some_and(|it| it.shard == shard)) {
                return drop(batch.records.remove(at));
            }
        }
    });
    stage.add_sibling(&stage.key("bob").via(a), "eggs");
}

#[test]
fn log_tail_cut() {
    assert_caught("Durability after restart", Setup::eventual, cut_log_tail);
}

#[test]
fn dot_reused_after_a_cut_log_tail() {
    let setup = || Setup { ignored_violations: &["Durability after restart"], ..Setup::eventual() };
    assert_caught("Dot reused", setup, cut_log_tail);
}

#[test]
fn sibling_dropped() {
    assert_caught("Dropped write", Setup::eventual, |stage| {
        stage.plant(|_, message| {
            let Body::Replicate(objects) = &mut message.body else { return };
            objects.iter_mut().for_each(|(_, object)| object.items.truncate(1));
        });
        for value in ["milk", "eggs"] {
            stage.add_sibling(&stage.key("alice").w(3), value);
        }
    });
}

#[test]
fn context_enlarged() {
    assert_caught("Extra write", Setup::eventual, |stage| {
        let cart = stage.key("alice").w(3);
        stage.add_sibling(&cart, "milk");
        let context = stage.read(&cart).context;
        stage.add_sibling(&cart, "eggs");
        let enlarged = stage.read(&cart).context;
        stage.plant_for_clients(move |message| {
            if message.kind != Kind::Eventual {
                return;
            }
            let mut request = Request::decode(message.body.clone()).unwrap();
            let mut body = Vec::new();
            if let Operations::Update(updates) = &mut request.operations
                && let [(_, Update::Replace(_, context))] = &mut updates[..]
            {
                *context = enlarged.clone();
            }
            request.encode(&mut body);
            message.body = body.into();
        });
        stage.update(&cart, Update::Replace(Some("tea".into()), context));
    });
}

#[test]
fn acknowledgement_forged() {
    assert_caught("Missing copies", Setup::eventual, |stage| {
        // A replica acknowledges the empty message.
        stage.plant(|_, message| {
            if let Body::Replicate(objects) = &mut message.body {
                objects.clear();
            }
        });
        stage.add_sibling(&stage.key("alice"), "milk");
    });
}

#[test]
fn increment_resent() {
    let setup = || Setup { resolve: Some(Resolve::Counter), ..Setup::eventual() };
    assert_caught("Extra write", setup, |stage| {
        let mut is_first = true;
        stage.plant_for_clients(move |message| {
            if message.kind == Kind::EventualReply && std::mem::take(&mut is_first) {
                let mut body = Vec::new();
                StatusHeader::new(Status::Busy).encode(0, &mut body);
                message.kind = Kind::Refused;
                message.body = body.into();
            }
        });
        stage.update(&stage.key("likes"), Update::Increment(1));
    });
}

#[test]
fn difference_hidden_from_a_read() {
    assert_caught("Quorum overlap", Setup::eventual, |stage| {
        let [a, _, c] = stage.owners();
        let cart = stage.key("alice");
        stage.lose(move |(_, to), message| to == c && !matches!(message.body, Body::Differences { .. }));
        stage.add_sibling(&cart.via(a).strict(), "milk");
        stage.plant(|_, message| {
            if let Body::Differences { objects, .. } = &mut message.body {
                objects.clear();
            }
        });
        assert_eq!(stage.values(&cart.via(c)), ["milk"]);
    });
}

/// Writes while only the coordinator and the hint holders are up, and then destroys the coordinator's disk.
fn rely_on_hints(stage: &Stage, plant: impl Fn()) {
    let [a, b, c] = stage.owners();
    [b, c].into_iter().for_each(|node| stage.kill(node));
    plant();
    assert!(stage.add_sibling(&stage.key("alice").via(a), "milk") >= 2);
    stage.cluster.wipe(stage.machine(a));
    [b, c].into_iter().for_each(|node| stage.start(node));
    stage.wait_until("a hint is delivered", || [b, c].iter().any(|&node| stage.stored(node, "alice") == ["milk"]));
}

fn five_nodes() -> Setup {
    Setup { nodes: 5, ..Setup::eventual() }
}

#[test]
fn hint_acknowledged_and_discarded() {
    assert_caught("Missing copies", five_nodes, |stage| {
        rely_on_hints(stage, || {
            stage.plant(|_, message| {
                if let Body::Hint { objects, .. } = &mut message.body {
                    objects.clear();
                }
            });
        });
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn hint_deleted_without_a_delivery() {
    assert_caught("Undelivered hint", five_nodes, |stage| {
        rely_on_hints(stage, || {
            stage.plant(|_, message| {
                if let Body::Replicate(objects) = &mut message.body {
                    objects.clear();
                }
            });
        });
    });
}

/// Makes a hint's holder believe that a newer value has replaced the hint, after `change` has run on the key.
fn assert_false_overwrite_is_caught(change: impl Fn(&Stage, NodeId)) {
    assert_caught("Undelivered hint", five_nodes, |stage| {
        let [a, _, c] = stage.owners();
        stage.kill(c);
        assert_eq!(stage.add_sibling(&stage.key("alice").via(a).w(3), &"milk".repeat(32)), 3);
        stage.lose(|_, message| matches!(message.body, Body::Hint { .. }));
        stage.plant(|_, message| {
            let Body::Differences { objects, .. } = &mut message.body else { return };
            for object in objects.iter_mut().filter_map(|(_, object)| object.as_mut()) {
                let dot = *object.clock.dots().last().expect("the key has a write");
                let newer = Item { dot, timestamp: 0, value: Some("tea".into()), attempt: 0, expiry_ms: None };
                object.items = vec![newer].into();
            }
        });
        change(stage, a);
        stage.sleep(20_000);
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn hint_dropped_for_a_concurrent_put() {
    assert_false_overwrite_is_caught(|stage, owner| {
        stage.add_sibling(&stage.key("alice").via(owner), "tea");
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn hint_dropped_for_a_delete() {
    assert_false_overwrite_is_caught(|stage, owner| {
        stage.replace(&stage.key("alice").via(owner), None);
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn retry_cancels_nothing() {
    assert_caught("Late attempt", Setup::eventual, |stage| {
        stage.plant_for_clients(|message| {
            let (Kind::Eventual, Ok(request)) = (message.kind, Request::decode(message.body.clone())) else { return };
            let mut body = Vec::new();
            Request { attempts: None, ..request }.encode(&mut body);
            message.body = body.into();
        });
        crate::late_requests::retry_behind_a_partition(stage, Resolve::Siblings);
    });
}

#[test]
fn retry_takes_a_new_timestamp() {
    assert_caught(
        "Late attempt",
        || Setup { resolve: Some(Resolve::Lww), ..Setup::eventual() },
        |stage| {
            stage.plant_for_clients(|message| {
                let (Kind::Eventual, Ok(mut request)) = (message.kind, Request::decode(message.body.clone())) else {
                    return;
                };
                request.attempts.iter_mut().flat_map(|it| &mut it.each).for_each(|attempt| attempt.stamp = None);
                let mut body = Vec::new();
                request.encode(&mut body);
                message.body = body.into();
            });
            let delete = || _ = stage.update(&stage.key("key"), Update::Assign(None));
            stage.lose_replies(Update::Assign(Some("first".into())), 1_500, delete).unwrap();
        },
    );
}
