//! The kinds of faults that the simulator can inject.
//!
//! The order of the variants matters. It determines which faults a seed selects and feeds the trace hash.

use crate::plan::Feature;
use clap::ValueEnum;

/// A kind of fault. The variant descriptions also appear in `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum FaultKind {
    /// A node's process is killed (SIGKILL) and later restarted.
    KillProcess,
    /// A node loses power and later reboots.
    PowerLoss,
    /// All nodes lose power at once and reboot in random order.
    Blackout,
    /// All nodes are killed at once and restart in random order.
    KillAll,
    /// A node is killed or loses power between two task polls, even if no virtual time passes between them.
    KillAtStep,
    /// A node crashes, then crashes again during one of its first disk operations after a restart, up to three times.
    CrashInRecovery,
    /// A node shuts down gracefully and restarts.
    Shutdown,
    /// A node's process is paused (SIGSTOP) and later resumed.
    Pause,
    /// The wall clock of one node, or of all for a few seconds, jumps by up to 10 years.
    ClockJump,
    /// The nodes' boot-time clocks drift, within the bound that leases tolerate.
    ClockDrift,
    /// A client is killed with calls in flight and replaced by a client with a new ID.
    ClientKill,
    /// A node is partitioned from all other nodes, and sometimes from the clients too.
    Isolate,
    /// The nodes are partitioned into two groups. Each client reaches one group or both.
    Partition,
    /// Two machines cannot reach each other, while other machines can reach both.
    PartitionPair,
    /// Traffic between two machines is blocked in one direction.
    PartitionOneWay,
    /// A link goes down and up every 100 to 500 ms.
    Flap,
    /// A client is partitioned from all nodes.
    PartitionClient,
    /// A connection is reset, at both ends at once or at one end first.
    Reset,
    /// A connection becomes half-open: one end drops it, and the other end gets no response for a while.
    HalfOpen,
    /// Messages from a killed process arrive long after it has restarted.
    OldMessages,
    /// A link has high latency, low bandwidth and frequent stalls.
    BadLink,
    /// A link corrupts bytes without TCP's checksum detecting it.
    CorruptLink,
    /// A node's disk has high latency.
    SlowDisk,
    /// A node's disk hangs for seconds, or until the node is restarted.
    HangDisk,
    /// An fsync fails, and the unsynced data may be lost.
    FailedSync,
    /// A write fails after writing only part of its data.
    TornWrite,
    /// One disk operation fails with EIO.
    Eio,
    /// A byte range of a file is temporarily unreadable and unwritable.
    BadRange,
    /// A node's disk is temporarily full.
    DiskFull,
    /// Bits flip in a stored WAL segment. This fault and the next five are silent; in one run they affect only a
    /// minority of each shard's replicas.
    CorruptWal,
    /// Bits flip in a stored table.
    CorruptTable,
    /// Bits flip in the manifest or in the CURRENT file that points to it.
    CorruptManifest,
    /// A write to a table or the manifest is acknowledged but dropped.
    LostWrite,
    /// A write to a table or the manifest goes to the wrong offset.
    MisdirectedWrite,
    /// A read of a table or the manifest returns data from the wrong offset.
    MisdirectedRead,
    /// Two nodes or all nodes restart with each other's IP addresses, and their name records follow with a delay.
    SwapAddresses,
    /// The lookups of one node's name, or of all names, fail at once or after a delay.
    FailedLookup,
    /// A spare machine joins the cluster. This kind and the following ones are membership faults.
    Join,
    /// A node is drained. The operator cancels the drain or removes the node, which may be down at that time.
    Drain,
    /// A node loses its disk and never returns. The operator adds a node if necessary, and removes the lost one.
    Destroy,
    /// A node restarts with an empty disk, and joins under its old name.
    Wipe,
    /// A node is down for so long that it is declared dead. The operator may remove it before it returns.
    LongOutage,
    /// A node restarts with a corrupt WAL or manifest.
    CorruptStore,
    /// Bits flip in one or both of a store's map files.
    CorruptMap,
    /// A node restarts without the directory of one store.
    DeleteStore,
    /// The operator changes the replica count of the default pool.
    AlterReplicas,
    /// The operator pauses replica moves and later resumes them.
    PauseMoves,
    /// The operator creates a keyspace, possibly in a new pool, writes to it, and drops it.
    Keyspace,
    /// One node or all nodes restart with new advertised addresses.
    ChangeAddress,
    /// A shard's leader, its new replica or the meta leader crashes at the next step of a move.
    CrashInMove,
    /// A firewall drops a node's UDP traffic with the other nodes.
    BlockUdp,
    /// A firewall drops a node's TCP traffic with the other nodes.
    BlockTcp,
    /// Outside the fault model: a boot-time clock runs at half or double speed.
    ClockRate,
    /// Outside the fault model: a boot-time clock jumps forward.
    MonotonicJump,
    /// Outside the fault model: all wall clocks jump.
    WallClocks,
    /// Some reads of a disk take very long, while its writes stay fast.
    SlowReads,
    /// The operator splits a shard.
    Split,
    /// The operator splits a shard, and one or all of its stores crash at a random stage of the split.
    CrashInSplit,
    /// Requests of clients and of the operator reach a node up to 2 minutes late. It accompanies `old-messages`.
    LateRequests,
    /// A node restarts with one more store.
    AddStores,
    /// A node restarts with one file cut short, emptied, zeroed at its end, missing, or replaced by its older version.
    /// It accompanies `corrupt-store`.
    DamageFile,
    /// A node has one of the lasting faults for up to 10 s, such as packet loss, a wrong MTU or too little CPU time.
    GrayFailure,
    /// A client's process is paused and later resumed.
    ClientPause,
    /// A client's wall clock jumps by up to 10 years.
    ClientClockJump,
    /// A node's virtual machine is paused for up to 2 s. Its boot-time clock stops, and its peers' packets are lost.
    PauseMachine,
}

impl FaultKind {
    /// The address faults. A seed does not select them together with the others; see [`crate::plan::Plan`].
    pub const ADDRESS: [FaultKind; 2] = [FaultKind::SwapAddresses, FaultKind::FailedLookup];

    /// The faults that split a shard. A seed does not select them together with the others.
    pub const SPLITS: [FaultKind; 2] = [FaultKind::Split, FaultKind::CrashInSplit];

    /// The kinds that a run has if it has a feature.
    pub const OF_FEATURES: [(Feature, &[FaultKind]); 3] = [
        (Feature::AddedStores, &[FaultKind::AddStores]),
        (Feature::GrayFailures, &[FaultKind::GrayFailure, FaultKind::GrayFailure, FaultKind::PauseMachine]),
        (Feature::ClientFaults, &[FaultKind::ClientPause, FaultKind::ClientClockJump]),
    ];

    /// Returns whether any run with faults may select this kind.
    pub fn is_basic(self) -> bool {
        self < FaultKind::SwapAddresses
    }

    /// Returns the name used on the command line, such as `kill-process`.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns whether the fault changes the cluster map or tests the mechanisms that do. A seed does not select these
    /// kinds together with the others; see [`crate::plan::Plan`].
    pub fn is_membership(self) -> bool {
        (FaultKind::Join..=FaultKind::BlockTcp).contains(&self)
    }

    /// Returns whether the fault is outside the fault model. Such a fault may cause errors and unavailability, but must
    /// not cause incorrect results.
    pub fn is_beyond_fault_model(self) -> bool {
        (FaultKind::ClockRate..=FaultKind::WallClocks).contains(&self)
    }
}
