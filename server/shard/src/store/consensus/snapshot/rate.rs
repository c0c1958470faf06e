//! The rate limit of replica moves: a token bucket that all incoming moves of a store share.

use ringkv_wire::msg::snapshot::CHUNK_BYTES_MAX;

/// The bucket holds the tokens of this much time, so that a late event loop loses none, in seconds.
const BURST_S: f64 = 0.05;
/// A chunk takes at most 1/8 s at the current rate, so that a slow move makes steady progress.
const CHUNKS_PER_S_MIN: u64 = 8;
/// Minimum size of a chunk. It is one disk page.
const CHUNK_BYTES_MIN: u64 = 4096;
/// Maximum factor by which a move may exceed the rate limit.
const SPEEDUP_MAX: u64 = 1 << 20;

/// A token bucket in which a request may overdraw the balance. The next request then waits until it is repaid.
#[derive(Default)]
pub(super) struct TokenBucket {
    balance_bytes: f64,
    refilled_ns: u64,
}

impl TokenBucket {
    /// Takes `bytes` tokens if the balance is not negative. `bytes_per_s` must not be 0.
    ///
    /// # Errors
    /// Otherwise returns the time at which to try again, boot ns.
    pub(super) fn take(&mut self, now_ns: u64, bytes_per_s: u64, bytes: f64) -> Result<(), u64> {
        let rate = bytes_per_s as f64;
        let elapsed_ns = now_ns.saturating_sub(self.refilled_ns);
        self.balance_bytes = (self.balance_bytes + rate * elapsed_ns as f64 / 1e9).min(rate * BURST_S);
        self.refilled_ns = now_ns;
        if self.balance_bytes < 0.0 {
            return Err(now_ns.saturating_add((-self.balance_bytes / rate * 1e9) as u64).saturating_add(1));
        }
        self.balance_bytes -= bytes;
        Ok(())
    }
}

/// Returns the size of the chunks to request at `bytes_per_s`, in bytes.
pub(super) fn chunk_bytes(bytes_per_s: u64) -> u64 {
    (bytes_per_s / CHUNKS_PER_S_MIN / CHUNK_BYTES_MIN * CHUNK_BYTES_MIN).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX as u64)
}

/// One round of a catch-up, which is the transfer of one snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// Size of the tables that the receiver lacked when the round began.
    pub(super) bytes: u64,
    /// Factor by which the round may exceed the rate limit.
    pub(super) speedup: u64,
}

impl Round {
    /// Returns a round of `bytes` that follows the installed round `previous`.
    ///
    /// A round carries the writes made during the previous one. If they exceed half of the previous round, the rate
    /// doubles. The move would never end at a rate below the write rate.
    pub(super) fn after(previous: Option<Round>, bytes: u64) -> Round {
        let speedup = previous.map_or(1, |round| round.speedup << u32::from(bytes > round.bytes / 2));
        Round { bytes, speedup: speedup.min(SPEEDUP_MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_grants_the_rate_and_saves_no_idle_time() {
        for rate in [1 << 10, 64 << 10, 64 << 20] {
            let mut bucket = TokenBucket::default();
            let chunk = chunk_bytes(rate);
            let mut now_ns = 3_600_000_000_000;
            let mut taken = 0;
            while now_ns < 3_700_000_000_000 {
                match bucket.take(now_ns, rate, chunk as f64) {
                    Ok(()) => taken += chunk,
                    Err(retry_ns) => now_ns = retry_ns,
                }
            }
            assert!((100 * rate..=100 * rate + rate / 20 + chunk).contains(&taken), "{taken} bytes at {rate}");
        }
    }

    #[test]
    fn a_higher_rate_applies_to_an_existing_debt() {
        let mut bucket = TokenBucket::default();
        assert_eq!((bucket.take(0, 1, 4096.0), bucket.take(1_000_000, 64 << 20, 1.0)), (Ok(()), Ok(())));
    }

    #[test]
    fn rate_doubles_until_the_rounds_shrink() {
        let mut round = None;
        let speedups = [1000, 3000, 4000, 2000, 900, 800].map(|bytes| {
            let next = Round::after(round, bytes);
            round.insert(next).speedup
        });
        assert_eq!(speedups, [1, 2, 4, 4, 4, 8]);
    }
}
