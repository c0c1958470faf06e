//! Tests of how one follower persists and recovers the membership of its Raft group, and tells replicas apart.

mod harness;

use harness::{Follower, GENERATION, LEADER, SHARD, message};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{MemberId, ReplicaId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::snapshot::{OfferedTable, SnapshotBody, SnapshotMessage};

/// The ID of a replica that the store under test does not have.
const OTHER: ReplicaId = ReplicaId(7);

fn voters(nodes: [u32; 3]) -> Configuration {
    Configuration::from_voters(&nodes.map(|node| MemberId::initial(StoreId::new(node, 0))))
}

fn initial() -> Configuration {
    voters([1, 2, 3])
}

/// Returns the configuration in which a fourth store has replaced the third.
fn moved() -> Configuration {
    voters([1, 2, 4])
}

fn joint() -> Configuration {
    Configuration { outgoing: initial().voters, ..moved() }
}

#[test]
fn configuration_survives_wal_recycling_and_a_restart() {
    let mut follower = Follower::new();
    follower.append_config(joint(), true);
    let last = follower.append_config(moved(), true);
    // The second round checks that a flush after a restart records the recovered configuration.
    for _ in 0..2 {
        follower.recycle_wal_past(follower.last_index());
        follower = follower.restart();
        let raft = follower.raft();
        assert!(raft.compacted_index > last.0, "the recovered log must not hold the configuration entry");
        assert_eq!(raft.config, last);
    }
}

#[test]
fn flush_records_the_configuration_at_the_applied_index() {
    let follower = Follower::new();
    follower.deliver(&follower.next_append(EntryKind::Empty, Vec::new(), true));
    let first = follower.append_config(joint(), false);
    let recorded = follower.flush_before_last_entry();
    assert_eq!(recorded, (0, initial()), "a later leader may still truncate the joint configuration");
    // This append commits the joint configuration, but not its own entry.
    follower.append_config(moved(), false);
    assert_eq!(follower.flush_before_last_entry(), first);
}

#[test]
fn stored_vote_names_the_replica_of_the_candidate() {
    let follower = Follower::new();
    // A replica grants no vote in its first 150 ms.
    follower.run(150);
    let request = message(PeerBody::Vote { last_index: 0, last_term: 0, transfer: false });
    follower.deliver(&PeerMessage { from: OTHER, ..request });
    let vote = MemberId { store: LEADER, replica: OTHER };
    assert_eq!(follower.raft().hard_state, (1, Some(vote)), "the replica must grant the vote");
    assert_eq!(follower.restart().raft().hard_state, (1, Some(vote)));
}

#[test]
fn messages_for_another_replica_are_ignored() {
    for (to, accepted) in [(OTHER, 0), (ReplicaId::INITIAL, 1)] {
        let follower = Follower::new();
        follower.deliver(&PeerMessage { to, ..follower.next_append(EntryKind::Empty, Vec::new(), true) });
        assert_eq!(follower.last_index(), accepted);
        let body = SnapshotBody::Offer {
            term: 1,
            index: 9,
            index_term: 1,
            log_time_ms: 0,
            config_index: 0,
            dropped: 0,
            config: initial(),
            tables: vec![OfferedTable { id: [1; 16], bytes: 4096 }],
        };
        let from = ReplicaId::INITIAL;
        let offer = SnapshotMessage { shard: SHARD, generation: GENERATION, from, to, snapshot: 1, body };
        follower.deliver_frame(Kind::Snapshot, |out| offer.encode(out));
        assert_eq!(follower.view().queues.snapshots as u64, accepted);
    }
}

#[test]
fn heartbeat_beyond_the_log_makes_the_store_await_a_reset_even_after_a_restart() {
    let follower = Follower::new();
    follower.deliver(&follower.next_append(EntryKind::Empty, Vec::new(), true));
    assert_eq!(follower.last_index(), 1);
    let heartbeat = |term, commit| PeerMessage { term, ..message(PeerBody::Heartbeat { round: 2, commit }) };
    let for_earlier_replica = PeerMessage { to: ReplicaId(0), ..heartbeat(1, 2) };
    for harmless in [heartbeat(1, 1), heartbeat(0, 2), for_earlier_replica] {
        follower.deliver(&harmless);
        assert!(!follower.view().awaiting_reset, "{harmless:?}");
    }
    follower.deliver(&heartbeat(1, 2));
    assert!(follower.view().awaiting_reset && follower.raft().is_stopped);
    let view = follower.restart().view();
    assert!(view.awaiting_reset && view.shards.is_empty());
}

#[test]
fn store_stops_at_a_committed_entry_that_it_cannot_decode() {
    for kind in [EntryKind::Operations, EntryKind::Map] {
        let follower = Follower::new();
        follower.deliver(&follower.next_append(kind, vec![7; 64], true));
        let view = follower.view();
        assert_eq!(view.shards[0].commit, 1, "the entry must be committed");
        assert_eq!(view.shards[0].state_index, 0, "skipping the entry would make the replica diverge");
        let failure = follower.handle.metrics().and_then(|metrics| metrics.failure).expect("the store must fail");
        assert!(failure.contains("index 1"), "{failure}");
    }
}
