//! Reads the units of a running cluster: strong ones from pins, and eventual ones from their owners.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use ringkv::internal::{ClientExt, PinLevel, PinSpec, SnapshotExt};
use ringkv::scan::Row;
use ringkv::snapshot::Snapshot;
use ringkv::{Client, KeyRange};
use ringkv_admin::{ClusterClock, ClusterMap};
use ringkv_wire::ids::{KeyspaceId, Position};
use ringkv_wire::ring::hash::{key_hash, position};
use ringkv_wire::value::ttl_to_ms;

use super::Cluster;
use super::changes::Log;
use super::eventual::{Absences, EventualView};
use crate::create::{Doubt, Page, Plan, Source, Unavailable, View};
use crate::export::allows_fallback;
use crate::layer::record::Record;
use crate::location::Reply;
use crate::manifest::{Level, LogCursor, Reading, Settings, Unit};

/// The wait for a shard during an outage that another unit has waited for in full. It covers an election.
const SHORT_WAIT: Duration = Duration::from_secs(5);
/// A backup that ends within this time releases its snapshot as a whole, which needs fewer requests.
const RELEASE_DELAY: Duration = Duration::from_secs(60);

/// The wait for unavailable shards. The units share it, or else an outage would cost the whole wait for each shard.
pub struct Outage {
    wait: Duration,
    /// The time at which a wait has last run out.
    noticed: Mutex<Option<Instant>>,
}

impl Outage {
    pub fn time_limit(&self) -> Duration {
        let noticed = *self.noticed.lock().unwrap_or_else(PoisonError::into_inner);
        if noticed.is_some_and(|at| at.elapsed() < self.wait) { self.wait.min(SHORT_WAIT) } else { self.wait }
    }

    pub fn notice(&self) {
        *self.noticed.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }
}

pub struct ClusterSource {
    /// `None` if the cluster has no keyspace.
    client: Option<Client>,
    map: ClusterMap,
    clock: ClusterClock,
    snapshot: Option<Snapshot>,
    started: Instant,
    outage: Outage,
    absences: Absences,
}

impl ClusterSource {
    pub async fn new(cluster: &Cluster, plan: &Plan) -> anyhow::Result<ClusterSource> {
        let client = cluster.any_client().await?;
        let snapshot = match client.as_ref().zip(plan.snapshot.as_ref()) {
            Some((client, handle)) => Some(client.open_snapshot(handle.parse()?).await?),
            None => None,
        };
        let map = cluster.admin.map.clone();
        let clock = cluster.clock;
        let started = Instant::now();
        let outage = Outage { wait: cluster.wait, noticed: Mutex::new(None) };
        Ok(ClusterSource { client, map, clock, snapshot, started, outage, absences: Absences::default() })
    }

    /// Waits for the releases of this process's pins. If the backup `has_ended`, its snapshot is released too.
    pub async fn close(&self, has_ended: bool) {
        if let Some(snapshot) = self.snapshot.as_ref().filter(|_| has_ended) {
            let _ends_with_its_lease = snapshot.release().await;
        }
        if let Some(client) = &self.client {
            let _pins_end_with_their_leases = client.close().timeout(SHORT_WAIT).await;
        }
    }
}

impl Source for ClusterSource {
    fn open<'a>(&'a self, unit: &'a Unit, level: Level) -> Reply<'a, Box<dyn View + 'a>> {
        Box::pin(async move {
            let shard = unit.shard;
            let outage = &self.outage;
            let client = self.client.as_ref().ok_or(Unavailable("all keyspaces were dropped".into()))?;
            let pins = match level {
                Level::Eventual => {
                    return Ok(
                        Box::new(EventualView { client, shard, outage, absences: &self.absences }) as Box<dyn View>
                    );
                }
                Level::Snapshot => self.snapshot.clone().ok_or(Unavailable("the plan has no snapshot".into()))?,
                Level::Shard => {
                    let limit = outage.time_limit();
                    let started = Instant::now();
                    let pinned = client.pin(PinSpec::unit(PinLevel::Shard, shard)).timeout(limit).await;
                    if pinned.is_err() && started.elapsed() >= limit / 2 {
                        outage.notice();
                    }
                    pinned.map_err(classify)?
                }
                Level::Stale | Level::Scan => {
                    let pinned = client.pin(PinSpec::unit(PinLevel::Stale, shard)).timeout(SHORT_WAIT).await;
                    pinned.map_err(classify)?
                }
            };
            // Log time stays ahead of the clocks for good once they were ahead, and TTLs keep their lengths.
            let starts = pins.handle().within(shard);
            let times =
                starts.map(|pin| (*self.map.hash_range(pin.shard).start(), pin.log_time_ms.min(pin.wall_ms))).collect();
            Ok(Box::new(PinnedView { source: self, pins, unit, level, times }))
        })
    }

    fn is_dropped(&self, keyspace: u32) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(client) = &self.client else { return self.map.is_dropped(KeyspaceId(keyspace)) };
            client.refresh_map().timeout(SHORT_WAIT).await.is_ok_and(|map| map.is_dropped(KeyspaceId(keyspace)))
        })
    }

    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }
}

fn classify(error: ringkv::Error) -> anyhow::Error {
    if allows_fallback(&error) { Unavailable(error.to_string()).into() } else { error.into() }
}

/// The pins of a strong unit. It has several if its shard has split since the backup began.
struct PinnedView<'a> {
    source: &'a ClusterSource,
    pins: Snapshot,
    unit: &'a Unit,
    level: Level,
    /// The first ring position of each pin, and the cluster's time from which its TTLs count, in ring order.
    times: Vec<(Position, u64)>,
}

impl PinnedView<'_> {
    fn record(&self, keyspace: &Settings, Row { key, value, version, ttl }: Row) -> Record {
        let expiry_ms = ttl.map_or(0, |ttl| {
            let at = position(key_hash(KeyspaceId(keyspace.id), keyspace.routing.routing_key(&key)));
            let pinned_ms = self.times.iter().rfind(|(start, _)| *start <= at).map(|&(_, ms)| ms);
            pinned_ms.unwrap_or_else(|| self.source.clock.now_ms()).saturating_add(ttl_to_ms(ttl))
        });
        Record { key, value: Some(value), version, expiry_ms }
    }
}

impl View for PinnedView<'_> {
    fn pages<'a>(&'a self, keyspace: &'a Settings) -> BoxStream<'a, anyhow::Result<Page>> {
        // A pin does not survive the restart of its node, so a long wait for it would be in vain.
        let timeout = (self.source.outage.time_limit() / 4).max(SHORT_WAIT);
        let scan = self.pins.scan_unit(KeyspaceId(keyspace.id), self.unit.shard, KeyRange::all());
        let pages = stream::try_unfold(scan.timeout(timeout), move |mut scan| async move {
            let Some(page) = scan.next_page().await.map_err(classify)? else { return Ok(None) };
            Ok(Some(((page.rows.into_iter().map(|row| self.record(keyspace, row)).collect(), None), scan)))
        });
        pages.boxed()
    }

    fn changes<'a>(&'a self, keyspace: &'a Settings, cursor: LogCursor) -> BoxStream<'a, anyhow::Result<Vec<Record>>> {
        let ClusterSource { client, clock, outage, .. } = self.source;
        // The children of a split share only the indexes of their parent, and a stale pin may be behind the cursor.
        let pin = self.pins.handle().within(self.unit.shard).find(|pin| pin.shard == self.unit.shard);
        let Some((client, pin)) = client.as_ref().zip(pin).filter(|_| self.level != Level::Stale) else {
            return stream::iter([Err(Doubt(Reading::Unreachable).into())]).boxed();
        };
        let timeout = (outage.time_limit() / 4).max(SHORT_WAIT);
        let log = Log { client, clock: *clock, shard: pin.shard, keyspace: KeyspaceId(keyspace.id), timeout };
        log.read(keyspace, self.unit, cursor, pin.index)
    }

    fn finish(&self) {
        // The pins of the other levels end with this view.
        if self.level == Level::Snapshot && self.source.started.elapsed() >= RELEASE_DELAY {
            tokio::spawn(self.pins.release_unit(self.unit.shard).into_future());
        }
    }
}
