//! Every case in which the simulator demands less than its usual guarantees, or withholds a fault.
//!
//! A failing seed is never fixed by adding one. An [`Excuse`] also has a counter, and a line in `docs/limitations.md`.
//! "Gap" marks an item that no limitation of the product justifies: the simulator lacks that check or fault.
//!
//! # Excuses
//!
//! - Any call, digest or admin command may fail during the random faults, which may leave no majority
//!   (`workload/history.rs`, `faults/operator.rs`, `sim/recovery.rs`).
//! - A page of the workload's snapshots is promised only if all its stores are sound, because any of them may have the
//!   last pin (`checker/promise.rs`).
//! - A closure of the workload may end with 4 conflicts, because transactions are optimistic
//!   (`workload/transactions.rs`).
//! - A snapshot may lose its pins, because they end with their process or lease. Gap: no such cause is required
//!   (`workload/snapshot.rs`).
//! - A split or a new keyspace may be refused for a lack of space, nodes or working replicas, if the run has had such a
//!   fault (`faults/operator.rs`).
//! - The put after the faults may be repeated for 10 s, because a clock jump can invalidate its expiry. The last write
//!   for the watches may fail, since that put has tested availability (`sim/recovery.rs`).
//! - A watch may end once its retention is over or was turned off, because its records are gone (`workload/watch.rs`).
//! - Outside the fault model, leases and bounded reads are off, and the cluster need not recover. Clock rates may be
//!   wrong, and a majority may be lost (`plan.rs`, `sim.rs`).
//! - A canary may discard violations, so that it reaches its checker. A run that is stopped early has no final checks,
//!   and one with a static map has no moves to settle (`checker.rs`, `sim.rs`, `sim/recovery.rs`).
//! - A promised call may take 3 s, because a slow leader keeps its shards for a while. While one shard lacks a
//!   majority, only the keys of the probes are promised in its pool, because its transactions may lock any other key. A
//!   call of a paused client may miss its deadline (`checker/promise.rs`).
//! - A shard's term may rise by 1 for each preferred leader, and freely during a move. A move may wait for a silent
//!   target or a faulty eventual source until that is replaced. If all disks are slow, it may last while snapshots
//!   advance (`sim/progress.rs`).
//! - Gap: in the progress phase, no verification has to finish, and no repair has to start. The admin command avoids
//!   faulty nodes, because the real admin client does not run (`sim/progress.rs`, `sim/progress/probes.rs`).
//! - The status need not name the ends of a single faulty link, because nothing may need that link (`sim/progress.rs`).
//! - With wrong clocks, a retry may outrank its first attempt, and a write may lose against a purged delete. A first
//!   attempt keeps 1 later write and a retry 2, which bounds an object. Gap: only a script requires that the retry of a
//!   removed sibling or element adds nothing (`checker/eventual/retries.rs`, `checker/eventual/writes.rs`).
//! - The status need not name a node if most of its peers are faulty too, if it hosts no replica, or if its narrow or
//!   filtered link suffices for the load, because it does not stand out. It may name either end of a faulty link
//!   (`sim/progress.rs`).
//! - An eventual call is not promised if its quorum, its context, its chosen coordinator or its client's pending update
//!   of the key needs a faulty node, or if it chooses a newcomer. It may be refused for a context that has not spread
//!   yet, or as a retry beside a write from a wrong clock (`checker/promise.rs`, `workload/client.rs`).
//! - [`Excuse::WrongClocks`]: after a start with a wrong clock or a step of 1 s, log time, TTLs and the order of lock
//!   waiters are not compared with real time. A cluster cannot tell downtime from a wrong clock. Gap: one node
//!   suffices, for the rest of the run (`faults/clock.rs`, `world/cluster/process.rs`, `workload/lock.rs`).
//! - Log time may lag by 500 ms and lead by 2 s, and a store's time may be off by 2 s after a clock fault. Clocks have
//!   offsets, and a store takes small steps (`checker/calls/replies.rs`, `checker.rs`).
//! - The status may keep reporting wrong clocks, because nothing corrects them (`sim/progress.rs`, `sim/accidents.rs`).
//! - A lock waiter may be overtaken after a change of leader or 1.8 s after its query, because the leader keeps the
//!   queue in memory and drops silent waiters (`workload/lock.rs`).
//! - Reads at the level `Any` and stale pins may be of any age and ignore locks. A merged scan may miss a key that was
//!   absent for a moment. They promise no more (`checker/calls/replies.rs`, `checker/calls/snapshots.rs`,
//!   `checker/calls/scans.rs`).
//! - A page may be empty after a split, and short if it has 4 MiB, because both end it early
//!   (`checker/calls/scans.rs`, `workload/scan.rs`).
//! - [`Excuse::CorruptDirectory`]: a directory with a corrupt WAL or manifest may lose flushes or tables, and counts as
//!   durable in each majority, because its contents are unknown. With corrupt map files, a store may use an older map
//!   until it opens a replica (`checker/raft/durability.rs`, `checker/raft/persist_before_send.rs`, `checker/maps.rs`).
//! - [`Excuse::CorruptTables`]: the eventual replicas and hints of a store with a corrupt table may lose writes, and
//!   their audit may fail to read. The final calls need only one owner, because a replica may leave at any read
//!   (`checker/eventual/audit.rs`, `checker/eventual/entries.rs`, `checker/eventual/hints.rs`, `sim/eventual.rs`).
//! - A corrupt store may fail or ask for a reset. Its stray tables, and a corrupt replica's parts, are not checked,
//!   because its files may be unreadable (`world/cluster.rs`, `checker/settled.rs`, `checker/calls/transactions.rs`).
//! - Gap: a store counts as corrupt until its reset, even after a repair of its tables. After lost or misdirected I/O,
//!   all stores of the node do so until it is wiped (`world/cluster/damage.rs`).
//! - The stores of a node may fail and reopen from an error of its disk until 10 s after that is healed (`faults.rs`).
//! - [`Excuse::LostNode`]: an eventual write that only a wiped or forcibly removed node holds may be lost. A tombstone
//!   that names a lost write may stay, because no `seen` can cover it (`checker/eventual/audit.rs`).
//! - A damaged replica or a newcomer may be deleted with the last copy of a write, and a damaged leaver need not hand
//!   over all writes, because a fault has destroyed their source (`checker/eventual/lifecycle.rs`).
//! - Quorums need not overlap for a write that is not strict, because hints may have counted. The same holds after a
//!   replica has left without a hand-over (`checker/eventual/calls.rs`, `checker/eventual/lifecycle.rs`).
//! - An unlisted replica, or a coordinator with an old map, may return a value whose tombstone is purged. The owners
//!   purge without regard to unlisted replicas (`checker/eventual/calls.rs`, `checker/eventual/entries.rs`).
//! - An eventual update other than an increment may run once per attempt, because no session table exists. Abandoned
//!   attempts must be gone only at the end (`checker/eventual/writes.rs`, `checker/eventual/audit.rs`).
//! - The keys of a dropped keyspace are left out of digests and eventual checks, because each store purges them at its
//!   own time (`checker/raft/digests.rs`, `checker/eventual.rs`).
//! - Resource bounds are sampled once per second, with slack for the work in flight. A WAL is bounded only when idle,
//!   because it grows for lagging followers (`checker/bounds.rs`, `world/cluster.rs`).
//! - A node with a small disk is not sound above its low watermark, or while the snapshot that it needs would not
//!   fit below that (`sim/disk_space/mixed.rs`).
//! - With `placement`, a shard must accept writes only if a greedy search, which respects the racks, fits the live
//!   data into 75% of the space below the low watermarks. Tables also hold dead data. If other replicas would have to
//!   make room, the status must name the lack of space instead (`sim/disk_space/placement.rs`).
//! - While a node is down, the moves of its shards may wait for it. A shard without a placement may then also refuse
//!   deletes, because a replica that does not fit is no part of a majority (`sim/disk_space/rest.rs`,
//!   `sim/disk_space/data.rs`).
//! - A graceful shutdown need not end in time on a paused node or a slow disk (`world/cluster.rs`).
//! - The checker does not follow an accident, because it knows only one history. Only the status, the digests and the
//!   writes with a full quorum are checked (`sim/accidents.rs`, `sim/accidents/ledger.rs`).
//! - An unwitnessed rollback, a recovery and a fork may lose recent writes and tear their transactions, because the
//!   remaining disks lack them. A recovery may lose the shards that it reports, and end degraded (`sim/accidents.rs`).
//! - A copy behind a partition, or of a node without replicas, need not be refused, because it meets no peer that knows
//!   the original (`sim/accidents.rs`).
//! - Gossip may suspect any node, because datagrams get lost. It may declare a paused, separated or readdressed node
//!   down. A view that was right once is not checked again, to save time (`gossip/checker.rs`, `gossip/scenario.rs`).
//!
//! # Restrictions of the faults
//!
//! - A seed has only some features and kinds of faults, so that none masks the others (`plan.rs`, `plan/features.rs`).
//! - A run has 3 to 9 founders, up to 4 clients and 256 calls in flight, and the operator splits up to 32 shards. An
//!   eventual run has fewer strong calls. This saves CPU time (`plan.rs`, `workload.rs`,
//!   `faults/operator/split.rs`).
//! - Most random faults last at most 15 s, and all but clock errors and damage end with the progress phase, so that
//!   recovery has a deadline (`faults.rs`, `faults/net.rs`, `faults/disk.rs`).
//! - [`Excuse::DamageWithheld`]: damaged nodes stay a minority, and each eventual shard keeps an intact owner, because
//!   repair needs an intact replica. With membership faults the limit is one node, because the replica count may fall
//!   to 3. A node is damaged only after all its stores have opened (`world/cluster/damage.rs`).
//! - [`Excuse::FragilePool`]: no node is damaged while the default pool has fewer than 3 replicas or an eventual pool
//!   has 1, because such a pool cannot repair itself (`faults/schema.rs`, `faults/eventual.rs`).
//! - Only the I/O of tables and manifests is lost or misdirected. A WAL segment loses no batches in the two ways that
//!   leave the files as a crash could, because no store can detect those (`faults/silent.rs`, `faults/files.rs`).
//! - A node's own identity files are always durable, because the simulator only models them (`world/cluster/node.rs`).
//! - A corrupt node gets no further store, because a pending fault could hit it unnoticed (`faults/node.rs`).
//! - Node clocks drift by at most 9%, because leases need that, and client clocks by 5%. One wall clock is wrong, or
//!   all by the same amount for up to 4 s, because log time follows the median. A client's wall clock may jump freely
//!   (`faults/clock.rs`, `workload/processes.rs`).
//! - The operator keeps enough nodes for each pool, and runs one procedure per machine or setting, so that the cluster
//!   can settle (`faults/operator.rs`, `faults/membership.rs`).
//! - No fault hits the machines of the probes, which must reach every node. Seed names never change, so that clients
//!   can find the cluster (`workload/stale_read_probe.rs`, `world/cluster/addresses.rs`).
//! - The sound nodes of the progress phase have no random stalls, because their shards must serve without elections. No
//!   fault is left between a client and only one node, because no node forwards requests (`sim/progress.rs`,
//!   `faults.rs`).
//! - If all nodes are slow, then by up to 400 ms per link, 600 ms per disk operation, and 88% of the CPU time. Only the
//!   probes run, and write 1 byte unless only the links are slow, because more would be an overload
//!   (`faults/lasting.rs`, `sim/progress/probes.rs`).
//! - A small disk grows with its manifests, whose bound of 1 MiB no limit scales down (`sim/disk_space.rs`).
//! - The search for a placement must know all data, so it meets only one outage, restart or join. Small disks meet the
//!   random faults without it (`sim/disk_space/script.rs`).
//! - A run has one accident, on a healthy cluster, so that each loss has one cause. If a shard cannot lose a replica,
//!   it is a recovery or a fork. Gap: a rollback comes at least 1 s after the writes that it undoes, and never on slow
//!   disks (`sim/accidents.rs`).
//! - Tasks take no time outside load runs, and all stores of a node pause together, because one thread runs them in
//!   virtual time. The real hosts, TLS, the node's join code and the client above its session do not run
//!   (`world/executor.rs`, `world/host.rs`, `world/cluster/process.rs`, `workload/client.rs`).
//! - All nodes run the same code and protocol version, unless a scripted test changes the version (`plan.rs`).
//! - The gossip scenarios run one at a time, with exact clocks and delays of up to 1 s, so that each has its own
//!   deadline (`gossip/scenario.rs`, `gossip/cluster.rs`).

use super::Checker;

macro_rules! excuses {
    ($($(#[doc = $doc:literal])* $name:ident: $counter:literal, $limitation:literal;)*) => {
        /// A reason to demand less.
        #[derive(Clone, Copy, Debug)]
        pub enum Excuse {
            $($(#[doc = $doc])* $name,)*
        }

        /// The counter of each excuse, and words from its limitation.
        pub const EXCUSES: &[(&str, &str)] = &[$(($counter, $limitation),)*];
    };
}

excuses! {
    /// A directory with a silently corrupted WAL, manifest or map counts as durable in each majority.
    CorruptDirectory: "excused_corrupt_directories", "corrupt WAL or manifest is rebuilt";
    /// The eventual replicas of a store with corrupt tables may lose writes and tombstones. Their audit may fail to
    /// read, and the final reads need only one owner. The store is not searched for stray tables.
    CorruptTables: "excused_corrupt_tables", "eventual write that only a lost or corrupt replica holds";
    /// The eventual writes that only a wiped or forcibly removed node holds may be lost.
    LostNode: "excused_lost_nodes", "eventual write that only a lost or corrupt replica holds";
    /// No further node is damaged while the damage could reach the majority of a shard.
    DamageWithheld: "excused_damage_withheld", "Repair needs one replica whose whole tree is intact";
    /// No node is damaged while a pool of the workload has fewer than 3 replicas.
    FragilePool: "excused_fragile_pools", "fewer than 3 replicas cannot repair itself";
    /// TTLs are no longer compared with real time, once a node has started with a wrong clock or has taken a step of 1
    /// s.
    WrongClocks: "excused_wrong_clocks", "cannot tell downtime from a wrong clock";
}

impl Checker {
    /// Counts one use of `excuse`.
    pub fn excuse(&self, excuse: Excuse) {
        self.count(EXCUSES[excuse as usize].0);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_excuse_is_a_documented_limitation() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/limitations.md")).unwrap();
        super::EXCUSES.iter().for_each(|(counter, words)| assert!(page.contains(words), "{counter}"));
    }
}
