//! Reads the change logs of watched keyspaces, with the polls of a watch (PROTOCOL.md §6.12).
//!
//! A backup takes a cursor of each log *before* its snapshot. The next one reads from there up to the index of its own
//! pin. A cursor also names the record before it, so that a log which has gone back to an older copy is not trusted.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use ringkv::internal::{ClientExt, poll_change_log};
use ringkv::{Client, KeyRange};
use ringkv_admin::{ClusterClock, ClusterMap};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::watch::{Change, Changes, PollReply, PollRequest};
use ringkv_wire::{checksum, version};

use crate::create::Doubt;
use crate::export::allows_fallback;
use crate::layer::record::Record;
use crate::manifest::{Filter, LogCursor, Reading, Settings, Unit};

/// The most polls for cursors at a time.
const POLLS_MAX: usize = 256;
/// A shard that does not tell its cursor within this time gets none, and the next backup reads it in full.
const CURSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The change log of one keyspace in one shard.
#[derive(Clone, Copy)]
pub struct Log<'a> {
    pub client: &'a Client,
    pub clock: ClusterClock,
    pub shard: ShardId,
    pub keyspace: KeyspaceId,
    /// The time limit of each poll.
    pub timeout: Duration,
}

/// The writes of consecutive change records.
struct Page {
    since_epoch: u64,
    records: Vec<Record>,
    /// Identifies the first of those writes.
    first_write: Option<u32>,
    /// The number of the next change record.
    next: u64,
}

/// The cursors of the watched keyspaces, by the shards of a map.
#[derive(Default)]
pub struct Cursors(BTreeMap<ShardId, Vec<(u32, LogCursor)>>);

impl Cursors {
    /// Asks each shard of `map` for the ends of its logs, for at most `limit` in all.
    pub async fn take(client: &Client, map: &ClusterMap, clock: ClusterClock, limit: Duration) -> Cursors {
        let watched = map.keyspaces.iter().filter(|info| info.watch.is_some());
        let logs = watched.flat_map(|info| {
            let shards = map.serving_shards().filter(|shard| shard.id.pool() == info.pool);
            shards.map(|shard| Log { client, clock, shard: shard.id, keyspace: info.id, timeout: CURSOR_TIMEOUT })
        });
        let ends = stream::iter(logs).map(|log| async move { (log, log.end().await) }).buffer_unordered(POLLS_MAX);
        let mut ends = std::pin::pin!(ends.take_until(tokio::time::sleep(limit)));
        let mut cursors = Cursors::default();
        while let Some((log, end)) = ends.next().await {
            cursors.0.entry(log.shard).or_default().extend(end.map(|cursor| (log.keyspace.0, cursor)));
        }
        cursors
    }

    /// Returns the cursors of `unit`. The child of a split continues the logs of its parent.
    pub fn of(&self, map: &ClusterMap, unit: &Unit) -> Vec<(u32, LogCursor)> {
        let mut lineage = [unit.shard].into_iter().chain(unit.shard.ancestors(map.shard_bits(unit.shard)));
        lineage.find_map(|shard| self.0.get(&shard)).cloned().unwrap_or_default()
    }
}

impl<'a> Log<'a> {
    /// Returns a cursor at the end of the log, unless the shard has split since the caller's map.
    async fn end(self) -> Option<LogCursor> {
        let Some(Some(end)) = self.poll_shard(0, 0).await.ok() else { return None };
        let last_write = match end.next.checked_sub(1) {
            Some(last) => self.first_write(end.since_epoch, last).await.ok()?,
            None => None,
        };
        Some(LogCursor { since_epoch: end.since_epoch, record: end.next, last_write })
    }

    /// Reads the writes within `unit` from `cursor` up to the log index `last_index`.
    pub fn read(
        self,
        keyspace: &Settings,
        unit: &Unit,
        cursor: LogCursor,
        last_index: u64,
    ) -> BoxStream<'a, anyhow::Result<Vec<Record>>> {
        let filter = Filter { keyspace: keyspace.id, routing: keyspace.routing, range: unit.range };
        let pages = stream::try_unfold(Some(cursor.record), move |from| async move {
            let Some(from) = from else { return Ok(None) };
            if from == cursor.record {
                self.check_history(cursor).await?;
            }
            let Page { mut records, next, .. } = self.poll(cursor.since_epoch, from).await?;
            // The log has the writes in the order of their versions, and a leader has applied all that a pin includes.
            let included = records.partition_point(|record| version::index_of(record.version) <= last_index);
            let has_ended = next == from || included < records.len();
            records.truncate(included);
            records.retain(|record| filter.contains(&record.key));
            Ok(Some((records, (!has_ended).then_some(next))))
        });
        pages.boxed()
    }

    /// Fails if the record before `cursor` is not the one that the previous backup has seen. It may have expired since.
    async fn check_history(self, cursor: LogCursor) -> anyhow::Result<()> {
        let Some(last) = cursor.record.checked_sub(1) else { return Ok(()) };
        let found = self.first_write(cursor.since_epoch, last).await?;
        anyhow::ensure!(found.is_none() || found == cursor.last_write, Doubt(Reading::Gap));
        Ok(())
    }

    /// Identifies the first write of the change record `number`, unless that has expired.
    async fn first_write(self, since_epoch: u64, number: u64) -> anyhow::Result<Option<u32>> {
        match self.poll(since_epoch, number).await {
            Err(error) if matches!(error.downcast_ref(), Some(Doubt(Reading::Gap))) => Ok(None),
            page => page.map(|page| page.first_write),
        }
    }

    /// Polls the shard, or a descendant if it has split. Each child has all change records of its parent.
    async fn poll(mut self, since_epoch: u64, from: u64) -> anyhow::Result<Page> {
        loop {
            if let Some(page) = self.poll_shard(since_epoch, from).await? {
                return Ok(page);
            }
            let children = self.client.map().await?.children_of(self.shard);
            self.shard = children.ok_or(Doubt(Reading::Unreachable))?[0];
        }
    }

    /// Returns `None` if the shard has split.
    async fn poll_shard(self, since_epoch: u64, from: u64) -> anyhow::Result<Option<Page>> {
        let request = PollRequest { since_epoch, from, may_wait: false, range: KeyRange::all() };
        let payload = match poll_change_log(self.client, self.shard, self.keyspace, &request, self.timeout).await {
            Ok(payload) if payload.is_empty() => return Ok(None),
            Ok(payload) => payload,
            Err(error) if allows_fallback(&error) => return Err(Doubt(Reading::Unreachable).into()),
            Err(error) => return Err(error.into()),
        };
        match PollReply::decode(payload) {
            Ok(PollReply::Changes(changes)) => Ok(Some(self.decode(&changes).ok_or(Doubt(Reading::Unreachable))?)),
            Ok(PollReply::Disabled | PollReply::Compacted | PollReply::UnknownPosition) => {
                Err(Doubt(Reading::Gap).into())
            }
            Err(_) => Err(Doubt(Reading::Unreachable).into()),
        }
    }

    fn decode(self, changes: &Changes) -> Option<Page> {
        let now_ms = self.clock.now_ms();
        let mut page = Page {
            since_epoch: changes.setting.since_epoch,
            records: Vec::new(),
            first_write: None,
            next: changes.next,
        };
        let mut rest = &changes.encoded[..];
        while !rest.is_empty() {
            let change = Change::decode(&mut rest).ok()?;
            let value = change.take_value(&mut rest).ok()?;
            let identity = || [&change.version.to_le_bytes(), change.key, value.unwrap_or_default()].concat();
            page.first_write = page.first_write.or_else(|| Some(checksum(&identity())));
            // A restore would skip a value whose TTL has ended, so its write counts as a delete.
            let value = value.filter(|_| change.ttl_ms != Some(0)).map(|value| changes.encoded.slice_ref(value));
            let expiry_ms = change.ttl_ms.filter(|_| value.is_some()).map_or(0, |ms| now_ms.saturating_add(ms));
            let key = changes.encoded.slice_ref(change.key);
            page.records.push(Record { key, value, version: change.version, expiry_ms });
        }
        Some(page)
    }
}
