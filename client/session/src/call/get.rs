//! Single gets: their compact form, and the policy that keeps the client and the stores busy at the same time.

use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::client::ReadLevel;

/// A key of up to this size needs no allocation.
const INLINE_BYTES_MAX: usize = 32;
/// The number of reads from which a request of their own is worth its fixed cost, while the store works on another.
pub(crate) const PIPELINED_READS_MIN: usize = 80;
/// The number of requests among which very many callers are divided. A shard's window admits no more.
const PIPELINE_DEPTH: usize = 4;
/// A pipeline gets more than two requests only if each still has this number of reads.
const DEEP_PIPELINE_READS_MIN: usize = 256;

/// The compact form of a [`Call`](crate::Call) that reads the value of one key.
#[derive(Debug)]
pub struct GetCall {
    /// The keyspace to read from.
    pub keyspace: KeyspaceId,
    /// The key, 1 to 65,535 bytes.
    pub key: ReadKey,
    /// The kind of keyspace, and the consistency of the read.
    pub mode: GetMode,
    /// See [`Call::timeout_ms`](crate::Call::timeout_ms).
    pub timeout_ms: Option<u64>,
}

/// The call for which a [`GetCall`] stands.
#[derive(Clone, Copy, Debug)]
pub enum GetMode {
    /// A [`Command::Get`](crate::Command::Get), with its [level](crate::Call::level).
    Strong(Option<ReadLevel>),
    /// An [`EventualOp::LastWrite`](crate::EventualOp::LastWrite) that any replica may coordinate.
    LastWrite {
        /// R. `None` selects the keyspace's default.
        quorum: Option<u8>,
    },
}

/// The key of a single get. A short key can be stored inline.
#[derive(Clone, Debug)]
pub struct ReadKey(Repr);

#[derive(Clone, Debug)]
enum Repr {
    Inline { len: u32, bytes: [u8; INLINE_BYTES_MAX] },
    Shared(Bytes),
}

impl ReadKey {
    /// Copies `key`, or returns `None` if that would need an allocation.
    #[inline]
    pub fn inline(key: &[u8]) -> Option<ReadKey> {
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes.get_mut(..key.len())?.copy_from_slice(key);
        Some(ReadKey(Repr::Inline { len: key.len() as u32, bytes }))
    }
}

impl From<Bytes> for ReadKey {
    #[inline]
    fn from(key: Bytes) -> ReadKey {
        ReadKey(Repr::Shared(key))
    }
}

impl std::ops::Deref for ReadKey {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => &bytes[..*len as usize],
            Repr::Shared(key) => key,
        }
    }
}

impl PartialEq for ReadKey {
    fn eq(&self, other: &ReadKey) -> bool {
        self[..] == other[..]
    }
}

impl Eq for ReadKey {}

/// The number of a session's single gets, by their state.
#[derive(Debug, Default)]
pub(crate) struct GetCounts {
    pub pending: usize,
    /// Gets that have a result which the driver has not collected.
    pub done: usize,
}

impl GetCounts {
    /// Returns how many results the driver should deliver only after its next send. It has `new_calls` to submit.
    ///
    /// A caller that gets a result often calls again at once. If nearly all callers share one request, the client and
    /// the store alternate. The next request therefore gets half of the callers, and the others run while the store
    /// works on it.
    pub fn results_to_defer(&self, new_calls: usize) -> usize {
        self.second_half(new_calls).max(self.excess_results(new_calls))
    }

    /// Returns the number of results whose callers would exceed the next request's share of the pipeline.
    ///
    /// With only two requests, any delay of one side, such as a commit or a flush, leaves the other side idle.
    pub fn excess_results(&self, new_calls: usize) -> usize {
        let in_client = self.done + new_calls;
        let share = ((self.pending + in_client) / PIPELINE_DEPTH).max(DEEP_PIPELINE_READS_MIN);
        let excess = in_client.saturating_sub(share).min(self.done);
        if excess >= PIPELINED_READS_MIN { excess } else { 0 }
    }

    fn second_half(&self, new_calls: usize) -> usize {
        let in_client = self.done + new_calls;
        let stores_have_work = 2 * self.pending >= in_client;
        if stores_have_work || in_client < 2 * PIPELINED_READS_MIN {
            return 0;
        }
        self.done.min((in_client - self.pending) / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_keys_are_inline() {
        for len in 0..=INLINE_BYTES_MAX + 1 {
            let key = Bytes::from_iter(1..=len as u8);
            assert_eq!(ReadKey::inline(&key), (len <= INLINE_BYTES_MAX).then(|| key.clone().into()));
        }
    }

    #[test]
    fn next_request_gets_a_quarter_of_very_many_callers() {
        let deferred = |pending, done, new_calls| GetCounts { pending, done }.results_to_defer(new_calls);
        assert_eq!([deferred(0, 1_024, 0), deferred(512, 512, 0), deferred(0, 4_000, 0)], [768, 256, 3_000]);
        assert_eq!(deferred(512, 200, 312), 200, "the new calls fill the request");
        assert_eq!(deferred(724, 300, 0), 0, "a small rest is not worth a request");
    }

    #[test]
    fn next_request_gets_half_of_many_callers() {
        let deferred = |pending, done, new_calls| GetCounts { pending, done }.results_to_defer(new_calls);
        assert_eq!([deferred(0, 512, 0), deferred(12, 500, 0), deferred(0, 256, 256)], [256, 244, 256]);
        assert_eq!([deferred(0, 1, 0), deferred(0, 128, 0), deferred(256, 256, 0), deferred(0, 0, 512)], [0; 4]);
    }
}
