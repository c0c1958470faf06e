//! The interface through which a command reports warnings and progress to its caller.

/// Receives the warnings and the progress of a command.
///
/// Several tasks may call it at once, and as often as once per key, so its methods must be quick.
pub trait Reporter: Send + Sync {
    /// Reports a problem that does not stop the command. `message` has no prefix and no final line break.
    fn warn(&self, message: &str);

    /// Starts a phase of `total` items, and resets the count of finished items. An import has no phases.
    fn start_phase(&self, _phase: Phase, _total: u64) {}

    /// Adds to the count of finished items. The items of an import are the bytes of its input.
    fn advance(&self, _items: u64) {}

    /// Reports how many bytes a backup has read from the cluster so far.
    fn set_read_bytes(&self, _bytes: u64) {}
}

/// A long step of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Reads a cluster, and writes its backup. The items are shards.
    Backup,
    /// Reads a backup, and checks it against its manifest. The items are keys.
    Verify,
    /// Writes a backup to a cluster. The items are keys.
    Restore,
}

/// A reporter that discards everything.
pub(crate) struct Silent;

impl Reporter for Silent {
    fn warn(&self, _message: &str) {}
}
