//! Keys that come one by one gather behind a request that was just sent, until it is answered: Nagle's rule (RFC 896) for requests.
//!
//! A request costs both sides a system call and a wake-up, as much as dozens of keys do. Sent as they come, keys fill both sides'
//! processors at a tenth of what they can do, and nothing is left to catch up with after a hiccup.

/// While fewer keys than these are under way nothing gathers: a few callers wait for nobody.
const IN_FLIGHT_KEYS_MIN: usize = 8;
/// So many keys of one shard are worth a request at any time.
const FULL_BATCH_KEYS: usize = 64;
/// Reads gather behind a request for no longer, ns: its store may be far away, or wait for its disk.
const READ_DELAY_MAX_NS: u64 = 250_000;
/// Nor do writes, ns: about as long as a commit takes in a busy store.
const WRITE_DELAY_MAX_NS: u64 = 2_000_000;

/// The reads, or the writes, of one connection.
#[derive(Debug)]
pub(crate) struct Coalescer {
    max_delay_ns: u64,
    /// The newest request and when it was sent, ns, until some of it is answered.
    newest: Option<(u64, u64)>,
    /// Keys that were sent and are not answered.
    in_flight_keys: usize,
}

impl Coalescer {
    pub const READS: Coalescer = Coalescer { max_delay_ns: READ_DELAY_MAX_NS, newest: None, in_flight_keys: 0 };
    pub const WRITES: Coalescer = Coalescer { max_delay_ns: WRITE_DELAY_MAX_NS, ..Coalescer::READS };

    /// Keys that were sent and are not answered.
    pub fn in_flight_keys(&self) -> usize {
        self.in_flight_keys
    }

    /// A request of so many keys leaves.
    pub fn on_sent(&mut self, now_ns: u64, request: u64, keys: usize) {
        self.newest = Some((request, now_ns));
        self.in_flight_keys += keys;
    }

    /// So many keys of a request are answered, or given up.
    pub fn on_finished(&mut self, request: u64, keys: usize) {
        self.in_flight_keys -= keys;
        self.newest.take_if(|(newest, _)| *newest == request);
    }

    /// Until when, at the latest, `queued` keys of a shard wait for others, ns; none: they leave now, as all does beside a request of the
    /// same moment.
    pub fn delay_until_ns(&self, now_ns: u64, queued: usize) -> Option<u64> {
        let (_, sent_ns) = self.newest?;
        let until_ns = sent_ns + self.max_delay_ns;
        let in_delay = sent_ns < now_ns && now_ns < until_ns;
        (in_delay && self.in_flight_keys >= IN_FLIGHT_KEYS_MIN && queued < FULL_BATCH_KEYS).then_some(until_ns)
    }
}
