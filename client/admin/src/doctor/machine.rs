//! The checks of one machine: pure functions of its [`Facts`], whether a node or kvctl itself has collected them.
//!
//! A fact that is unknown yields no finding.

use std::fmt;

use bytesize::ByteSize;
use ringkv_wire::store_status::host::{Facts, memlock_bytes_needed};

use super::finding::Severity::{Error, Note, Warning};
use super::finding::{Check, Findings, Reporter};
use crate::NodeId;
use crate::text::count;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The first kernel whose io_uring has the features that a node needs.
const KERNEL_MAJOR: u32 = 6;
const KERNEL_MINOR: u32 = 1;
/// A node should have this many descriptors, and this many per store. A store then accepts about 450 clients.
const OPEN_FILES_MIN: u64 = 4_096;
const OPEN_FILES_PER_STORE_MIN: u64 = 1_024;
/// The kernel's default for `ulimit -l`.
const DEFAULT_LOCKED_BYTES: u64 = 8 * MIB;
/// Below this, the default memory budget is less than the 128 MiB without which a node does not start.
const MEMORY_BYTES_MIN: u64 = 184 * MIB;
/// The memory that a store needs for values of many MiB.
const STORE_MEMORY_BYTES: u64 = 256 * MIB;
/// The two WAL segments of an empty store.
const STORE_DISK_BYTES: u64 = 64 * MIB;
/// The median fsync times above which a disk is probably a hard disk, and too slow even for one.
const FSYNC_NOTE_US: u64 = 10_000;
const FSYNC_WARNING_US: u64 = 50_000;
/// The start of 2025. A clock that shows an earlier time has never been set.
const WALL_MS_MIN: u64 = 1_735_689_600_000;

/// A node, or the machine on which kvctl runs.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    /// `None` for this machine.
    pub node: Option<NodeId>,
    /// The node's name. Empty for this machine.
    pub name: String,
    /// The facts that were checked.
    pub facts: Facts,
    /// The size of the node's replicas.
    pub data_bytes: u64,
    /// Whether the cluster has several nodes and all share one machine, as on a laptop.
    pub is_trial: bool,
    /// Whether no node of the cluster is on another machine, and so has another clock.
    pub is_only_machine: bool,
}

impl Subject {
    pub(super) fn this_machine(facts: Facts) -> Subject {
        Subject { facts, ..Subject::default() }
    }

    /// Returns the node's stores, or those that a new node would have here.
    fn stores(&self) -> u64 {
        self.facts.node.as_ref().map_or(self.facts.cpus.unwrap_or(1), |node| node.stores).max(1)
    }

    /// Returns the memory that the process can have.
    pub fn memory_bytes(&self) -> u64 {
        self.facts.memory.cgroup_limit_bytes.unwrap_or(self.facts.memory.ram_bytes)
    }

    fn has_chosen_epoll(&self) -> bool {
        self.facts.node.as_ref().is_some_and(|node| node.io_backend == "epoll" && node.fallback_reason.is_none())
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => node.fmt(f),
            None => f.write_str("this machine"),
        }
    }
}

/// Runs all checks of one machine.
pub fn check(subject: &Subject, findings: &mut Findings) {
    kernel(subject, findings.of(Check::Kernel));
    io_uring(subject, findings.of(Check::IoUring));
    open_files(subject, findings.of(Check::OpenFiles));
    locked_memory(subject, findings.of(Check::LockedMemory));
    size_limits(subject, findings.of(Check::SizeLimits));
    memory(subject, findings.of(Check::Memory));
    clock(subject, findings.of(Check::Clock));
    data_dir(subject, findings.of(Check::DataDir));
    let disk = &subject.facts.disk;
    if subject.facts.node.is_some() {
        cpu(subject, findings.of(Check::Cpu));
    }
    if disk.file_system.is_some() {
        disk_space(subject, findings.of(Check::DiskSpace));
        file_system(subject, findings.of(Check::FileSystem));
    }
    // The probe of `O_DIRECT` also fails in a directory that cannot be written.
    if disk.error.is_none() {
        direct_io(subject, findings.of(Check::DirectIo));
    }
    if let Some(fsync_us) = disk.fsync_us {
        fsync(subject, fsync_us, findings.of(Check::Fsync));
    }
}

fn kernel(subject: &Subject, mut out: Reporter<'_>) {
    let Some(release) = &subject.facts.kernel else { return };
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse().ok());
    if numbers.next().zip(numbers.next()).is_some_and(|version| version < (KERNEL_MAJOR, KERNEL_MINOR)) {
        let problem = "The kernel is older than Linux 6.1, which a node needs for io_uring.";
        out.add(Warning, problem, "Upgrade the kernel. Until then a node uses epoll, which is safe but slower.")
            .on(subject, format!("Linux {release}"));
    }
}

fn io_uring(subject: &Subject, mut out: Reporter<'_>) {
    let fallback_reason = subject.facts.node.as_ref().and_then(|node| node.fallback_reason.as_ref());
    if subject.has_chosen_epoll() {
        let remedy = "Unless that is intended, restart the node without `--io-backend epoll`.";
        let other =
            subject.facts.io_uring_error.as_ref().map_or("works".to_owned(), |e| format!("is unavailable: {e}"));
        out.add(Note, "A node is configured to use epoll, which is slower than io_uring.", remedy)
            .on(subject, format!("io_uring {other}"));
    } else if let Some(error) = &subject.facts.io_uring_error {
        let remedy = "Use Linux 6.1 or newer with `sysctl kernel.io_uring_disabled=0`. In a container, allow \
                      io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile.";
        out.add(Warning, "io_uring is unavailable, so a node uses epoll, which is slower.", remedy).on(subject, error);
    } else if let Some(reason) = fallback_reason {
        let remedy = "Raise `ulimit -l` (systemd: LimitMEMLOCK=infinity), and restart the node. All nodes of one user \
                      on a machine share that limit.";
        out.add(locked_memory_severity(subject), "A node has fallen back to epoll, which is slower.", remedy)
            .on(subject, reason);
    }
}

/// Several nodes on a laptop exceed the default limit together, which is no reason for alarm.
fn locked_memory_severity(subject: &Subject) -> super::Severity {
    let is_default = subject.facts.limits.locked_bytes.is_some_and(|bytes| bytes >= DEFAULT_LOCKED_BYTES);
    if subject.is_trial && is_default { Note } else { Warning }
}

fn locked_memory(subject: &Subject, mut out: Reporter<'_>) {
    let cores = subject.facts.node.as_ref().map_or(subject.stores(), |node| node.cores);
    let needed = memlock_bytes_needed(cores);
    if let Some(limit) = subject.facts.limits.locked_bytes.filter(|&limit| limit < needed)
        && !subject.has_chosen_epoll()
    {
        let problem = "The limit on locked memory is too low for io_uring, which needs 96 KiB per core.";
        let remedy = "Raise `ulimit -l` to 1 MiB per core (systemd: LimitMEMLOCK=infinity; Docker: --ulimit \
                      memlock=-1) before the node starts.";
        let observed = format!("{} for {}", ByteSize(limit), count(cores as usize, "core"));
        out.add(locked_memory_severity(subject), problem, remedy).on(subject, observed);
    }
}

fn open_files(subject: &Subject, mut out: Reporter<'_>) {
    let Some(limit) = subject.facts.limits.open_files else { return };
    let remedy = "Raise the hard limit, `ulimit -Hn`, to 16,000 per store (systemd: LimitNOFILE; Docker: --ulimit \
                  nofile) before the node starts.";
    if limit < subject.stores().saturating_mul(OPEN_FILES_PER_STORE_MIN).max(OPEN_FILES_MIN) {
        out.add(Warning, "The limit on open files is low, so a node accepts few clients.", remedy)
            .on(subject, format!("{limit} files for {}", count(subject.stores() as usize, "store")));
    }
    if let Some(used) = subject.facts.limits.open_files_used.filter(|&used| used > limit / 4 * 3) {
        out.add(Warning, "Over 75% of the allowed files are open, so a node may refuse new clients.", remedy)
            .on(subject, format!("{used} of {limit} files"));
    }
}

fn size_limits(subject: &Subject, mut out: Reporter<'_>) {
    let limits = &subject.facts.limits;
    if let Some(bytes) = limits.file_bytes.filter(|&bytes| bytes < 4 * GIB) {
        let problem = "The size of a file is limited. A store fails if a WAL segment or a table exceeds the limit.";
        let remedy = "Set `ulimit -f unlimited` (systemd: LimitFSIZE=infinity) before the node starts.";
        out.add(if bytes < STORE_DISK_BYTES { Error } else { Warning }, problem, remedy).on(subject, ByteSize(bytes));
    }
    if let Some(bytes) = limits.address_space_bytes.filter(|&bytes| bytes / 2 < subject.memory_bytes()) {
        let problem = "The address space is limited. The memory budget ignores this limit, and a node aborts at it.";
        let remedy = "Set `ulimit -v unlimited` and `ulimit -d unlimited`. Limit a node with --memory or a cgroup.";
        out.add(Warning, problem, remedy).on(subject, ByteSize(bytes));
    }
}

fn memory(subject: &Subject, mut out: Reporter<'_>) {
    let memory = &subject.facts.memory;
    let node = &subject.facts.node;
    let bytes = subject.memory_bytes();
    let source = if memory.cgroup_limit_bytes.is_some() { "the cgroup's limit" } else { "the RAM" };
    let size = format!("{source} is {}", ByteSize(bytes));
    // A new node adapts its number of stores to the memory.
    let stores = node.as_ref().map_or(1, |node| node.stores);
    if node.is_none() && bytes < MEMORY_BYTES_MIN {
        let remedy = "Give the container or the machine at least 512 MiB.";
        out.add(Error, "The memory is too small for a node to start.", remedy).on(subject, &size);
    } else if bytes < stores.saturating_add(1).saturating_mul(STORE_MEMORY_BYTES) {
        let remedy = "Give the container or the machine 256 MiB, plus 256 MiB per store.";
        out.add(Warning, "The memory is small, so caches are tiny and large values are slow.", remedy)
            .on(subject, format!("{size}, for {}", count(stores as usize, "store")));
    }
    if memory.spare_bytes.is_some_and(|spare| spare < 0) {
        let remedy = "Add memory, stop other programs, or give each node on the machine its own --memory.";
        out.add(Warning, "Less than 10% of the memory is available, so a node shrinks its caches.", remedy)
            .on(subject, &size);
    }
    if let Some(swapped) = memory.swapped_bytes.filter(|&swapped| swapped > 64 * MIB) {
        let remedy = "Lower the node's --memory, or turn swapping off for it (systemd: MemorySwapMax=0).";
        out.add(Warning, "A node is partly in swap space, which stalls its stores.", remedy)
            .on(subject, format!("{} swapped", ByteSize(swapped)));
    }
}

fn cpu(subject: &Subject, mut out: Reporter<'_>) {
    if let (Some(node), Some(cpus)) = (&subject.facts.node, subject.facts.cpus)
        && node.cores > cpus
    {
        let problem = "A node has more core threads than CPUs, so its stores wait for each other.";
        out.add(Warning, problem, "Restart the node without --cores, or raise its CPU quota.")
            .on(subject, format!("{} threads on {}", node.cores, count(cpus as usize, "CPU")));
    }
}

fn clock(subject: &Subject, mut out: Reporter<'_>) {
    let clock = &subject.facts.clock;
    if clock.wall_ms < WALL_MS_MIN {
        let problem = "The clock is not set. Keys with a TTL expire when it is set later.";
        out.add(Warning, problem, super::clocks::SYNCHRONIZE).on(subject, "the date is before 2025");
    } else if clock.is_synchronized == Some(false) && !subject.is_only_machine {
        let problem = "The clock is not known to be synchronized, so it may drift from those of other machines.";
        out.add(Note, problem, super::clocks::SYNCHRONIZE).on(subject, "the kernel reports no synchronization");
    }
    if let Some(source @ ("hpet" | "acpi_pm" | "jiffies" | "refined-jiffies")) = clock.source.as_deref() {
        let remedy = "See in `dmesg` why the kernel does not use tsc or kvm-clock, and correct that.";
        out.add(Warning, "The clock source is slow or coarse, and a store reads it very often.", remedy)
            .on(subject, source);
    }
}

fn data_dir(subject: &Subject, mut out: Reporter<'_>) {
    let disk = &subject.facts.disk;
    if let Some(error) = &disk.error {
        let remedy = "Give --data-dir a directory that the node's user can write, and run kvctl as that user.";
        out.add(Error, "The data directory cannot be written.", remedy).on(subject, format!("{}: {error}", disk.path));
    }
}

fn disk_space(subject: &Subject, mut out: Reporter<'_>) {
    let disk = &subject.facts.disk;
    let remedy = "Free some space, or enlarge the disk. `kvctl disk` shows what holds the space of a node.";
    if let Some((free, total)) = disk.free_bytes.zip(disk.total_bytes) {
        let observed = format!("{} of {} free", ByteSize(free), ByteSize(total));
        // A tenth of a large disk is plenty for a node with little data.
        let is_low = free < GIB.min(total / 2) || (free < total / 10 && free < subject.data_bytes.max(4 * GIB));
        // The reserve of a small disk is a quarter of it. Even the smallest WAL needs 8 MiB.
        let store_bytes = (total / 4 / subject.stores().max(1)).clamp(8 << 20, STORE_DISK_BYTES);
        if free < subject.stores().saturating_mul(store_bytes) {
            out.add(Error, "The disk is almost full. A store without space refuses writes.", remedy)
                .on(subject, observed);
        } else if is_low {
            out.add(Warning, "The disk has little free space, and compaction needs some.", remedy)
                .on(subject, observed);
        }
    }
    if let Some(inodes) = disk.free_inodes.filter(|&inodes| inodes < 1_000) {
        let remedy = "Delete unused small files on this file system, or enlarge it.";
        out.add(Warning, "The file system is running out of inodes, and each table needs one.", remedy)
            .on(subject, format!("{inodes} inodes free"));
    }
}

fn file_system(subject: &Subject, mut out: Reporter<'_>) {
    let kind = subject.facts.disk.file_system.as_deref().unwrap_or_default();
    let (severity, problem) = match kind {
        "tmpfs" | "ramfs" => (Warning, "The data directory is in memory, so a reboot loses acknowledged writes."),
        "nfs" | "smb" | "9p" | "ceph" | "fuse" => {
            (Warning, "The data directory is on a network or FUSE file system, where fsync and locks may not hold.")
        }
        "zfs" | "bcachefs" => (Warning, "The file system is copy-on-write, so a store can stop when it is full."),
        "btrfs" => (Note, "The file system is copy-on-write. If it has snapshots, a store can stop when it is full."),
        "overlay" => (Note, "The data directory is in a container's own layer, and is deleted with the container."),
        _ => return,
    };
    out.add(severity, problem, "Give --data-dir a directory or a volume on a local disk with ext4 or XFS.")
        .on(subject, format!("{} is on {kind}", subject.facts.disk.path));
}

fn direct_io(subject: &Subject, mut out: Reporter<'_>) {
    let disk = &subject.facts.disk;
    if !disk.direct_io {
        let problem = "The file system lacks O_DIRECT, so writes are slower and the page cache holds data twice.";
        out.add(Warning, problem, "Give --data-dir a directory on a local disk with ext4 or XFS.")
            .on(subject, format!("{} is on {}", disk.path, disk.file_system.as_deref().unwrap_or("an unknown type")));
    }
}

fn fsync(subject: &Subject, fsync_us: u64, mut out: Reporter<'_>) {
    if fsync_us > FSYNC_NOTE_US {
        let severity = if fsync_us > FSYNC_WARNING_US { Warning } else { Note };
        let remedy = "Use an SSD or a volume with more IOPS, and keep other busy programs off the disk.";
        out.add(severity, "The disk syncs slowly, and every write waits for a sync.", remedy)
            .on(subject, format!("the median is about {} ms", fsync_us / 1_000));
    }
}
