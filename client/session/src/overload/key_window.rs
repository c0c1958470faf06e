//! The limit on the keys that one shard has in flight while its replies are slow.
//!
//! A call that was sent costs the network and the store their time, even after its caller has left. The first refusals
//! come only after about half a timeout, and by then the calls of several timeouts may have arrived. The window keeps
//! them in the client, where they can still be refused.

use std::collections::VecDeque;

/// A round trip is slow if it exceeds twice that of an idle connection by the horizon divided by this.
const SLOW_DIVISOR: u64 = 8;

/// Points in time are in boot ns.
#[derive(Debug, Default)]
pub(crate) struct KeyWindow {
    in_flight: usize,
    /// Half of the timeout of the last call that was sent.
    horizon_ns: u64,
    limited_until_ns: u64,
    /// The time and the keys of the replies within the horizon, the oldest first. It is empty without a limit.
    replies: VecDeque<(u64, usize)>,
    /// The sum of those keys.
    answered: usize,
}

impl KeyWindow {
    /// Returns the most keys for the next request. No more are in flight than the horizon has seen answered.
    ///
    /// The limit also holds while the session is overloaded, because its shards may share the bottleneck.
    #[inline]
    pub fn room(&mut self, now_ns: u64, overloaded_until_ns: u64) -> usize {
        self.limited_until_ns = self.limited_until_ns.max(overloaded_until_ns);
        if now_ns >= self.limited_until_ns {
            return usize::MAX;
        }
        self.forget_before(now_ns.saturating_sub(self.horizon_ns));
        self.answered.saturating_sub(self.in_flight) + 1
    }

    #[inline]
    pub fn on_sent(&mut self, keys: usize, timeout_ns: u64) {
        self.in_flight += keys;
        self.horizon_ns = timeout_ns / 2;
    }

    /// Records that `keys` have got a reply or were given up.
    #[inline]
    pub fn on_finished(&mut self, keys: usize) {
        self.in_flight -= keys;
    }

    /// Records that a store has served `keys`, and returns whether that was slow. `idle_ns` is the round trip of its
    /// connection without load.
    #[inline]
    pub fn on_served(&mut self, now_ns: u64, sent_ns: u64, idle_ns: u64, keys: usize) -> bool {
        let slow_ns = idle_ns.saturating_mul(2).saturating_add(self.horizon_ns / SLOW_DIVISOR);
        let is_slow = now_ns.saturating_sub(sent_ns) > slow_ns;
        if is_slow {
            self.limited_until_ns = self.limited_until_ns.max(now_ns.saturating_add(self.horizon_ns));
        }
        if now_ns < self.limited_until_ns {
            self.record(now_ns, keys);
        } else if self.answered > 0 {
            self.replies = VecDeque::new();
            self.answered = 0;
        }
        is_slow
    }

    #[cold]
    fn record(&mut self, now_ns: u64, keys: usize) {
        self.forget_before(now_ns.saturating_sub(self.horizon_ns));
        self.answered += keys;
        match self.replies.back_mut() {
            Some((at_ns, sum)) if now_ns.saturating_sub(*at_ns) < self.horizon_ns / SLOW_DIVISOR => *sum += keys,
            _ => self.replies.push_back((now_ns, keys)),
        }
    }

    fn forget_before(&mut self, since_ns: u64) {
        while let Some((_, keys)) = self.replies.pop_front_if(|(at_ns, _)| *at_ns < since_ns) {
            self.answered -= keys;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reply_limits_the_keys_in_flight_to_those_answered_within_the_horizon() {
        let mut window = KeyWindow::default();
        let mut exchange = |keys, sent_ns, now_ns| {
            window.on_sent(keys, 1_600);
            window.on_finished(keys);
            window.on_served(now_ns, sent_ns, 50, keys);
            window.room(now_ns, 0)
        };
        assert_eq!(exchange(5, 0, 200), usize::MAX, "a distant store");
        assert_eq!([exchange(10, 200, 500), exchange(11, 500, 600), exchange(22, 600, 1_350)], [11, 22, 34]);
        window.on_sent(40, 1_600);
        assert_eq!([window.room(1_350, 0), window.room(2_150, 0), window.room(2_150, 3_000)], [1, usize::MAX, 1]);
    }
}
