//! The scan of an eventual keyspace, as a pure state machine. It reads shard after shard, in ring order.
//!
//! Each page is read from R owners, one after the other, and merged. The session chooses the owners and fails over.

use super::cursor::{malformed_reply, successor};
use super::{MergedPage, PAGE_BYTES, Page, Row, ScanError, ScanSpec, ScanToken, token};
use crate::scope::find_keyspace;
use crate::{Error, EventualReply, KeyspaceId, Object, PageRead, Part, ShardId, StoreId};
use bytes::Bytes;
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::eventual::page::{ObjectPage, PageRequest};
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::VecDeque;
use std::mem;
use std::num::NonZeroU16;

/// The next thing that the driver of an [`EventualScan`] must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventualStep {
    /// Run this [`EventualOp::Scan`](crate::EventualOp::Scan), and pass on its reply. A failure needs no report.
    Read(Box<PageRead>),
    /// Deliver this page, or end the scan.
    Page(Option<Page>),
}

/// The pages that owners have returned from one place, under one version of the owners.
#[derive(Debug, Default)]
struct Round {
    stores: Vec<StoreId>,
    pages: Vec<ObjectPage>,
    owners_version: u64,
    quorum: u8,
    is_waiting: bool,
}

impl Round {
    /// Adds the page of `store`, whose R is `quorum`. Returns whether the pages form a quorum.
    fn add(&mut self, store: StoreId, page: ObjectPage, quorum: u8) -> bool {
        // A leaver and its successor could otherwise count as two.
        if page.owners_version != self.owners_version {
            *self = Round { owners_version: page.owners_version, ..Round::default() };
        }
        self.stores.push(store);
        self.pages.push(page);
        self.quorum = self.quorum.max(quorum);
        self.is_waiting = false;
        let moving = self.pages.iter().filter(|page| page.is_moving).count();
        self.pages.len() - moving.saturating_sub(1) >= self.quorum.into()
    }
}

/// The state of one scan of an eventual keyspace. A key has a row for each value. Page sizes and limits count keys.
#[derive(Debug)]
pub struct EventualScan {
    /// The arguments, with the keys that are left of the limit.
    spec: ScanSpec,
    /// Identifies the scan in its tokens.
    scope: u64,
    /// The shards that remain, in ring order. Eventual shards do not split.
    shards: VecDeque<ShardId>,
    /// The place at which the first of them goes on.
    start: Bytes,
    round: Round,
    /// The rows of each key that no page has taken yet.
    keys: VecDeque<Vec<Row>>,
    /// The memory of those rows in bytes.
    bytes: usize,
}

impl EventualScan {
    /// Starts a scan of `keyspace`.
    ///
    /// # Errors
    /// Those of [`ScanMerge::new`](super::ScanMerge::new), and [`ScanError::NoKeyOrder`] for a descending scan.
    pub fn new(map: &ClusterMap, keyspace: KeyspaceId, spec: ScanSpec) -> Result<EventualScan, Error> {
        if spec.reverse || spec.page_size == 0 {
            return Err(Error::Scan(if spec.reverse { ScanError::NoKeyOrder } else { ScanError::PageSize }));
        }
        let pool = find_keyspace(map, keyspace, &spec.range)?.pool;
        let scope = token::scope(map.cluster, keyspace, &spec);
        let is_needed = |shard: &ShardId| shard.pool() == pool && spec.part.overlaps(&map.hash_range(*shard));
        let mut shards: VecDeque<_> = map.shards.iter().map(|shard| shard.id).filter(is_needed).collect();
        // A key in a replica's tree begins with its position, so a part is a range of the tree.
        let mut start = match spec.part {
            Part::WHOLE => Bytes::new(),
            part => Bytes::copy_from_slice(&part.positions().start().0.to_be_bytes()),
        };
        if let Some(token) = &spec.resume {
            let last = ObjectKey::new(keyspace, token.position(scope, &spec.range).map_err(Error::Scan)?.1);
            shards.retain(|&shard| *map.hash_range(shard).end() >= last.position());
            start = successor(last.as_bytes());
        }
        Ok(EventualScan { spec, scope, shards, start, round: Round::default(), keys: VecDeque::new(), bytes: 0 })
    }

    /// Returns the next page if it is complete, and otherwise the read that it needs.
    pub fn step(&mut self) -> EventualStep {
        let wanted = self.spec.page_size.min(usize::try_from(self.spec.limit).unwrap_or(usize::MAX));
        if let Some(&shard) = self.shards.front().filter(|_| self.keys.len() < wanted && self.bytes < PAGE_BYTES) {
            // After a failed read, the earlier owners are asked again, because R or the owners may have changed.
            if mem::replace(&mut self.round.is_waiting, true) {
                self.round = Round::default();
            }
            let request = PageRequest {
                start: self.start.clone(),
                range: self.spec.range.clone(),
                limit: u16::try_from(self.spec.limit).ok().and_then(NonZeroU16::new),
                owners_version: self.round.owners_version,
            };
            return EventualStep::Read(Box::new(PageRead {
                shard,
                except: self.round.stores.clone(),
                only: None,
                request,
            }));
        }
        let count = wanted.min(self.keys.len());
        let rows: Vec<Row> = self.keys.drain(..count).flatten().collect();
        self.spec.limit -= count as u64;
        self.bytes -= memory(&rows);
        let last = rows.last().filter(|_| !self.shards.is_empty() || !self.keys.is_empty());
        let token = last.map(|last| ScanToken::new(self.scope, ShardId::default(), &last.key));
        EventualStep::Page((count > 0).then_some(Page { rows, token }))
    }

    /// Takes the reply to the last read. Returns the merged page for an observer, if the reply completes a quorum.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the page is outside its request or makes no progress. The scan can go on.
    pub fn on_reply(&mut self, reply: EventualReply) -> Result<Option<MergedPage>, Error> {
        let Some(&shard) = self.shards.front() else { return Ok(None) };
        let page = reply.page.filter(|page| self.is_valid(page)).ok_or_else(|| malformed_reply(shard))?;
        if !self.round.add(reply.store, *page, reply.quorum) {
            return Ok(None);
        }
        let merged = MergedPage::new(&mem::take(&mut self.round).pages);
        let part = self.spec.part;
        let in_part = merged.objects.iter().filter(|(key, _)| part.contains(key.position()));
        for (key, object) in in_part.filter(|(_, object)| object.is_live(merged.now_ms)) {
            // The copies keep a few rows from holding many pages of tombstones in memory.
            let key = Bytes::copy_from_slice(key.key());
            let ttl = object.ttl(merged.now_ms);
            let row = |value: &Bytes| Row { key: key.clone(), value: Bytes::copy_from_slice(value), version: 0, ttl };
            let rows: Vec<Row> = self.values(object).iter().map(row).collect();
            self.bytes += memory(&rows);
            self.keys.push_back(rows);
        }
        let next_position = merged.next.as_ref().and_then(|next| next.first_chunk().copied()).map(u32::from_be_bytes);
        let has_left_part = next_position.is_some_and(|next| next > part.positions().end().0);
        self.shards.pop_front_if(|_| merged.next.is_none() || has_left_part);
        self.start = merged.next.clone().unwrap_or_default();
        Ok(Some(merged))
    }

    fn is_valid(&self, page: &ObjectPage) -> bool {
        page.owners_version >= self.round.owners_version
            && page.next.as_ref().is_none_or(|next| *next > self.start)
            && page.objects.iter().all(|(key, _)| *key.as_bytes() >= self.start && self.spec.range.contains(key.key()))
    }

    fn values(&self, object: &Object) -> Vec<Bytes> {
        if self.spec.keys_only { vec![Bytes::new()] } else { object.resolved_values() }
    }
}

fn memory(rows: &[Row]) -> usize {
    rows.iter().map(|row| row.bytes() + size_of::<Row>()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaver_and_its_successor_never_form_a_quorum() {
        // The successor answers during the move, or after its end.
        for (owners_version, is_moving) in [(4, true), (5, false)] {
            let mut round = Round::default();
            let pages = [(1, 4, true), (2, owners_version, is_moving), (3, owners_version, false)];
            let is_quorum = pages.map(|(node, owners_version, is_moving)| {
                round.add(StoreId::new(node, 0), ObjectPage { owners_version, is_moving, ..ObjectPage::default() }, 2)
            });
            assert_eq!(is_quorum, [false, false, true]);
        }
    }
}
