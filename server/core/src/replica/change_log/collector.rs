//! Builds the reply to a poll from consecutive change records.

use super::{CONTINUES, ChangeLog, HAS_TIME, RecordKey, VALUE_APART};
use ringkv_wire::msg::watch::{Change, Changes, PollReply};
use ringkv_wire::range::KeyRange;

/// A reply takes no further record once the records read so far cost this much. One record may add up to 17 MiB.
const REPLY_COST_BYTES: usize = 256 << 10;
/// The cost of a lookup, in addition to the bytes that it returns.
const LOOKUP_COST_BYTES: usize = 128;

/// Collects the changes of a key range. The caller looks up each [`Collector::next_key`] and passes the result to
/// [`Collector::push`], so the lookups may or may not wait for a disk.
#[derive(Debug)]
pub struct Collector {
    log: ChangeLog,
    range: KeyRange,
    from: u64,
    now_ms: u64,
    encoded: Vec<u8>,
    /// The point after the last record that was read completely.
    read: Point,
    /// The last such point that is not inside a command.
    whole: Point,
    /// The flags of the record `read.next`, while its last value is still to be read.
    awaits_value: Option<u8>,
    cost_bytes: usize,
    is_missing: bool,
}

#[derive(Clone, Copy, Debug)]
struct Point {
    next: u64,
    encoded_bytes: usize,
}

impl Collector {
    /// Starts at the record `from`, which must not be above `log.end`. TTLs are reported as of log time `now_ms`.
    pub fn new(log: ChangeLog, range: KeyRange, from: u64, now_ms: u64) -> Collector {
        let read = Point { next: from, encoded_bytes: 0 };
        let encoded = Vec::new();
        Collector {
            log,
            range,
            from,
            now_ms,
            encoded,
            read,
            whole: read,
            awaits_value: None,
            cost_bytes: 0,
            is_missing: false,
        }
    }

    /// Returns the key to look up in the keyspace of the change log, or `None` if the reply is complete.
    pub fn next_key(&self) -> Option<RecordKey> {
        if self.awaits_value.is_some() {
            return Some(self.log.value_key(self.read.next));
        }
        let goes_on = !self.is_missing && self.read.next < self.log.end && self.cost_bytes < REPLY_COST_BYTES;
        goes_on.then(|| self.log.record_key(self.read.next))
    }

    /// Takes the value of [`Collector::next_key`], or `None` if the tree has none.
    pub fn push(&mut self, stored: Option<&[u8]>) {
        self.cost_bytes += LOOKUP_COST_BYTES + stored.map_or(0, <[u8]>::len);
        match (self.awaits_value.take(), stored) {
            (Some(flags), Some(value)) => {
                self.encoded.extend_from_slice(value);
                self.end_record(flags);
            }
            (None, Some(record)) => self.is_missing = self.push_record(record).is_none(),
            (_, None) => self.is_missing = true,
        }
    }

    fn push_record(&mut self, record: &[u8]) -> Option<()> {
        let mut last_matches = false;
        let flags = for_each_change(record, self.now_ms, |change, value| {
            last_matches = self.range.contains(change.key);
            if last_matches {
                change.encode(&mut self.encoded);
                self.encoded.extend_from_slice(value);
            }
        })?;
        if last_matches && flags & VALUE_APART != 0 {
            self.awaits_value = Some(flags);
        } else {
            self.end_record(flags);
        }
        Some(())
    }

    fn end_record(&mut self, flags: u8) {
        self.read = Point { next: self.read.next + 1, encoded_bytes: self.encoded.len() };
        if flags & CONTINUES == 0 {
            self.whole = self.read;
        }
    }

    /// Returns a measure of the work done so far, in bytes.
    pub fn cost_bytes(&self) -> usize {
        self.cost_bytes
    }

    /// Returns the reply. It ends between two commands if it can, so that a client holds back at most one entry.
    pub fn finish(mut self) -> PollReply {
        let is_partial = self.whole.next == self.from && self.read.next > self.from;
        let end = if is_partial { self.read } else { self.whole };
        if self.is_missing && end.next == self.from {
            return PollReply::Compacted;
        }
        self.encoded.truncate(end.encoded_bytes);
        let setting = self.log.setting;
        let encoded = self.encoded.into();
        PollReply::Changes(Changes { setting, next: end.next, is_partial, encoded })
    }
}

/// Passes each key that `record` changes to `on_key`. Returns `false` if the record is malformed.
pub fn changed_keys(record: &[u8], mut on_key: impl FnMut(&[u8])) -> bool {
    for_each_change(record, 0, |change, _| on_key(change.key)).is_some()
}

/// Passes each change to `on_change`, with its TTL as of `now_ms`, and with its value if the record has that. Returns
/// the flags, unless the record is malformed.
fn for_each_change(record: &[u8], now_ms: u64, mut on_change: impl FnMut(Change<'_>, &[u8])) -> Option<u8> {
    let (&flags, mut rest) = record.split_first()?;
    let mut age_ms = 0;
    if flags & HAS_TIME != 0 {
        let (written_ms, changes) = rest.split_first_chunk()?;
        age_ms = now_ms.saturating_sub(u64::from_le_bytes(*written_ms));
        rest = changes;
    }
    while !rest.is_empty() {
        let change = Change::decode(&mut rest).ok()?;
        let is_apart = rest.is_empty() && flags & VALUE_APART != 0;
        let value = if is_apart { None } else { change.take_value(&mut rest).ok()? };
        let ttl_ms = change.ttl_ms.map(|ttl_ms| ttl_ms.saturating_sub(age_ms));
        on_change(Change { ttl_ms, ..change }, value.unwrap_or_default());
    }
    Some(flags)
}
