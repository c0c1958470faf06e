//! The window of the scan pages and transactions on one connection.
//!
//! A store works on all of its transactions at once, so with too many, none ends in time. The window therefore follows
//! the store's recent replies. It doubles with each round trip, like TCP's slow start (RFC 5681 §3.1).

use std::collections::VecDeque;

/// This many queries may always be in flight.
const WINDOW_MIN: usize = 64;
/// With the parts of reads, this many stay below a store's limit.
pub(crate) const WINDOW_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct QueryWindow {
    /// The queries in flight, without long polls.
    pub in_flight: usize,
    /// The times of the latest replies, the newest first, boot ns.
    replies_ns: VecDeque<u64>,
}

impl QueryWindow {
    pub fn on_reply(&mut self, now_ns: u64) {
        self.replies_ns.truncate(WINDOW_MAX - WINDOW_MIN - 1);
        self.replies_ns.push_front(now_ns);
    }

    /// Returns whether any query may be sent.
    pub fn is_nearly_empty(&self) -> bool {
        self.in_flight < WINDOW_MIN
    }

    /// Returns whether the store has lately answered as many queries as are in flight, within half of the time that is
    /// left until `deadline_ns`.
    pub fn has_room(&self, now_ns: u64, deadline_ns: u64) -> bool {
        let since_ns = now_ns.saturating_sub(deadline_ns.saturating_sub(now_ns) / 2);
        self.is_nearly_empty()
            || self.replies_ns.get(self.in_flight - WINDOW_MIN).is_some_and(|&at_ns| at_ns >= since_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_grows_by_the_replies_within_half_of_the_time_left() {
        let mut window = QueryWindow::default();
        (0..2_000).for_each(|at_ns| window.on_reply(at_ns));
        let size = |deadline_ns| {
            let has_room = |&in_flight: &usize| {
                QueryWindow { in_flight, replies_ns: window.replies_ns.clone() }.has_room(2_000, deadline_ns)
            };
            (0..).take_while(has_room).count()
        };
        assert_eq!([2_000, 2_200, u64::MAX].map(size), [WINDOW_MIN, WINDOW_MIN + 100, WINDOW_MAX]);
    }
}
