//! Estimates the size of a client's next replies, so that flow control can count bytes before they exist.

use crate::limits::WINDOW_BYTES;

/// The estimate for a new client. It allows 4 values in flight, and small replies widen the window (slow start).
const INITIAL_BYTES: usize = WINDOW_BYTES / 4;
/// The estimate halves when this many smaller values arrive together.
const HALVING_VALUES: usize = 4;

/// A decaying maximum of the sizes of the values that a client has read.
#[derive(Clone, Copy, Debug)]
pub struct ValueSizes {
    estimate_bytes: usize,
    latest_bytes: usize,
}

impl Default for ValueSizes {
    fn default() -> ValueSizes {
        ValueSizes { estimate_bytes: INITIAL_BYTES, latest_bytes: 0 }
    }
}

impl ValueSizes {
    /// Records `values` values, of which the largest had `bytes` bytes.
    pub fn record(&mut self, values: usize, bytes: usize) {
        let decayed = self.estimate_bytes * HALVING_VALUES / (HALVING_VALUES + values);
        *self = ValueSizes { estimate_bytes: decayed.max(bytes).max(1), latest_bytes: bytes };
    }

    /// Returns a cautious estimate of the size of the next value. It is at least 1.
    pub fn estimate_bytes(self) -> usize {
        self.estimate_bytes
    }

    /// Returns the size that was recorded last, or 0 for a new client.
    pub fn latest_bytes(self) -> usize {
        self.latest_bytes
    }

    /// Returns the number of values that are expected to fit into [`WINDOW_BYTES`]. It is at least 1.
    pub fn window_values(self) -> usize {
        (WINDOW_BYTES / self.estimate_bytes).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_opens_in_a_few_round_trips_and_closes_at_once() {
        let mut sizes = ValueSizes::default();
        let windows = [(); 4].map(|()| {
            let values = sizes.window_values();
            sizes.record(values, 100);
            values
        });
        assert_eq!(windows, [4, 8, 24, 168]);
        assert!(sizes.window_values() > 1024);
        sizes.record(1, 16 << 20);
        assert_eq!(sizes.window_values(), 1);
    }
}
