//! Tests of how a store persists and recovers the membership of a Raft group, and tells replicas apart.

mod harness;

use crate::store::env::mailbox::TaskResult;
use crate::store::shard_state::ReplicaKey;
use harness::{Harness, SHARD, STORES, member};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{Generation, MemberId, ReplicaId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::snapshot::{OfferedTable, SnapshotBody, SnapshotMessage};

fn initial() -> Configuration {
    Configuration::from_voters(&[1, 2, 3].map(member))
}

/// Returns the configuration in which a fourth store has replaced the third.
fn moved() -> Configuration {
    Configuration::from_voters(&[1, 2, 4].map(member))
}

fn joint() -> Configuration {
    Configuration { outgoing: initial().voters, ..moved() }
}

#[test]
fn configuration_survives_wal_recycling_and_a_restart() {
    let mut harness = Harness::new();
    harness.append_config(joint(), true);
    let last = harness.append_config(moved(), true);
    // The second round checks that a flush after a restart records the recovered configuration.
    for _ in 0..2 {
        harness.recycle_wal_past(harness.shard().replica.raft.last_index());
        harness = harness.restart();
        let raft = &harness.shard().replica.raft;
        assert!(raft.compacted().0 > last.0, "the recovered log must not hold the configuration entry");
        assert_eq!(*raft.config(), last);
    }
}

#[test]
fn flush_records_the_configuration_at_the_applied_index() {
    let mut harness = Harness::new();
    harness.deliver(&harness.next_append(EntryKind::Empty, Vec::new(), true));
    let first = harness.append_config(joint(), false);
    assert_eq!(harness.flush(), (0, initial()), "a later leader may still truncate the joint configuration");
    // This append commits the joint configuration, but not its own entry.
    harness.append_config(moved(), false);
    assert_eq!(harness.flush(), first);
}

/// The ID of a replica that the store under test does not have.
const OTHER: ReplicaId = ReplicaId(7);

#[test]
fn stored_vote_names_the_replica_of_the_candidate() {
    let mut harness = Harness::new();
    // A replica grants no vote in its first 150 ms.
    (0..3).for_each(|_| harness.run());
    let body = PeerBody::Vote { last_index: 0, last_term: 0, transfer: false };
    harness.deliver(&PeerMessage { from: OTHER, body, ..harness.next_append(EntryKind::Empty, Vec::new(), false) });
    let vote = MemberId { store: STORES[1], replica: OTHER };
    assert_eq!(harness.restart().shard().replica.raft.hard_state(), (1, Some(vote)));
}

#[test]
fn messages_for_another_replica_are_ignored() {
    for (to, accepted) in [(OTHER, 0), (ReplicaId::INITIAL, 1)] {
        let mut harness = Harness::new();
        harness.deliver(&PeerMessage { to, ..harness.next_append(EntryKind::Empty, Vec::new(), true) });
        assert_eq!(harness.shard().replica.raft.last_index(), accepted);
        let config = initial();
        let tables = vec![OfferedTable { id: [1; 16], bytes: 4096 }];
        let body = SnapshotBody::Offer {
            term: 1,
            index: 9,
            index_term: 1,
            log_time_ms: 0,
            config_index: 0,
            dropped: 0,
            config,
            tables,
        };
        let generation = Generation(1);
        let from = ReplicaId::INITIAL;
        let now = harness.store.env.host.now();
        let message = SnapshotMessage { shard: SHARD, generation, from, to, snapshot: 1, body };
        harness.store.snapshots().on_snapshot_message(now, STORES[1], message);
        assert_eq!(harness.store.snapshots.len() as u64, accepted);
    }
}

#[test]
fn io_completions_of_another_replica_are_ignored() {
    let mut harness = Harness::new();
    let key = ReplicaKey { shard: SHARD, id: OTHER };
    let now = harness.store.env.host.now();
    harness.store.on_peer_messages(now, STORES[1], vec![harness.next_append(EntryKind::Empty, Vec::new(), false)]);
    harness.store.release_writes(now);
    harness.store.raft().on_persisted(now, key, 1);
    assert_eq!(harness.shard().replica.raft.status().durable_index, 0, "the entry has not been written yet");
    harness.store.env.mailbox.post(TaskResult::Flushed { key, index: 9, result: Ok(()) });
    harness.store.env.mailbox.post(TaskResult::Compacted { key, compacted: Ok(true) });
    harness.store.env.mailbox.post(TaskResult::ReplayRead { key, result: Ok(Vec::new()) });
    harness.run();
    assert_eq!((harness.store.counters.flushes, harness.store.counters.compactions), (0, 0));
    assert!(!harness.shard().replica.repair.is_corrupt());
    assert_eq!(harness.shard().replica.raft.status().durable_index, 1);
}

#[test]
fn heartbeat_beyond_the_log_makes_the_store_await_a_reset_even_after_a_restart() {
    let mut harness = Harness::new();
    let append = harness.next_append(EntryKind::Empty, Vec::new(), true);
    harness.deliver(&append);
    let heartbeat =
        |term, commit| PeerMessage { term, body: PeerBody::Heartbeat { round: 2, commit }, ..append.clone() };
    let for_earlier_replica = PeerMessage { to: ReplicaId(0), ..heartbeat(1, 2) };
    for harmless in [heartbeat(1, 1), heartbeat(0, 2), for_earlier_replica] {
        harness.deliver(&harmless);
        assert!(!harness.store.view().awaiting_reset, "{harmless:?}");
    }
    harness.deliver(&heartbeat(1, 2));
    assert!(harness.store.view().awaiting_reset && harness.shard().replica.is_stopped());
    let view = harness.restart().store.view();
    assert!(view.awaiting_reset && view.shards.is_empty());
}

#[test]
fn store_stops_at_a_committed_entry_that_it_cannot_decode() {
    for kind in [EntryKind::Operations, EntryKind::Map] {
        let mut harness = Harness::new();
        harness.deliver(&harness.next_append(kind, vec![7; 64], true));
        assert_eq!(harness.shard().replica.applied, 0, "skipping the entry would make the replica diverge");
        assert!(harness.store.env.failed.as_ref().is_some_and(|error| error.to_string().contains("index 1")));
    }
}
