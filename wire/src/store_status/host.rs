//! The facts about a machine and a process, which a node reports in the `host` field of each store's status.
//!
//! `kvctl doctor` checks them. A fact that cannot be found is `None`.

use super::nullable;
use serde::{Deserialize, Serialize};

/// Returns the limit on locked memory that `cores` cores need for io_uring, in bytes.
///
/// Recent kernels count the queues, which take 96 KiB per core. glommio refuses a limit below 512 KiB.
pub fn memlock_bytes_needed(cores: u64) -> u64 {
    cores.saturating_mul(96 << 10).max(512 << 10)
}

/// The facts about one process and its machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    /// The kernel's random ID of this boot. Processes with the same ID share a machine, even across containers.
    #[serde(deserialize_with = "nullable")]
    pub boot_id: Option<String>,
    /// The wall clock.
    pub clock: Clock,
    /// The CPUs that the process can keep busy, within its affinity mask and its cgroup's quota.
    #[serde(deserialize_with = "nullable")]
    pub cpus: Option<u64>,
    /// The file system of the data directory.
    pub disk: Disk,
    /// The reason why the process cannot use io_uring, if it cannot.
    #[serde(deserialize_with = "nullable")]
    pub io_uring_error: Option<String>,
    /// The kernel's release, as `uname -r` prints it.
    #[serde(deserialize_with = "nullable")]
    pub kernel: Option<String>,
    /// The resource limits.
    pub limits: Limits,
    /// The memory.
    pub memory: Memory,
    /// How the node runs. It is `None` if the process is not a node.
    #[serde(deserialize_with = "nullable")]
    pub node: Option<Node>,
}

/// How a node runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// The state of the certificates, if the node is secured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificates: Option<Certificates>,
    /// The number of core threads.
    pub cores: u64,
    /// The reason why the node has chosen epoll. It is `None` if the operator has.
    #[serde(deserialize_with = "nullable")]
    pub fallback_reason: Option<String>,
    /// `glommio`, or `epoll` if any core uses that.
    pub io_backend: String,
    /// Whether the node has begun to shut down.
    pub is_stopping: bool,
    /// The ringkv release, such as `0.2.0`.
    pub release: String,
    /// The number of stores.
    pub stores: u64,
}

/// The certificates of a secured node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// The coming expiries.
    pub expiries: Expiries,
    /// The subject of the certificate that ends at [`Expiries::certificate_s`].
    pub expiring: String,
    /// The reason why the node does not use the operator's current files, if it does not.
    pub refusal: Option<String>,
    /// Whether the node trusts a CA of the operator from which an evicted node has a certificate.
    pub is_exposed: bool,
    /// A credential that was written before this revision of the trust state pins a CA whose key an evicted node has.
    pub exposed_before: u64,
}

/// The coming expiries of a secured node, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiries {
    /// The end of the node's certificate, or of an intermediate certificate on which it depends.
    pub certificate_s: u64,
    /// The earliest end of a trusted CA.
    pub authority_s: u64,
    /// The earliest end of a valid token other than a join token.
    pub token_s: Option<u64>,
}

impl Expiries {
    /// The time before an expiry from which nodes and `kvctl doctor` warn of it.
    pub const WARNING_S: u64 = 7 * 86_400;
}

/// The soft resource limits of a process. A limit of `None` means that there is none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Limits {
    /// The lower of the limits on the address space (`ulimit -v`) and on the data segment (`ulimit -d`).
    #[serde(deserialize_with = "nullable")]
    pub address_space_bytes: Option<u64>,
    /// The largest file (`ulimit -f`).
    #[serde(deserialize_with = "nullable")]
    pub file_bytes: Option<u64>,
    /// The most locked memory (`ulimit -l`). `CAP_IPC_LOCK` lifts this limit.
    #[serde(deserialize_with = "nullable")]
    pub locked_bytes: Option<u64>,
    /// The most open files (`ulimit -n`).
    #[serde(deserialize_with = "nullable")]
    pub open_files: Option<u64>,
    /// The files that are open now, if that is known.
    #[serde(deserialize_with = "nullable")]
    pub open_files_used: Option<u64>,
}

/// The memory of a machine, as one process sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Memory {
    /// The limit of the process's cgroup, if that is below the size of the RAM.
    #[serde(deserialize_with = "nullable")]
    pub cgroup_limit_bytes: Option<u64>,
    /// The size of the RAM.
    pub ram_bytes: u64,
    /// The available memory beyond a reserve. It is negative if memory is low.
    #[serde(deserialize_with = "nullable")]
    pub spare_bytes: Option<i64>,
    /// The memory of the process that is in swap space.
    #[serde(deserialize_with = "nullable")]
    pub swapped_bytes: Option<u64>,
}

/// The file system of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Disk {
    /// Whether a file could be written and read with `O_DIRECT`.
    pub direct_io: bool,
    /// The reason why the directory cannot be examined or written.
    #[serde(deserialize_with = "nullable")]
    pub error: Option<String>,
    /// The type, such as `ext4`, `tmpfs` or `nfs`. An unknown type is its magic number in hexadecimal.
    #[serde(deserialize_with = "nullable")]
    pub file_system: Option<String>,
    /// The space that an unprivileged user can still fill.
    #[serde(deserialize_with = "nullable")]
    pub free_bytes: Option<u64>,
    /// The files that can still be created, if the file system limits their number.
    #[serde(deserialize_with = "nullable")]
    pub free_inodes: Option<u64>,
    /// The median time of a small durable write. A node leaves it out, because each store measures its WAL.
    #[serde(deserialize_with = "nullable")]
    pub fsync_us: Option<u64>,
    /// The directory.
    pub path: String,
    /// The size, if the file system has one.
    #[serde(deserialize_with = "nullable")]
    pub total_bytes: Option<u64>,
}

/// The wall clock of a machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Clock {
    /// Whether a daemon such as chrony has told the kernel that the clock is synchronized.
    #[serde(deserialize_with = "nullable")]
    pub is_synchronized: Option<bool>,
    /// The kernel's clock source, such as `tsc`.
    #[serde(deserialize_with = "nullable")]
    pub source: Option<String>,
    /// The time, in ms since 1970.
    pub wall_ms: u64,
}
