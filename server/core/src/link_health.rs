//! The one answer to the question whether a store can reach another store.

/// Initial reconnect backoff, ns. It doubles with each failure.
const RETRY_MIN_NS: u64 = 20_000_000;
/// Maximum reconnect backoff, ns.
const RETRY_MAX_NS: u64 = 500_000_000;

/// Returns the jittered exponential backoff of a link that has closed after `failures` earlier failures in a row.
pub fn reconnect_delay_ns(failures: u32, random: u64) -> u64 {
    let wait_ns = (RETRY_MIN_NS << failures.min(5)).min(RETRY_MAX_NS);
    wait_ns / 2 + random % (wait_ns / 2)
}

/// The state of the links from this store to another store. A wrong state delays work, but never makes it unsafe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkHealth {
    /// The links are established, and nothing suggests that they lose data.
    Up,
    /// The links have not been needed yet, or are connecting for the first time. A message waits for them.
    Untried,
    /// The append link takes messages, but one of the links may not deliver them.
    Suspect,
    /// The append link cannot connect, or the store is no member.
    Down,
}

impl LinkHealth {
    /// Returns whether a sender can expect its message to arrive. Otherwise it should prefer another store.
    #[inline]
    pub fn is_usable(self) -> bool {
        matches!(self, LinkHealth::Up | LinkHealth::Untried)
    }
}
