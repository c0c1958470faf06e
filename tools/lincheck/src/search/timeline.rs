//! The required operations that a search has not linearized yet, in time order.

/// A doubly linked list of calls and returns. Node 0 is the head, node `2i + 1` is the call of operation `i`, and node
/// `2i + 2` is its return.
pub(super) struct Timeline {
    next: Vec<u32>,
    prev: Vec<u32>,
    end: u32,
    returns: Vec<u64>,
    /// Bit set of the linearized operations.
    linearized: Vec<u64>,
    remaining: usize,
}

impl Timeline {
    /// Creates the timeline of operations with these (call, return) times.
    pub fn new(spans: impl Iterator<Item = (u64, u64)>) -> Timeline {
        let mut events = Vec::new();
        let mut returns = Vec::new();
        for (i, (call, ret)) in spans.enumerate() {
            assert!(call <= ret, "an operation returns before its call");
            events.push((call, false, 2 * i as u32 + 1));
            events.push((ret, true, 2 * i as u32 + 2));
            returns.push(ret);
        }
        // At equal times, calls sort before returns, which makes the operations concurrent.
        events.sort_unstable();
        let n = returns.len();
        let end = 2 * n as u32 + 1;
        let mut next = vec![end; 2 * n + 2];
        let mut prev = vec![0; 2 * n + 2];
        let mut last = 0;
        for &(_, _, node) in &events {
            next[last as usize] = node;
            prev[node as usize] = last;
            last = node;
        }
        next[last as usize] = end;
        prev[end as usize] = last;
        Timeline { next, prev, end, returns, linearized: vec![0; n.div_ceil(64)], remaining: n }
    }

    /// Returns the number of operations that are not linearized.
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Returns the operations that may be linearized next: those whose calls precede the first return in the list.
    pub fn available(&self) -> impl Iterator<Item = usize> + '_ {
        let mut at = 0u32;
        std::iter::from_fn(move || {
            at = self.next[at as usize];
            (at != self.end && at % 2 == 1).then(|| (at as usize - 1) / 2)
        })
    }

    /// Returns the earliest return time among the remaining operations.
    pub fn frontier(&self) -> u64 {
        let mut at = self.next[0];
        while at != self.end {
            if at.is_multiple_of(2) {
                return self.returns[(at as usize - 2) / 2];
            }
            at = self.next[at as usize];
        }
        u64::MAX
    }

    /// Marks operation `i` as linearized.
    pub fn remove(&mut self, i: usize) {
        for node in [2 * i + 1, 2 * i + 2] {
            let p = self.prev[node];
            let n = self.next[node];
            self.next[p as usize] = n;
            self.prev[n as usize] = p;
        }
        self.linearized[i / 64] |= 1 << (i % 64);
        self.remaining -= 1;
    }

    /// Undoes the latest [`Timeline::remove`] that is still in effect, which must be that of operation `i`.
    pub fn restore(&mut self, i: usize) {
        for node in [2 * i + 2, 2 * i + 1] {
            let p = self.prev[node];
            let n = self.next[node];
            self.next[p as usize] = node as u32;
            self.prev[n as usize] = node as u32;
        }
        self.linearized[i / 64] &= !(1 << (i % 64));
        self.remaining += 1;
    }

    /// Returns the set of linearized operations in a short form: the number of leading all-one words of the bit set,
    /// and the words after them without the trailing all-zero words.
    pub fn linearized(&self) -> (usize, &[u64]) {
        let first = self.linearized.iter().position(|&w| w != u64::MAX).unwrap_or(self.linearized.len());
        let last = self.linearized.iter().rposition(|&w| w != 0).map_or(first, |at| (at + 1).max(first));
        (first, &self.linearized[first..last])
    }
}
