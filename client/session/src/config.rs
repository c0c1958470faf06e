//! Session configuration.

use crate::call::{Call, Command};
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClientId, ClusterId, Now};
use ringkv_wire::msg::client::ReadLevel;

/// The settings of a [`crate::Session`], fixed at creation.
#[derive(Clone, Debug)]
pub struct SessionConfig {
    /// Addresses of any nodes. The first seed that replies provides the cluster map. The session returns to the seeds
    /// whenever it has no open connection, or its stores have no newer map although it needs one.
    pub seeds: Vec<Address>,
    /// The cluster to which the seeds must belong. The default, zero, accepts the first cluster that replies.
    pub cluster: ClusterId,
    /// The first ID of this session in the stores' session tables. Must be 128 fresh random bits for each session.
    pub client: ClientId,
    /// Default timeout of a call in milliseconds, including retries.
    pub call_timeout_ms: u64,
    /// Milliseconds that the default timeout grows for each full MiB of values that a call writes.
    pub call_timeout_ms_per_mib: u64,
    /// Timeout of one attempt or one connect in milliseconds. Values above 1 hour are clamped.
    pub attempt_timeout_ms: u64,
    /// Maximum number of connections per store, 1 to 16.
    ///
    /// The session uses one connection until the store has `window_requests` requests or more than 1/16 of
    /// `window_bytes` in flight. The byte count includes the expected size of read replies.
    pub connections: usize,
    /// Maximum number of requests in flight per connection, 1 to 64. While the store reports slow progress, each idle
    /// shard may exceed this window and the next by one request, unless that starts with a value above 64 KiB.
    pub window_requests: usize,
    /// Maximum request bytes in flight per connection. The last request admitted may exceed this limit.
    pub window_bytes: usize,
    /// Maximum bytes held by pending calls of up to 16 KiB, counting keys, values and 128 bytes of overhead per key.
    /// Larger calls have their own limit, which is 4 times as high.
    ///
    /// A call that exceeds its limit fails with [`crate::Error::Overloaded`], unless it is the only one of its class.
    pub pending_bytes_max: usize,
    /// Whether all calls are [exempt](crate::Admission::Exempt) from overload control, as those of an operator's tool.
    pub is_patient: bool,
    /// Sustained retries per second, shared by all shards. Following a leader hint does not count as a retry.
    pub retries_per_s: u32,
    /// Default consistency level of reads.
    pub read_level: ReadLevel,
    /// The client's rack, or empty for none. Reads that a follower may serve prefer the replicas in this rack.
    pub rack: String,
}

impl SessionConfig {
    /// Creates a configuration with the default settings.
    pub fn new(seeds: Vec<Address>, client: ClientId) -> SessionConfig {
        SessionConfig {
            seeds,
            cluster: ClusterId::default(),
            client,
            call_timeout_ms: 10_000,
            // At 100 Mbit/s, 1 MiB takes 84 ms to the leader and to each of up to 4 followers.
            call_timeout_ms_per_mib: 420,
            attempt_timeout_ms: 1_000,
            connections: 4,
            window_requests: 64,
            window_bytes: 16 << 20,
            pending_bytes_max: 256 << 20,
            is_patient: false,
            retries_per_s: 500,
            read_level: ReadLevel::Linearizable,
            rack: String::new(),
        }
    }

    /// Returns the time that `call` may take, in milliseconds.
    #[inline]
    pub fn timeout_ms(&self, call: &Call) -> u64 {
        call.timeout_ms.unwrap_or_else(|| {
            let bytes = match &call.command {
                Command::Put { value, .. } => value.len(),
                Command::PutMany { pairs, .. } => pairs.iter().map(|(_, value)| value.len()).sum(),
                Command::Atomic { command, .. } => command.value_bytes(),
                Command::Transaction(transaction) => transaction.bytes(),
                Command::Eventual(call) => call.value_bytes(),
                Command::Query(query) => return self.call_timeout_ms.saturating_add(query.kind.wait_ms()),
                _ => 0,
            };
            self.call_timeout_ms.saturating_add(self.call_timeout_ms_per_mib.saturating_mul(bytes as u64 >> 20))
        })
    }

    /// Returns the timeout for a request header: the time until `deadline_ns`, from 1 ms up to the attempt timeout.
    pub(crate) fn remaining_ms(&self, now: Now, deadline_ns: u64) -> u32 {
        let left_ms = deadline_ns.saturating_sub(now.boot_ns).div_ceil(1_000_000);
        u32::try_from(left_ms.clamp(1, self.attempt_timeout_ms.max(1))).unwrap_or(u32::MAX)
    }
}
