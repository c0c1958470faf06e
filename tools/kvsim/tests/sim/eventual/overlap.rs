//! A read may fail while the owners change, but it never misses a strict write that a replica holds.

use crate::canaries::eventual::stage::{Stage, assert_caught, assert_passes};
use crate::harness::eventual::{NAME, blind_put};
use crate::harness::{Setup, TIMEOUT_MS};
use kvsim::workload::eventual::EventualKey;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::peer::Body;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ShardState;

fn with_nodes(nodes: usize) -> Setup {
    Setup { nodes, replace_after_ms: 3_000, ..Setup::eventual() }
}

impl Stage {
    /// Adds the sibling "milk" with a strict write. Returns whether the write has reached its W.
    fn acknowledges(&self, key: &EventualKey) -> bool {
        let key = key.strict().timeout_ms(2_000);
        self.run(async move { key.update(blind_put("milk")).await }).is_ok_and(|it| it.copies >= it.quorum)
    }

    /// Returns whether a get and a scan succeed. The checker fails the run if one of them misses a write.
    fn serves(&self, key: &EventualKey) -> [bool; 2] {
        let key = key.timeout_ms(1_000);
        let has_scanned = self.scan(&key).is_some();
        [self.run(async move { key.get().await }).is_ok(), has_scanned]
    }

    fn wait_for_value(&self, key: &EventualKey) {
        self.refresh_map(&self.caller);
        assert!((0..20).any(|_| {
            self.sleep(500);
            self.serves(key) == [true; 2]
        }));
        assert!(self.values(key).contains(&"milk".into()));
    }

    fn set_replicas(&self, replicas: u8) {
        self.admin(Command::AlterKeyspace { name: NAME.into(), replicas, whole_pool: true });
    }

    /// Waits until three other nodes own the shard, and the client knows that.
    fn wait_for_replacement(&self, nodes: &[NodeId]) {
        self.wait_until("the owners are replaced", || {
            let shard = self.shard();
            let is_whole = shard.state == ShardState::Settled && shard.replicas.len() == 3;
            is_whole && nodes.iter().all(|&node| !self.is_owner(node))
        });
        self.refresh_map(&self.caller);
    }

    /// Leaves the only copy of an acknowledged write on an owner that is cut off and replaced. Returns that owner.
    fn strand_a_write(&self) -> NodeId {
        let [a, ..] = self.owners::<3>();
        self.lose(move |(from, _), _| from == a);
        assert!(self.acknowledges(&self.key("k0").via(a).w(1)));
        self.set_isolated(a, true);
        self.wait_for_replacement(&[a]);
        self.clear_rules();
        a
    }
}

#[test]
fn read_of_all_owners_waits_for_a_replaced_one() {
    assert_passes(with_nodes(4), |stage| {
        let a = stage.strand_a_write();
        assert_eq!(stage.serves(&stage.key("k0").r(3)), [false; 2]);
        assert_eq!(stage.serves(&stage.key("k0")), [true; 2]);
        stage.set_isolated(a, false);
        stage.wait_for_value(&stage.key("k0").r(3));
    });
}

#[test]
fn removal_of_a_replaced_node_ends_the_wait_for_it() {
    assert_passes(with_nodes(4), |stage| {
        let a = stage.strand_a_write();
        stage.cluster.wipe(stage.machine(a));
        stage.cluster.nodes[stage.cluster.nodes.iter().position(|it| it.id().is_none()).unwrap()].enabled.set(false);
        stage.admin(Command::ForceRemove(a));
        stage.sleep(5_000);
        assert!(stage.acknowledges(&stage.key("k0").w(3)));
        stage.wait_for_value(&stage.key("k0").r(3));
    });
}

#[test]
fn canary_pull_from_a_former_owner_skipped() {
    let setup = || Setup { ignored_violations: &["Premature deletion"], ..with_nodes(4) };
    assert_caught("Quorum overlap", setup, |stage| {
        let a = stage.strand_a_write();
        stage.lose(|_, message| message.body == Body::Pulled);
        stage.plant(move |(from, _), message| match &mut message.body {
            Body::Summary(it) if from == a => (it.seen, it.inner) = (VersionVector::EMPTY, Vec::new()),
            _ => {}
        });
        stage.set_isolated(a, false);
        stage.wait_for_value(&stage.key("k0").r(3));
    });
}

#[test]
fn write_to_all_owners_waits_for_a_replaced_one_that_still_serves_reads() {
    assert_passes(with_nodes(4), |stage| {
        let [a, ..] = stage.owners::<3>();
        let machine = stage.cluster.net.add_machine();
        let at_former_owner = stage.new_caller(machine).eventual(stage.keyspace, "k0").via(a).r(1);
        stage.set_cut(machine, a, true);
        stage.set_isolated(a, true);
        stage.wait_for_replacement(&[a]);
        let is_acknowledged = stage.acknowledges(&stage.key("k0").w(3));
        assert!(stage.values(&at_former_owner).is_empty());
        assert!(!is_acknowledged);
        assert_eq!(stage.add_sibling(&stage.key("k1").w(3), "sloppy"), 3);
    });
}

#[test]
fn majorities_wait_for_two_replaced_owners_until_one_returns() {
    assert_passes(with_nodes(5), |stage| {
        let [a, b, _] = stage.owners();
        stage.lose(move |(from, to), _| [a, b].contains(&from) != [a, b].contains(&to));
        assert!(stage.acknowledges(&stage.key("k0").via(a)));
        stage.kill(a);
        stage.kill(b);
        // The cluster would take two dead nodes of five for a partition.
        for node in [a, b] {
            stage.admin(Command::Drain(node));
        }
        stage.wait_for_replacement(&[a, b]);
        stage.clear_rules();
        assert_eq!(stage.serves(&stage.key("k0")), [false; 2]);
        assert!(!stage.acknowledges(&stage.key("k1")));
        stage.start(b);
        stage.wait_for_value(&stage.key("k0"));
    });
}

#[test]
fn majority_waits_for_the_second_copy_of_a_reset_store() {
    assert_passes(with_nodes(5), |stage| {
        let [a, b, _] = stage.owners();
        stage.lose(move |(from, to), _| [a, b].contains(&from) != [a, b].contains(&to));
        assert!(stage.acknowledges(&stage.key("k0").via(a)));
        stage.kill(b);
        stage.cluster.delete_store(stage.machine(a), 0, false);
        stage.clear_rules();
        stage.cluster.start(stage.machine(a));
        stage.wait_for_replacement(&[b]);
        assert_eq!(stage.serves(&stage.key("k0")), [false; 2]);
        stage.start(b);
        stage.wait_for_value(&stage.key("k0"));
    });
}

#[test]
fn majorities_survive_another_failure_after_a_replacement() {
    assert_passes(with_nodes(5), |stage| {
        let [a, b, _] = stage.owners();
        assert!(stage.acknowledges(&stage.key("k0")));
        stage.kill(a);
        stage.wait_for_replacement(&[a]);
        stage.sleep(2_000);
        stage.kill(b);
        // What the owners have pulled must not depend on their memory.
        stage.owners::<3>().into_iter().filter(|&node| node != b).for_each(|node| stage.power_cycle(node));
        for _ in 0..2 {
            assert_eq!(stage.values(&stage.key("k0")), ["milk"]);
            // With a third owner, the reply may count its copy too.
            assert!(stage.add_sibling(&stage.key("k1").strict(), "eggs") >= 2);
            stage.wait_for_replacement(&[b]);
        }
    });
}

#[test]
fn quorums_of_a_lower_replica_count_overlap_before_the_surplus_owners_have_left() {
    assert_passes(Setup::eventual(), |stage| {
        stage.lose(|_, message| message.body.is_bulk() || message.id == 0);
        stage.set_replicas(1);
        stage.sleep(1_000);
        stage.refresh_map(&stage.caller);
        let [a, b, _] = stage.owners();
        assert!(stage.acknowledges(&stage.key("k0").via(a).w(1)));
        assert_eq!(stage.values(&stage.key("k0").via(b).r(1)), ["milk"]);
    });
}

#[test]
fn majorities_overlap_while_an_owner_is_added() {
    assert_passes(Setup { nodes: 4, ..Setup::eventual() }, |stage| {
        let [a, b, c] = stage.owners();
        let newcomer = stage.other_nodes()[0];
        stage.set_replicas(4);
        assert!(stage.run_until(TIMEOUT_MS, || stage.phase(newcomer) == Some(Phase::Established)));
        stage.freeze_maps(true);
        stage.lose(move |(from, to), _| [b, c].contains(&from) != [b, c].contains(&to));
        let is_acknowledged = stage.acknowledges(&stage.key("k0").via(a));
        assert!(stage.values(&stage.key("k0").via(b)).is_empty());
        assert!(!is_acknowledged);
        assert_eq!(stage.shard().state, ShardState::Moving);
        stage.freeze_maps(false);
    });
}

#[test]
fn last_owner_serves_after_a_shrink_with_a_dead_one() {
    assert_passes(with_nodes(3), |stage| {
        let [a, ..] = stage.owners::<3>();
        assert!(stage.acknowledges(&stage.key("k0").via(a)));
        stage.kill(a);
        stage.set_replicas(1);
        stage.wait_until("one owner is left", || stage.shard().replicas.len() == 1);
        stage.wait_for_value(&stage.key("k0"));
    });
}
