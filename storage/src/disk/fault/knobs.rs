//! Fault types, and the settings that decide which operation gets which fault.

/// The kind of a disk operation, as passed to the latency model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpKind {
    /// `open`, including file creation.
    Open,
    /// `size`.
    Size,
    /// `read_at`.
    Read,
    /// `write_at`, and the first step of `write_durable`.
    Write,
    /// `sync`, and the second step of `write_durable` and `allocate`.
    Sync,
    /// The first step of `allocate`.
    Allocate,
    /// `sync_dir`.
    SyncDir,
    /// `create_dir`.
    CreateDir,
    /// `rename`.
    Rename,
    /// `remove` and `remove_dir`.
    Remove,
    /// `list`.
    List,
    /// `map`.
    Map,
}

/// A fault that affects one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A write stores a random subset of its sectors and fails with `EIO`.
    TornWrite,
    /// A write stores a prefix of its sectors and fails with `ShortWrite`.
    ShortWrite,
    /// A write stores nothing and reports success.
    LostWrite,
    /// A write goes to another offset in the same file and reports success.
    MisdirectedWrite,
    /// A write or an allocation stores nothing and fails with `NoSpace`.
    NoSpace,
    /// A sync does nothing and reports success. A later sync can still make the data durable.
    LostSync,
    /// A sync fails with `EIO` and marks the unsynced sectors clean. A random subset of them becomes durable, and no
    /// later sync writes the others.
    FailedSync,
    /// Before a read or map, one bit in its range flips permanently.
    BitFlip,
    /// A read or map returns bytes from another offset in the same file.
    MisdirectedRead,
    /// An operation of any kind does nothing and fails with `EIO`.
    Eio,
}

impl Fault {
    /// Returns true if this fault can affect an operation of `kind`.
    pub fn applies_to(self, kind: OpKind) -> bool {
        match self {
            Fault::TornWrite | Fault::ShortWrite | Fault::LostWrite | Fault::MisdirectedWrite => kind == OpKind::Write,
            Fault::NoSpace => matches!(kind, OpKind::Write | OpKind::Allocate),
            Fault::LostSync | Fault::FailedSync => kind == OpKind::Sync,
            Fault::BitFlip | Fault::MisdirectedRead => matches!(kind, OpKind::Read | OpKind::Map),
            Fault::Eio => true,
        }
    }
}

/// Rates of random faults.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Only paths that contain this string are affected. The empty string matches all paths.
    pub path: String,
    /// Each fault with its probability (0 to 1) per applicable operation. Faults are drawn in order until one occurs.
    pub rates: Vec<(Fault, f64)>,
}

/// A fault that occurs once, on a chosen operation.
#[derive(Clone, Debug)]
pub struct Injection {
    /// Only paths that contain this string are affected. The empty string matches all paths.
    pub path: String,
    /// Number of applicable operations to let through first.
    pub skip: u64,
    /// The fault to inject.
    pub fault: Fault,
}

/// The fault settings of a disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Knobs {
    pub(super) faults: Faults,
    pub(super) injections: Vec<Injection>,
    pub(super) capacity: Option<u64>,
    pub(super) size: Option<u64>,
}

impl Knobs {
    /// Picks the fault for an operation, if any. Injections take precedence over rates. `random` returns 64 random
    /// bits.
    pub(super) fn pick_fault(&mut self, kind: OpKind, path: &str, mut random: impl FnMut() -> u64) -> Option<Fault> {
        let mut due = None;
        for (at, injection) in self.injections.iter_mut().enumerate() {
            if !injection.fault.applies_to(kind) || !path.contains(&injection.path) {
                continue;
            }
            if injection.skip == 0 {
                due = due.or(Some(at));
            } else {
                injection.skip -= 1;
            }
        }
        if let Some(at) = due {
            return Some(self.injections.remove(at).fault);
        }
        if !path.contains(&self.faults.path) {
            return None;
        }
        let mut rates = self.faults.rates.iter().filter(|(fault, rate)| *rate > 0.0 && fault.applies_to(kind));
        // The top 53 random bits give a uniform `f64` in [0, 1).
        rates.find(|(_, rate)| (random() >> 11) as f64 / (1u64 << 53) as f64 <= *rate).map(|(fault, _)| *fault)
    }
}
