//! The distribution of expiry times over the bytes of a table, from which compaction estimates the expired bytes.

use crate::key::NEVER_MS;
use ringkv_wire::splitmix::mix;

/// Number of quantiles that a table stores. An estimate is therefore a multiple of about 3% of the table.
pub const QUANTILES: usize = 32;
/// Number of samples at which the sampler discards half of them.
const SAMPLES_MAX: usize = 512;

/// Statistics about the entries of a table that have an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryStats {
    /// Number of expiring entries.
    pub entries: u64,
    /// Earliest expiry time, in milliseconds of log time (see [`crate::key`]).
    pub first_ms: u64,
    /// Latest expiry time, in milliseconds of log time.
    pub last_ms: u64,
    /// Element `i` estimates the log time at which `(i + 1) / 32` of the table's key and value bytes have expired. It
    /// is [`NEVER_MS`] if that share never expires.
    pub quantiles_ms: [u64; QUANTILES],
}

impl ExpiryStats {
    /// Estimates how many of a table's `bytes` have expired at `log_time_ms`. The result is 0 only if no entry has.
    pub fn expired_bytes(&self, bytes: u64, log_time_ms: u64) -> u64 {
        let passed = self.quantiles_ms.iter().filter(|at_ms| **at_ms <= log_time_ms).count() as u64;
        if self.first_ms > log_time_ms { 0 } else { (bytes.saturating_mul(passed) / QUANTILES as u64).max(1) }
    }

    /// Estimates the quantiles for a version 3 table of `table_entries` entries, which stores none. The estimate
    /// assumes entries of equal size and evenly spread expiry times.
    pub(super) fn interpolated_quantiles(&self, table_entries: u64) -> [u64; QUANTILES] {
        let span_ms = u128::from(self.last_ms.saturating_sub(self.first_ms));
        std::array::from_fn(|at| {
            let rank = (u128::from(table_entries) * (at as u128 + 1)).div_ceil(QUANTILES as u128).max(1);
            let entries = u128::from(self.entries);
            if rank > entries { NEVER_MS } else { self.first_ms + (span_ms * rank / entries) as u64 }
        })
    }
}

/// Samples the expiry times of a table's bytes in bounded memory, by stratified sampling.
///
/// The sampler takes one byte at a pseudo-random offset in each stride. A fixed offset could hit the same kind of entry
/// every time. The stride doubles as the table grows.
#[derive(Debug)]
pub(crate) struct ExpirySampler {
    samples_ms: Vec<u64>,
    stride_bytes: u64,
    seen_bytes: u64,
    next_sample_bytes: u64,
}

impl Default for ExpirySampler {
    fn default() -> ExpirySampler {
        ExpirySampler { samples_ms: Vec::new(), stride_bytes: 8, seen_bytes: 0, next_sample_bytes: 0 }
    }
}

impl ExpirySampler {
    /// Accounts for an entry of `bytes` that expires at `expiry_ms`, which may be [`NEVER_MS`].
    #[inline]
    pub fn add(&mut self, bytes: usize, expiry_ms: u64) {
        self.seen_bytes += bytes as u64;
        while self.next_sample_bytes < self.seen_bytes {
            self.take_sample(expiry_ms);
        }
    }

    #[cold]
    fn take_sample(&mut self, expiry_ms: u64) {
        self.samples_ms.push(expiry_ms);
        if self.samples_ms.len() == SAMPLES_MAX {
            let one_of_pair = |pair: usize| 2 * pair + (mix(self.stride_bytes + pair as u64) % 2) as usize;
            self.samples_ms = (0..SAMPLES_MAX / 2).map(|pair| self.samples_ms[one_of_pair(pair)]).collect();
            self.stride_bytes *= 2;
        }
        let start_bytes = self.samples_ms.len() as u64 * self.stride_bytes;
        self.next_sample_bytes = start_bytes + mix(start_bytes) % self.stride_bytes;
    }

    /// Returns the value for [`ExpiryStats::quantiles_ms`].
    pub fn quantiles_ms(&mut self) -> [u64; QUANTILES] {
        self.samples_ms.sort_unstable();
        let rank = |at: usize| (self.samples_ms.len() * (at + 1)).div_ceil(QUANTILES).saturating_sub(1);
        std::array::from_fn(|at| self.samples_ms.get(rank(at)).copied().unwrap_or(NEVER_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the estimated percentage that has expired at `log_time_ms`, for 64,000 entries that repeat `pattern`.
    fn expired_percent(pattern: &[(usize, u64)], log_time_ms: u64) -> u64 {
        let mut sampler = ExpirySampler::default();
        pattern.iter().cycle().take(64_000).for_each(|&(bytes, expiry_ms)| sampler.add(bytes, expiry_ms));
        let stats = ExpiryStats { entries: 1, first_ms: 10, last_ms: 10, quantiles_ms: sampler.quantiles_ms() };
        stats.expired_bytes(100, log_time_ms)
    }

    #[test]
    fn estimate_follows_bytes_for_any_mix_of_ttls() {
        let mixed = [(128, 10), (128, 1_000_000_000)];
        assert_eq!(expired_percent(&mixed, 9), 0);
        assert!((40..=60).contains(&expired_percent(&mixed, 10)), "half has a short TTL");
        assert_eq!(expired_percent(&mixed, 1_000_000_000), 100);
        let few_large = [(10, NEVER_MS), (10, NEVER_MS), (10, NEVER_MS), (10_000, 10)];
        assert!(expired_percent(&few_large, 10) >= 90);
        assert!(expired_percent(&[(10, 10), (10, 10), (10, 10), (10_000, NEVER_MS)], 10) <= 4);
    }

    #[test]
    fn version_3_statistics_are_interpolated() {
        let stats = ExpiryStats { entries: 64, first_ms: 100, last_ms: 200, quantiles_ms: [NEVER_MS; QUANTILES] };
        let stats = ExpiryStats { quantiles_ms: stats.interpolated_quantiles(128), ..stats };
        assert_eq!([99, 150, 200, 9_999].map(|at_ms| stats.expired_bytes(100, at_ms)), [0, 25, 50, 50]);
    }
}
