//! Runtime detection of io_uring and resource limits. Features are tested by using them.

use std::io::ErrorKind;

/// The results of probing the machine.
#[derive(Clone, Debug)]
pub struct Probes {
    /// `Ok` if io_uring has the features that the glommio host needs (Linux 6.1), otherwise the OS error text.
    pub uring: Result<(), String>,
    /// Whether a file in the data directory could be written and read with `O_DIRECT`.
    pub direct_io: bool,
    /// The locked-memory limit in bytes, or `None` if there is no limit.
    pub lockable_bytes: Option<u64>,
}

impl Probes {
    /// Runs the probes. `direct_io` is the result of the storage engine's own probe of the data directory.
    pub fn run(direct_io: bool) -> Probes {
        Probes { uring: probe_uring(), direct_io, lockable_bytes: lockable_bytes() }
    }
}

impl std::fmt::Display for Probes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.uring {
            Ok(()) => write!(f, "io_uring yes")?,
            Err(e) => write!(f, "io_uring no ({e})")?,
        }
        write!(f, ", O_DIRECT {}", if self.direct_io { "yes" } else { "no" })?;
        match self.lockable_bytes {
            None => write!(f, ", locked memory unlimited"),
            Some(bytes) => write!(f, ", locked memory {} KiB", bytes >> 10),
        }
    }
}

/// Checks that io_uring works with `IORING_SETUP_SINGLE_ISSUER` and `IORING_SETUP_DEFER_TASKRUN`.
///
/// # Errors
/// Returns the text of the OS error if an io_uring instance cannot be created or used.
pub fn probe_uring() -> Result<(), String> {
    let probe = || {
        let uring = io_uring::IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(8);
        let uring: io_uring::IoUring = uring.map_err(|e| e.to_string())?;
        // A seccomp filter may allow `io_uring_setup` but deny `io_uring_enter`.
        match uring.submit() {
            Err(e) if !matches!(e.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => Err(e.to_string()),
            _ => Ok(()),
        }
    };
    // Probe on a separate thread. When the kernel later tears the instance down, it interrupts the thread that used it,
    // in the middle of any system call.
    let thread = std::thread::Builder::new().name("probe".to_owned()).spawn(probe).map_err(|e| e.to_string())?;
    thread.join().unwrap_or_else(|_| Err("the io_uring probe panicked".to_owned()))
}

/// Returns `RLIMIT_MEMLOCK` in bytes, or `None` if it is unlimited or the process has `CAP_IPC_LOCK`.
fn lockable_bytes() -> Option<u64> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current?;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = capabilities.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0);
    const CAP_IPC_LOCK: u32 = 14;
    (capabilities >> CAP_IPC_LOCK & 1 == 0).then_some(limit)
}
