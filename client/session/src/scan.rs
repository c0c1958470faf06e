//! The client's side of a scan: a k-way merge of the pages of all shards, as a pure state machine.
//!
//! A driver calls [`ScanMerge::step`] in a loop. It runs each [`Fetch`] as a query on a session, and passes the replies
//! to [`ScanMerge::on_reply`]. The merge does not track queries in flight. A query that fails or is cancelled therefore
//! needs no report: the next step asks for it again.

mod backlog;
mod cursor;
mod eventual;
mod merged_page;
mod token;

pub(crate) use cursor::malformed_reply;
pub use eventual::{EventualScan, EventualStep};
pub use merged_page::MergedPage;
pub use token::ScanToken;

use crate::scope::{RingScope, find_keyspace};
use crate::snapshot::SnapshotHandle;
use crate::{Command, Error, Part};
use backlog::{MERGED_MAX, Parked, Unread};
use bytes::Bytes;
use cursor::{Cursor, Rank, near_bound, rest_of, successor};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::pin::PinId;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::msg::scan::{SCAN_BYTES_MAX, SCAN_ROWS_MAX, ScanReply, ScanRequest};
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::ClusterMap;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::time::Duration;

/// A page ends once its rows take this much memory, in bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The bytes of keys and values that the shards of a scan share for rows that are read ahead.
const READAHEAD_BYTES: usize = 8 << 20;
/// The most queries of one step.
const FETCHES_MAX: usize = 64;

/// The parameters of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanSpec {
    /// The keys to read.
    pub range: KeyRange,
    /// The part of the ring whose keys the scan returns. Default: the whole ring.
    pub part: Part,
    /// The most rows in a page, at least 1. Default: 1,000.
    pub page_size: usize,
    /// The most rows in all pages together. Default: `u64::MAX`.
    pub limit: u64,
    /// Whether the rows have empty values.
    pub keys_only: bool,
    /// Whether the scan reads one shard after the other, instead of merging them.
    pub unordered: bool,
    /// Whether the keys descend.
    pub reverse: bool,
    /// The token of the page after which the scan starts.
    pub resume: Option<ScanToken>,
}

impl ScanSpec {
    /// Returns an ordered scan of all keys and values in `range`.
    pub fn new(range: KeyRange) -> ScanSpec {
        ScanSpec {
            range,
            part: Part::WHOLE,
            page_size: 1000,
            limit: u64::MAX,
            keys_only: false,
            unordered: false,
            reverse: false,
            resume: None,
        }
    }
}

/// Why a scan cannot start. Nothing was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScanError {
    /// The page size is 0.
    #[error("the page size is 0; use at least 1")]
    PageSize,
    /// The bytes or the text are not those of a token.
    #[error("the resume token is damaged or is no scan token; pass the token of a page unchanged")]
    MalformedToken,
    /// The token was issued for another scan.
    #[error(
        "the resume token belongs to a scan of another cluster, keyspace, snapshot, range, part or order; resume with \
         the arguments of the first scan"
    )]
    ForeignToken,
    /// A descending scan was asked of an eventual keyspace.
    #[error("an eventual keyspace has no key order to reverse; sort the rows, or use a strong keyspace")]
    NoKeyOrder,
}

/// A key that a scan has found.
///
/// The key and the value share the buffer of a reply of about 1 MiB. Copy them to keep a few rows for a long time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row<V = Bytes> {
    /// The key.
    pub key: Bytes,
    /// The value. It is empty in a keys-only scan.
    pub value: V,
    /// The version of the write that stored the value, or 0 in an eventual keyspace.
    pub version: u64,
    /// The remaining time to live when the store read the row, or `None` if the key does not expire.
    pub ttl: Option<Duration>,
}

impl Row {
    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// Consecutive rows of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<R = Row> {
    /// The rows, at least one. They are fewer than the page size only at the end, at the limit, or if they take 4 MiB.
    pub rows: Vec<R>,
    token: Option<ScanToken>,
}

impl Page {
    /// Returns the number of keys. Only siblings and sets have several rows for a key.
    pub fn key_count(&self) -> usize {
        self.rows.chunk_by(|a, b| a.key == b.key).count()
    }

    /// Returns the page with its decoded `rows`.
    #[doc(hidden)]
    pub fn with_rows<R>(self, rows: Vec<R>) -> Page<R> {
        Page { rows, token: self.token }
    }
}

impl<R> Page<R> {
    /// Returns the token with which another scan continues after this page, or `None` if the range is known to have no
    /// further keys. The scan that a token starts may still find none.
    pub fn resume_token(&self) -> Option<ScanToken> {
        self.token.clone()
    }
}

/// A query that the driver must run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// The keyspace to read.
    pub keyspace: KeyspaceId,
    /// The shard to ask.
    pub shard: ShardId,
    /// The payload of the query.
    pub request: ScanRequest,
}

impl Fetch {
    /// Returns the session command that runs the query.
    pub fn command(&self) -> Command {
        let Fetch { keyspace, shard, ref request } = *self;
        Command::Query(Query { shard, keyspace, kind: QueryKind::Scan, payload: request.encode() })
    }
}

/// The next thing that the driver of a scan must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanStep {
    /// Run these 1 to 64 queries, preferably at the same time.
    Fetch(Vec<Fetch>),
    /// Deliver this page.
    Page(Page),
    /// The scan has ended.
    Done,
}

/// The position of cursor `at` in a merge that has `taken` rows from it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head<'k> {
    rank: Rank<'k>,
    /// Whether `rank` is the start of the shard's next query, and no row.
    is_bound: bool,
    at: usize,
    taken: usize,
}

/// The state of one scan.
#[derive(Debug)]
pub struct ScanMerge {
    spec: ScanSpec,
    keyspace: KeyspaceId,
    /// Identifies the scan in its tokens.
    scope: u64,
    ring: RingScope,
    /// The shards that the scan reads now, in ring order. An unordered scan merges the descendants of a shard that it
    /// has begun, so that one key still marks its position.
    cursors: Vec<Cursor>,
    /// The other shards that may have further rows: of an ordered scan, and of an unordered one.
    parked: Parked,
    unread: Option<Unread>,
    /// The unit of the cursor that has supplied the last row.
    last_unit: ShardId,
    /// The rows of the next page so far, and their memory in bytes.
    rows: Vec<Row>,
    page_bytes: usize,
    /// The rows that the limit still allows, including `rows`.
    rows_left: u64,
    /// The number of delivered pages.
    pages: u64,
}

impl ScanMerge {
    /// Starts a scan of `keyspace`.
    ///
    /// # Errors
    /// [`Error::Scan`] for an invalid page size or token, [`Error::InvertedRange`], and [`Error::KeyspaceDropped`] or
    /// [`Error::NoKeyspace`] if `map` lacks the keyspace.
    pub fn new(map: &ClusterMap, keyspace: KeyspaceId, spec: ScanSpec) -> Result<ScanMerge, Error> {
        ScanMerge::start(map, keyspace, spec, None)
    }

    /// Starts a scan of `keyspace` in `snapshot`, within the hash range of `unit` if that is given. The driver must run
    /// each fetch with [`SnapshotHandle::command`].
    ///
    /// # Errors
    /// Those of [`ScanMerge::new`], and [`Error::SnapshotScope`] if the snapshot lacks the keyspace's pool or `unit`.
    pub fn pinned(
        map: &ClusterMap,
        keyspace: KeyspaceId,
        spec: ScanSpec,
        snapshot: &SnapshotHandle,
        unit: Option<ShardId>,
    ) -> Result<ScanMerge, Error> {
        let only = RingScope::new(map, keyspace, &spec.range).ok().and_then(|ring| ring.only);
        let info = find_keyspace(map, keyspace, &spec.range)?;
        let shards = snapshot.shards_to_scan(map, info, unit, spec.part, only)?;
        ScanMerge::start(map, keyspace, spec, Some((snapshot.id, shards)))
    }

    fn start(
        map: &ClusterMap,
        keyspace: KeyspaceId,
        spec: ScanSpec,
        pinned: Option<(PinId, Vec<ShardId>)>,
    ) -> Result<ScanMerge, Error> {
        if spec.page_size == 0 {
            return Err(Error::Scan(ScanError::PageSize));
        }
        let scope = token::scope(map.cluster, keyspace, &spec) ^ pinned.as_ref().map_or(0, |(id, _)| id.0);
        let ring = RingScope::new(map, keyspace, &spec.range)?.in_part(spec.part);
        let resumed = spec.resume.as_ref().map(|token| token.position(scope, &spec.range));
        let resumed = resumed.transpose().map_err(Error::Scan)?;
        let next = match resumed {
            None => Some(near_bound(&spec.range, spec.reverse)),
            Some((_, last)) if spec.reverse => Some(Bytes::copy_from_slice(last)).filter(|end| *end > spec.range.start),
            Some((_, last)) => Some(successor(last)).filter(|start| spec.range.contains(start)),
        };
        // An unordered scan has finished the ranges before that of the token, and not begun the later ones.
        let begun = resumed.map(|(unit, _)| unit).filter(|_| spec.unordered);
        if begun.is_some_and(|unit| !ring.includes(unit)) {
            return Err(Error::Scan(ScanError::ForeignToken));
        }
        let mut given = pinned.map(|(_, shards)| shards).or_else(|| (!spec.unordered).then(|| ring.shards(map)));
        let is_in_other_part = ring.only.is_some_and(|only| !spec.part.contains(only));
        if is_in_other_part || spec.range.end.as_ref() == Some(&spec.range.start) {
            given = Some(Vec::new());
        }
        if let Some(shards) = &mut given {
            shards.retain(|&it| ring.includes(it) && begun.is_none_or(|unit| ring.start(it) > ring.start(unit)));
        }
        let first = given.take_if(|_| !spec.unordered).unwrap_or_else(|| Vec::from_iter(begun));
        let mut cursors = Vec::from_iter(first.into_iter().map(|shard| Cursor::new(shard, Bytes::new())));
        cursors.iter_mut().for_each(|cursor| cursor.next = next.clone());
        let unread = spec.unordered.then(|| match given {
            Some(shards) => Unread::Given(shards.into_iter()),
            None => Unread::Listed { shards: map.shards.clone(), previous: begun },
        });
        let mut parked = Parked::default();
        if cursors.len() > MERGED_MAX {
            parked.exchange(&mut cursors, &ring, spec.reverse);
        }
        Ok(ScanMerge {
            rows_left: spec.limit,
            spec,
            keyspace,
            scope,
            ring,
            cursors,
            parked,
            unread,
            last_unit: ShardId::default(),
            rows: Vec::new(),
            page_bytes: 0,
            pages: 0,
        })
    }

    /// Returns the next page if it is complete, and otherwise the queries that it needs.
    pub fn step(&mut self) -> ScanStep {
        loop {
            self.merge();
            self.cursors.retain(|cursor| cursor.head().is_some());
            if !self.change_cursors() {
                break;
            }
        }
        if !self.is_page_full() && !self.cursors.is_empty() {
            return ScanStep::Fetch(self.fetches());
        }
        let Some(last) = self.rows.last() else { return ScanStep::Done };
        let token = (!self.cursors.is_empty()).then(|| ScanToken::new(self.scope, self.last_unit, &last.key));
        self.rows_left -= self.rows.len() as u64;
        self.pages += 1;
        self.page_bytes = 0;
        ScanStep::Page(Page { rows: std::mem::take(&mut self.rows), token })
    }

    /// Takes the payload of the reply to `fetch`. A late or repeated reply is ignored. An empty payload says that the
    /// shard has split.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the reply is malformed. The scan is then unchanged.
    pub fn on_reply(&mut self, fetch: &Fetch, payload: Bytes) -> Result<(), Error> {
        let found = self.cursors.binary_search_by_key(&self.ring.start(fetch.shard), |it| self.ring.start(it.shard));
        let bound = near_bound(&fetch.request.range, self.spec.reverse);
        let is_awaited = |it: &Cursor| it.shard == fetch.shard && it.next.as_ref() == Some(&bound);
        let at = found.ok().filter(|&at| is_awaited(&self.cursors[at]));
        if payload.is_empty() && !self.ring.children(fetch.shard).is_empty() {
            at.into_iter().for_each(|at| self.split_cursor(at, &bound));
            return Ok(());
        }
        let reply = ScanReply::decode(payload).ok().filter(|reply| cursor::is_valid(reply, &fetch.request));
        let mut reply = reply.ok_or_else(|| cursor::malformed_reply(fetch.shard))?;
        if let Some(at) = at {
            self.cursors[at].drop_other_parts(&mut reply, &self.ring);
            self.cursors[at].extend(reply, self.pages, self.spec.reverse);
        }
        Ok(())
    }

    /// Lets the children of a shard go on at `next`. The first child keeps the rows that were read ahead.
    fn split_cursor(&mut self, at: usize, next: &Bytes) {
        let children = self.ring.children(self.cursors[at].shard);
        let unit = self.cursors[at].unit;
        self.cursors[at].shard = children[0];
        if let Some(&upper) = children.get(1) {
            self.cursors.insert(at + 1, Cursor::new(upper, next.clone()));
            self.cursors[at + 1].unit = unit;
        }
    }

    /// Goes on with other shards, if the next key is in one of them. Returns whether it did.
    fn change_cursors(&mut self) -> bool {
        let reverse = self.spec.reverse;
        if let Some(unread) = &mut self.unread {
            let next = if self.cursors.is_empty() { unread.pop(&self.ring) } else { None };
            self.cursors.extend(next.map(|shard| Cursor::new(shard, near_bound(&self.spec.range, reverse))));
            return next.is_some();
        }
        let parked = self.parked.first_rank();
        let is_parked_next = parked.is_some() && self.cursors.iter().all(|cursor| cursor.rank(reverse) > parked);
        if is_parked_next {
            self.parked.exchange(&mut self.cursors, &self.ring, reverse);
        }
        is_parked_next
    }

    /// Returns the number of rows that the current page should have.
    fn page_rows(&self) -> usize {
        self.spec.page_size.min(usize::try_from(self.rows_left).unwrap_or(usize::MAX))
    }

    fn is_page_full(&self) -> bool {
        self.rows.len() >= self.page_rows() || self.page_bytes >= PAGE_BYTES
    }

    /// Moves rows to the page, until it is full or a shard must be asked whether it has an earlier key.
    fn merge(&mut self) {
        if self.is_page_full() || self.cursors.iter().all(|cursor| cursor.rows.is_empty()) {
            return;
        }
        // The heap borrows the keys, so the rows move only after their order is known.
        let head = |at: usize, taken: usize| {
            let cursor = &self.cursors[at];
            let rank = Rank::of(cursor.head_after(taken)?, self.spec.reverse);
            Some(Reverse(Head { rank, is_bound: taken == cursor.rows.len(), at, taken }))
        };
        let mut heads = BinaryHeap::with_capacity(self.cursors.len());
        heads.extend((0..self.cursors.len()).filter_map(|at| head(at, 0)));
        let wanted = self.page_rows() - self.rows.len();
        let mut order = Vec::with_capacity(wanted.min(SCAN_ROWS_MAX as usize));
        let parked = self.parked.first_rank();
        while order.len() < wanted
            && self.page_bytes < PAGE_BYTES
            && let Some(mut smallest) = heads.peek_mut()
            && let Reverse(Head { at, taken, is_bound: false, .. }) = *smallest
            && parked.as_ref().is_none_or(|parked| smallest.0.rank <= *parked)
        {
            self.page_bytes += self.cursors[at].rows[taken].bytes() + size_of::<Row>();
            order.push(at);
            match head(at, taken + 1) {
                Some(next) => *smallest = next,
                None => drop(PeekMut::pop(smallest)),
            }
        }
        self.last_unit = order.last().map_or(self.last_unit, |&at| self.cursors[at].unit);
        self.rows.reserve(order.len());
        self.rows.extend(order.into_iter().filter_map(|at| self.cursors[at].pop()));
    }

    /// Returns the query for the shard that blocks the merge, and those for other shards that are running low.
    fn fetches(&self) -> Vec<Fetch> {
        let cursors = &self.cursors;
        let shards = cursors.len() + self.parked.count();
        let (share_rows, max_rows) = match shards {
            1 => (self.page_rows() - self.rows.len(), self.page_rows() - self.rows.len()),
            _ => (share(self.page_rows(), shards), self.page_rows()),
        };
        let share_bytes = (READAHEAD_BYTES / shards).max(1);
        let held_bytes = self.parked.bytes + cursors.iter().map(|cursor| cursor.bytes).sum::<usize>();
        let free_bytes = READAHEAD_BYTES.saturating_sub(held_bytes);
        let mut waiting = Vec::with_capacity(cursors.len());
        waiting.extend(cursors.iter().filter_map(|cursor| Some((cursor.next.as_ref()?, cursor))));
        let ScanSpec { keys_only, reverse, .. } = self.spec;
        waiting.sort_by_key(|&(next, cursor)| (Rank::of(next, reverse), !cursor.rows.is_empty()));
        let fetch = |(position, (next, cursor)): (usize, (&Bytes, &Cursor))| {
            // Only the blocking shard may exceed its share. Its row at the start goes to the page at once.
            let is_blocking = position == 0;
            let own_rows = share_rows.saturating_mul(cursor.boost).min(max_rows);
            let rows = own_rows.saturating_add(cursor.dropped_rows).min(SCAN_ROWS_MAX as usize);
            let bytes = share_bytes.max(if is_blocking { free_bytes / 2 } else { 0 }).min(SCAN_BYTES_MAX as usize);
            let range = rest_of(&self.spec.range, next.clone(), reverse);
            let oversized_start = is_blocking;
            let request =
                ScanRequest { range, rows: rows as u32, bytes: bytes as u32, keys_only, oversized_start, reverse };
            let fetch = Fetch { keyspace: self.keyspace, shard: cursor.shard, request };
            (is_blocking || cursor.has_room(rows, bytes)).then_some(fetch)
        };
        let mut fetches = Vec::with_capacity(waiting.len().min(FETCHES_MAX));
        fetches.extend(waiting.into_iter().enumerate().filter_map(fetch).take(FETCHES_MAX));
        fetches
    }
}

/// Returns the rows to ask of each of `shards` for a page of `rows`. Hashing gives a shard a binomial part of the page,
/// so the mean plus 2 standard deviations is usually enough.
fn share(rows: usize, shards: usize) -> usize {
    let mean = rows.div_ceil(shards);
    mean + 2 * mean.isqrt()
}

#[cfg(test)]
mod tests;
