//! One store's part of the lease that allows one rolling restart at a time.
//!
//! A restart takes the lease at the stores of the meta group. Each store keeps it in memory only: a newcomer needs the
//! consent of every store that answers, so a store that has restarted and forgotten the holder does no harm.
//!
//! # Invariants
//!
//! - The holder changes only after a release or an expiry. A refusal changes nothing.
//! - The lease ends at most `TTL_MS_MAX` after its holder's last request.

/// A holder that has died blocks the others for at most this time, whatever it has asked for.
const TTL_MS_MAX: u64 = 3_600_000;

/// The answer to [`RestartLease::request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// The lease had no holder.
    New,
    /// The caller was the holder already.
    Renewed,
    /// Another holder has the lease.
    Refused,
}

/// The holder of the lease, and its end.
#[derive(Debug, Default)]
pub struct RestartLease {
    holder: u64,
    /// Boot ns.
    end_ns: u64,
}

impl RestartLease {
    /// Gives the lease to `holder` until `ttl_ms` after `now_ns`, unless another one has it. A TTL of 0 releases it.
    pub fn request(&mut self, holder: u64, ttl_ms: u64, now_ns: u64) -> Grant {
        let is_held = now_ns < self.end_ns;
        // This also refuses a release: a run that has lost the lease must not free that of its successor.
        if is_held && self.holder != holder {
            return Grant::Refused;
        }
        self.holder = holder;
        self.end_ns = now_ns + ttl_ms.min(TTL_MS_MAX) * 1_000_000;
        debug_assert!(self.end_ns - now_ns <= TTL_MS_MAX * 1_000_000, "a dead holder must not block others for good");
        if is_held { Grant::Renewed } else { Grant::New }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_holder_gets_the_lease_only_after_its_release_or_expiry() {
        let mut lease = RestartLease::default();
        let mut request = |holder, ttl_ms, now_ms: u64| lease.request(holder, ttl_ms, now_ms * 1_000_000);
        assert_eq!(request(1, 10, 0), Grant::New);
        assert_eq!(request(2, 0, 1), Grant::Refused);
        assert_eq!(request(1, 10, 9), Grant::Renewed);
        assert_eq!(request(2, 10, 18), Grant::Refused);
        assert_eq!(request(2, 10, 19), Grant::New);
        assert_eq!(request(2, 0, 20), Grant::Renewed);
        assert_eq!(request(3, u64::MAX, 20), Grant::New);
        assert_eq!(request(1, 10, 20 + TTL_MS_MAX), Grant::New);
    }
}
