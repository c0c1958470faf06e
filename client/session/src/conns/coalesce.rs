//! Request coalescing: Nagle's algorithm (RFC 896) applied to requests.
//!
//! Each request costs the client and the store a system call and a wake-up, which is as much as the cost of dozens of
//! keys. Sending keys one by one would saturate both CPUs far below their peak throughput. Under load, new keys are
//! therefore held until the newest request on the connection gets a reply, and are then sent together.

/// Keys are not delayed while fewer than this number are in flight, so a light load sees no added latency.
const IN_FLIGHT_KEYS_MIN: usize = 8;
/// A shard with at least this number of queued keys sends them without delay.
const FULL_BATCH_KEYS: usize = 64;
/// Maximum time that reads are held after the newest request was sent. The store may be distant, or waiting for its
/// disk.
const READ_DELAY_MAX_NS: u64 = 250_000;
/// The same limit for writes. It is about the Raft commit latency of a busy store.
const WRITE_DELAY_MAX_NS: u64 = 2_000_000;

/// Coalescing state for either the reads or the writes of one connection.
#[derive(Debug)]
pub(crate) struct Coalescer {
    max_delay_ns: u64,
    /// The ID and send time (ns) of the newest request. Cleared when any part of that request finishes.
    newest: Option<(u64, u64)>,
    in_flight_keys: usize,
}

impl Coalescer {
    pub const READS: Coalescer = Coalescer { max_delay_ns: READ_DELAY_MAX_NS, newest: None, in_flight_keys: 0 };
    pub const WRITES: Coalescer = Coalescer { max_delay_ns: WRITE_DELAY_MAX_NS, ..Coalescer::READS };

    /// Returns the number of keys that were sent and have no reply yet.
    pub fn in_flight_keys(&self) -> usize {
        self.in_flight_keys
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

    /// Returns the time until which a shard's `queued` keys should be held, or `None` to send them now.
    ///
    /// Keys are never held in the poll that sent the newest request, because they can share its system call.
    pub fn delay_until_ns(&self, now_ns: u64, queued: usize) -> Option<u64> {
        let (_, sent_ns) = self.newest?;
        let until_ns = sent_ns + self.max_delay_ns;
        let in_delay = sent_ns < now_ns && now_ns < until_ns;
        (in_delay && self.in_flight_keys >= IN_FLIGHT_KEYS_MIN && queued < FULL_BATCH_KEYS).then_some(until_ns)
    }
}
