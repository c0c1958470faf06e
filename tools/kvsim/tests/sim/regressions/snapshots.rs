//! Findings in snapshot transfer, and in the repair that uses it.

use crate::harness::{CALL_MS, Harness, MS, SHARD, Setup};
use kvsim::workload::stale_read_probe::key_per_shard;
use kvsim::world::flaw::{Flaw, flawed_runner};
use ringkv_storage::disk::fault::{Fault, Injection};
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::snapshot::{SnapshotBody, SnapshotMessage};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The shard whose writes make the WAL grow, and thereby compact the log of [`SHARD`].
const FILLER: ShardId = ShardId::new(1, 1);

/// Returns whether to lose a Raft message to a machine.
type LossRule = Box<dyn Fn(usize, &PeerBody) -> bool>;

/// Loses chosen messages of [`SHARD`], and records its snapshot messages. All stores share one.
#[derive(Default)]
struct Network {
    loss_rule: RefCell<Option<LossRule>>,
    loses_snapshots: Cell<bool>,
    sent: RefCell<Vec<SnapshotBody>>,
}

impl Flaw for Network {
    fn on_send(&self, to: StoreId, messages: &mut Vec<PeerMessage>) {
        if let Some(is_lost) = &*self.loss_rule.borrow() {
            messages.retain(|message| message.shard != SHARD || !is_lost(to.node.0 as usize - 1, &message.body));
        }
    }

    fn on_snapshot_send(&self, message: &mut SnapshotMessage) {
        self.sent.borrow_mut().extend((message.shard == SHARD).then(|| message.body.clone()));
    }

    fn drops(&self, kind: Kind) -> bool {
        kind == Kind::Snapshot && self.loses_snapshots.get()
    }
}

impl Network {
    fn start(setup: Setup) -> (Harness, Rc<Network>) {
        let network = Rc::new(Network::default());
        let shared = network.clone();
        (Setup { runner: flawed_runner(Box::new(move |_| shared.clone())), ..setup }.start(), network)
    }

    fn lose(&self, rule: impl Fn(usize, &PeerBody) -> bool + 'static) {
        self.loss_rule.replace(Some(Box::new(rule)));
    }

    fn count(&self, matches: fn(&SnapshotBody) -> bool) -> usize {
        self.sent.borrow().iter().filter(|body| matches(body)).count()
    }

    fn offers(&self) -> usize {
        self.count(|body| matches!(body, SnapshotBody::Offer { .. }))
    }

    fn acknowledgements(&self) -> usize {
        self.count(|body| matches!(body, SnapshotBody::Installed { index: 1.. }))
    }
}

fn is_append(body: &PeerBody) -> bool {
    matches!(body, PeerBody::Append { .. })
}

/// Three nodes with two shards, in which the leader of [`SHARD`] is made to offer a snapshot.
struct Transfer {
    harness: Harness,
    network: Rc<Network>,
    leader: usize,
    /// The machine that gets the offer. It leads neither shard.
    follower: usize,
    /// The index of the next entry, which becomes the snapshot's last one.
    index: u64,
}

impl Transfer {
    fn new() -> Transfer {
        let (harness, network) =
            Network::start(Setup { shards: 2, limits: Setup::default().limits, ..Setup::static_map() });
        // Leader balancing must have ended.
        harness.sleep(15_000);
        let leaders = [SHARD, FILLER].map(|shard| harness.leader(shard));
        let follower = (0..3).find(|n| !leaders.contains(n)).expect("2 shards have at most 2 leaders");
        let index = harness.cluster.checker.last_applied(SHARD) + 1;
        Transfer { harness, network, leader: leaders[0], follower, index }
    }

    fn key(&self, shard: ShardId) -> String {
        key_per_shard(&self.harness.cluster.map(), "key")[&shard].clone()
    }

    /// Writes to the other shard until the leader offers a snapshot, and then ends the loss of messages.
    fn compact_log(&self) {
        self.harness.wait_until("a snapshot is offered", || {
            self.network.offers() > 0 || !self.harness.put(&self.key(FILLER), 10)
        });
        assert!(matches!(self.network.sent.borrow()[0], SnapshotBody::Offer { index, .. } if index == self.index));
        self.network.loss_rule.take();
    }

    /// Lets the follower miss an entry that is then compacted. The reads of machine `slow` take 300 ms from now on, so
    /// that the script can act in the middle of the transfer.
    fn start_slowly(&self, slow: usize) {
        let follower = self.follower;
        let has_entries = |body: &PeerBody| matches!(body, PeerBody::Append { entries, .. } if !entries.is_empty());
        self.network.lose(move |to, body| to == follower && has_entries(body));
        assert!(self.harness.put(&self.key(SHARD), 10));
        self.harness.cluster.nodes[slow].latency.set_slow_reads(100, 300 * MS);
        self.compact_log();
    }

    /// Returns the follower's applied index and the index of its last entry.
    fn indexes(&self) -> (u64, u64) {
        self.harness.shard_view(self.follower, SHARD).map_or((0, 0), |view| (view.applied, view.last_index))
    }

    fn catches_up(&self) -> bool {
        // A transfer that hangs would time out after 10 s.
        self.harness.poll(5_000, || self.indexes().0 >= self.index)
    }

    fn has_digest(&self) -> bool {
        self.harness.cluster.digest(StoreId::new(self.follower as u32 + 1, 0), SHARD).is_some()
    }

    /// Poisons the follower's WAL after the installation has begun, and waits until that has replaced the tree.
    fn fail_during_install(&self) {
        let harness = &self.harness;
        let follower = self.follower;
        self.start_slowly(follower);
        harness.wait_until("the installation begins", || !self.has_digest());
        harness.cluster.expect_disk_errors();
        harness.disk(follower).inject(Injection { path: "/log/".into(), skip: 0, fault: Fault::TornWrite });
        assert!(harness.put(&self.key(FILLER), 10));
        assert!(harness.run_until(CALL_MS, || harness.has_failed(follower)));
        assert_eq!((harness.counter("wal_poisoned"), self.network.acknowledgements()), (1, 0));
        harness.cluster.nodes[follower].latency.set_slow_reads(0, 0);
        harness.sleep(900);
        assert!(harness.has_failed(follower), "the store must not have reopened yet");
        let flushed = harness.open_copy(follower).expect("the manifest is intact").tree(SHARD).levels().flushed();
        assert_eq!(flushed.map(|at| at.index), Some(self.index), "the snapshot must have replaced the tree");
    }
}

/// Bug: a follower had a snapshot's last entry but had not applied it. It acknowledged the snapshot with its applied
/// index, which was below the leader's compacted index, so the leader offered the same snapshot forever.
#[test]
fn follower_with_the_snapshots_last_entry_resumes_replication() {
    let transfer = Transfer::new();
    let Transfer { ref harness, ref network, follower, index, .. } = transfer;
    // Both followers miss the entry, so it stays uncommitted.
    network.lose(|_, body| is_append(body));
    assert!(!harness.put_with_timeout(&transfer.key(SHARD), 10, 20));
    // One follower gets the entry in a probe. Without the reply, the leader still counts the entry as missing there.
    let is_ack = |body: &PeerBody| matches!(body, PeerBody::AppendReply { accepted: true, .. });
    network.lose(move |to, body| is_ack(body) || (to != follower && is_append(body)));
    harness.wait_until("the follower has the entry", || transfer.indexes().1 == index);
    network.lose(move |_, body| is_ack(body) || is_append(body));
    harness.sleep(1_000);
    // The other follower commits the entry.
    network.lose(move |to, body| to == follower && is_append(body));
    harness.wait_until("the entry is committed", || harness.applied(transfer.leader, SHARD) == Some(index));
    transfer.compact_log();
    assert_eq!(transfer.indexes(), (index - 1, index));

    assert!(transfer.catches_up(), "the follower is still behind after {} offers", network.offers());
    assert!(network.acknowledgements() > 0 && harness.counter("snapshots_installed") == 0);
    harness.verify();
}

/// Bug: the WAL was poisoned during a snapshot install. The store then advanced its applied index past that of its
/// stopped Raft instance and acknowledged the install.
#[test]
fn failure_during_snapshot_install_sends_no_ack() {
    let transfer = Transfer::new();
    transfer.fail_during_install();
    assert_eq!((transfer.network.acknowledgements(), transfer.indexes().0), (0, transfer.index - 1));
    transfer.harness.restart(transfer.follower, false);
    transfer.harness.verify();
}

/// Bug: the WAL was poisoned during a snapshot install, and a digest combined the new tree with the old index. No
/// client read that state.
#[test]
fn failure_during_snapshot_install_yields_no_digest() {
    let transfer = Transfer::new();
    transfer.fail_during_install();
    assert!(!transfer.has_digest(), "the failed store offers a digest of a tree that is ahead of its index");
    transfer.harness.restart(transfer.follower, true);
    assert!(transfer.catches_up());
    transfer.harness.check_digests();
    transfer.harness.verify();
}

/// Bug: a follower was killed while fetching a snapshot and forgot the offer. The leader assumed a slow transfer, so
/// the follower received neither entries nor tables for 11 s.
#[test]
fn restarted_follower_is_offered_the_snapshot_again() {
    let transfer = Transfer::new();
    let harness = &transfer.harness;
    transfer.start_slowly(transfer.leader);
    assert!(harness.run_until(CALL_MS, || harness.counter("snapshots_sent") == 1), "the follower must start to fetch");
    assert_eq!(harness.counter("snapshot_bytes_received"), 0);
    harness.restart(transfer.follower, false);
    harness.cluster.nodes[transfer.leader].latency.set_slow_reads(0, 0);
    assert!(transfer.catches_up(), "the follower is still behind after {} offers", transfer.network.offers());
    assert_eq!(harness.leader(SHARD), transfer.leader, "a new leader would make an offer in any case");
    harness.verify();
}

/// Bug: repair requests backed off too far. Peers that returned after 20 s were not contacted for another 10 s.
#[test]
fn repair_resumes_promptly_after_a_long_partition() {
    let (harness, network) = Network::start(Setup::static_map());
    harness.fill_tables(2);
    harness.sleep(1_000);
    let follower = harness.follower();
    let machine = harness.cluster.nodes[follower].machine;
    harness.cut(machine, 0..3, true);
    harness.corrupt_footer(follower, &harness.tables(follower).pop().expect("the follower must have a table"));
    harness.restart(follower, false);
    harness.sleep(30_000);
    // The worst moment for the peers to return is just after a request was lost.
    network.loses_snapshots.set(true);
    harness.cut(machine, 0..3, false);
    assert!(harness.poll(7_000, || network.count(|body| matches!(body, SnapshotBody::RepairRequest { .. })) > 0));
    harness.sleep(500);
    assert_eq!(["corruptions_found", "corruptions_repaired"].map(|name| harness.counter(name)), [1, 0]);
    network.loses_snapshots.set(false);
    assert!(harness.poll(6_000, || harness.find_corruption(follower).is_none()), "not repaired within 6 s");
    harness.verify();
}

/// Bug: a follower with a full disk abandoned a transfer without notifying the sender, and got no new offer for 10 s.
#[test]
fn repair_resumes_promptly_after_a_full_disk() {
    let harness = Setup::static_map().start();
    harness.fill_tables(2);
    harness.sleep(1_000);
    let follower = harness.follower();
    let newest = harness.tables(follower).pop().expect("the follower must have a table");
    harness.corrupt_footer(follower, &newest);
    let disk = harness.disk(follower);
    // The restart frees any partly prepared WAL segment, so exclude that space from the capacity.
    let paths = disk.paths().into_iter().filter(|path| path.contains("/segment-"));
    let segments: Vec<_> = paths.filter_map(|path| Some(disk.peek(&path)?.len() as u64)).collect();
    let full_bytes = segments.iter().copied().max().unwrap_or_default();
    let growing: u64 = segments.iter().filter(|bytes| **bytes < full_bytes).sum();
    disk.set_capacity(Some(disk.used() - growing));
    harness.restart(follower, false);
    harness.wait_until("a transfer from each peer is abandoned", || harness.counter("snapshots_interrupted") >= 2);
    assert!(harness.find_corruption(follower).is_some(), "repair must be impossible on a full disk");
    disk.set_capacity(None);
    assert!(
        harness.poll(5_000, || harness.find_corruption(follower).is_none()),
        "not repaired within 5 s after space was freed"
    );
    harness.verify();
}
