//! Request coalescing: Nagle's algorithm (RFC 896) applied to requests.
//!
//! Each request costs the client and the store a system call and a wake-up, which is as much as the cost of dozens of
//! keys. Sending keys one by one would saturate both CPUs far below their peak throughput. Under load, new keys are
//! therefore held until the newest request on the connection gets a reply, and are then sent together.
//!
//! That wait is limited by the *queueing delay*, by which the round trip exceeds that of an idle connection. It grows
//! when the client, the store or its disk is the bottleneck, and is 0 for a store that is only distant.

use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::status::Status;

/// A load is light below this number of keys in flight on the connection, and [`BUSY_REQUESTS_MIN`].
const BUSY_KEYS_MIN: usize = 8;
/// The number of the session's requests in flight. With many stores, each connection has only a few keys.
const BUSY_REQUESTS_MIN: usize = 16;
/// A shard with at least this number of queued keys sends them without delay.
const FULL_BATCH_KEYS: usize = 64;
/// Keys are held for at most this multiple of the queueing delay after the newest request was sent.
const HOLD_FACTOR: u64 = 4;
/// A store is *slow* if a read spends this multiple of its other time there, and remains so for this multiple of the
/// read. A second round trip for each cache miss then costs little.
const SLOW_FACTOR: u64 = 8;

/// Coalescing state for either the reads or the writes of one connection.
#[derive(Debug)]
pub(crate) struct Coalescer {
    /// Whether the time in the store counts. For a read it does not, so that a cache miss holds up no other key.
    counts_store_time: bool,
    /// The ID and send time (ns) of the newest request. Cleared when any part of that request finishes.
    newest: Option<(u64, u64)>,
    in_flight_keys: usize,
    /// The shortest round trip since the session had only one request in flight.
    idle_round_trip_ns: u64,
    queueing_ns: u64,
    slow_until_ns: u64,
}

impl Coalescer {
    pub const READS: Coalescer = Coalescer { counts_store_time: false, ..Coalescer::WRITES };
    pub const WRITES: Coalescer = Coalescer {
        counts_store_time: true,
        newest: None,
        in_flight_keys: 0,
        idle_round_trip_ns: u64::MAX,
        queueing_ns: 0,
        slow_until_ns: 0,
    };

    /// Returns the number of keys that were sent and have no reply yet.
    pub fn in_flight_keys(&self) -> usize {
        self.in_flight_keys
    }

    /// Returns the round trip without load, or `u64::MAX` before the first reply.
    pub fn idle_round_trip_ns(&self) -> u64 {
        self.idle_round_trip_ns
    }

    /// Returns whether a read has recently waited long in the store, as it does for a busy disk.
    pub fn is_store_slow(&self, now_ns: u64) -> bool {
        now_ns < self.slow_until_ns
    }

    /// Records that a request with `keys` keys was sent.
    pub fn on_sent(&mut self, now_ns: u64, request: u64, keys: usize) {
        self.newest = Some((request, now_ns));
        self.in_flight_keys += keys;
    }

    /// Records that `keys` keys of a request got a reply or were given up.
    pub fn on_finished(&mut self, request: u64, keys: usize) {
        self.in_flight_keys -= keys;
        self.newest.take_if(|(newest, _)| *newest == request);
    }

    /// Measures the last reply to a request. The session has `other_requests` in flight beside it.
    pub fn measure(&mut self, now_ns: u64, sent_ns: u64, header: &StatusHeader, other_requests: usize) {
        if header.status != Status::Ok {
            return;
        }
        let ignored_ns = if self.counts_store_time { 0 } else { u64::from(header.store_us) * 1_000 };
        let round_trip_ns = now_ns.saturating_sub(sent_ns);
        let sample_ns = round_trip_ns.saturating_sub(ignored_ns);
        if ignored_ns > SLOW_FACTOR * sample_ns {
            self.slow_until_ns = self.slow_until_ns.max(now_ns + SLOW_FACTOR * round_trip_ns);
        }
        // A lone request waits for no other, so it shows if the path has become longer.
        let idle_ns = if other_requests == 0 { sample_ns } else { self.idle_round_trip_ns.min(sample_ns) };
        self.idle_round_trip_ns = idle_ns;
        // Only a standing queue counts. One stall, or one wait for a lock, must not hold later keys for long.
        self.queueing_ns = (sample_ns - idle_ns).min(2 * self.queueing_ns + idle_ns);
    }

    /// Returns the time until which a shard's `queued` keys should be held, or `None` to send them now. The session has
    /// `requests` in flight.
    ///
    /// Keys are never held in the poll that sent the newest request, because they can share its system call.
    pub fn delay_until_ns(&self, now_ns: u64, queued: usize, requests: usize) -> Option<u64> {
        let (_, sent_ns) = self.newest?;
        let until_ns = sent_ns + HOLD_FACTOR * self.queueing_ns;
        let in_delay = sent_ns < now_ns && now_ns < until_ns;
        let is_busy = self.in_flight_keys >= BUSY_KEYS_MIN || requests >= BUSY_REQUESTS_MIN;
        (in_delay && is_busy && queued < FULL_BATCH_KEYS).then_some(until_ns)
    }
}
