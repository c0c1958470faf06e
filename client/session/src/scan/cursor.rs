//! The position of a scan in one shard, with the rows that it has read ahead.

use super::Row;
use crate::scope::RingScope;
use crate::{Cause, Error, Failure, Outcome, Status};
use bytes::Bytes;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::scan::{SCAN_ROWS_MAX, ScanReply, ScanRequest, ScanRow};
use ringkv_wire::range::KeyRange;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

#[derive(Debug)]
pub(super) struct Cursor {
    pub shard: ShardId,
    /// The shard or its ancestor, whose keys an unordered scan delivers in key order.
    pub unit: ShardId,
    /// The rows that no page has taken yet, and the bytes of their keys and values.
    pub rows: VecDeque<Row>,
    pub bytes: usize,
    /// The [bound](near_bound) at which the shard's next query starts, or `None` if the shard has no further keys.
    pub next: Option<Bytes>,
    /// The size of the row at `next` in bytes, or 0 if it is unknown.
    next_row_bytes: usize,
    /// The factor by which the shard is asked for more than an even share of the rows.
    pub boost: usize,
    /// The number of rows so far that belonged to other parts. The shard is asked for this many more, so its queries
    /// grow exponentially while they find little.
    pub dropped_rows: usize,
    /// The number of the page during which the shard last returned rows.
    replied_in_page: Option<u64>,
}

impl Cursor {
    pub fn new(shard: ShardId, start: Bytes) -> Cursor {
        Cursor {
            shard,
            unit: shard,
            rows: VecDeque::new(),
            bytes: 0,
            next: Some(start),
            next_row_bytes: 0,
            boost: 1,
            dropped_rows: 0,
            replied_in_page: None,
        }
    }

    /// Returns the near bound of the shard's remaining keys, or `None` if there are none.
    pub fn head(&self) -> Option<&Bytes> {
        self.head_after(0)
    }

    /// Returns the place of the [head](Cursor::head) in the order of the scan.
    pub fn rank(&self, reverse: bool) -> Option<Rank<'_>> {
        self.head().map(|head| Rank::of(head, reverse))
    }

    /// Returns the [head](Cursor::head) that the cursor has once `rows` rows are taken.
    pub fn head_after(&self, rows: usize) -> Option<&Bytes> {
        self.rows.get(rows).map(|row| &row.key).or(self.next.as_ref())
    }

    pub fn pop(&mut self) -> Option<Row> {
        self.rows.pop_front().inspect(|row| self.bytes -= row.bytes())
    }

    /// Whether a query for `rows` and `bytes` is worthwhile before the merge needs it.
    pub fn has_room(&self, rows: usize, bytes: usize) -> bool {
        2 * self.rows.len() < rows && 2 * self.bytes < bytes && self.next_row_bytes <= bytes
    }

    /// Removes the rows of other parts from `reply`. Only a shard at an end of the part has such rows.
    pub fn drop_other_parts(&mut self, reply: &mut ScanReply, ring: &RingScope) {
        let dropped = reply.rows.extract_if(.., |row| !ring.is_in_part(&row.key)).count();
        self.dropped_rows = self.dropped_rows.saturating_add(dropped);
        // Without the copies, each row of a narrow part could hold the buffer of a whole reply.
        for row in reply.rows.iter_mut().filter(|_| dropped > 0) {
            row.key = Bytes::copy_from_slice(&row.key);
            row.value = Bytes::copy_from_slice(&row.value);
        }
    }

    /// Adds a reply that arrived while the scan was filling page number `page`.
    pub fn extend(&mut self, reply: ScanReply, page: u64, reverse: bool) {
        // A shard that is asked twice for one page has more than its share of this part of the range.
        if !reply.rows.is_empty() && self.replied_in_page.replace(page) == Some(page) {
            self.boost = (2 * self.boost).min(SCAN_ROWS_MAX as usize);
        }
        self.rows.reserve(reply.rows.len());
        for ScanRow { key, value, version, ttl_ms } in reply.rows {
            let row = Row { key, value, version, ttl: (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms)) };
            self.bytes += row.bytes();
            self.rows.push_back(row);
        }
        self.next_row_bytes = reply.next.as_ref().map_or(0, |next| next.row_bytes as usize);
        self.next = reply.next.map(|next| if reverse { successor(&next.key) } else { next.key });
    }
}

/// The place of a key or a bound in the order of a scan.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank<'k> {
    First,
    Ascending(&'k [u8]),
    Descending(Reverse<&'k [u8]>),
}

impl Rank<'_> {
    pub fn of(bound: &[u8], reverse: bool) -> Rank<'_> {
        match reverse {
            _ if bound.is_empty() => Rank::First,
            true => Rank::Descending(Reverse(bound)),
            false => Rank::Ascending(bound),
        }
    }
}

/// Returns the inclusive start of `range`, or with `reverse` its exclusive end. An open side is empty.
pub(super) fn near_bound(range: &KeyRange, reverse: bool) -> Bytes {
    if reverse { range.end.clone().unwrap_or_default() } else { range.start.clone() }
}

/// Returns `range` with another [near bound](near_bound).
pub(super) fn rest_of(range: &KeyRange, bound: Bytes, reverse: bool) -> KeyRange {
    match reverse {
        true => KeyRange { start: range.start.clone(), end: (!bound.is_empty()).then_some(bound) },
        false => KeyRange { start: bound, end: range.end.clone() },
    }
}

/// Returns the smallest bound above `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Whether the keys of `reply` are in order within the requested range, and the reply makes the progress that it must.
pub(super) fn is_valid(reply: &ScanReply, request: &ScanRequest) -> bool {
    let next = reply.next.as_ref();
    let keys = reply.rows.iter().map(|row| &row.key).chain(next.map(|next| &next.key));
    let is_stuck = next.is_some_and(|next| {
        request.starts_at(&next.key) && (request.oversized_start || next.row_bytes <= request.bytes)
    });
    keys.clone().is_sorted_by(|a, b| if request.reverse { a > b } else { a < b })
        && [keys.clone().next(), keys.clone().next_back()].into_iter().flatten().all(|key| request.range.contains(key))
        && !is_stuck
}

pub(crate) fn malformed_reply(shard: ShardId) -> Error {
    let failure = Failure::new(Outcome::NotApplied, Cause::Replied(Status::Malformed));
    Error::Rejected(Box::new(Failure { shard: Some(shard), ..failure }))
}
