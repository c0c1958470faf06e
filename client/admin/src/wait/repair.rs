//! Runs anti-entropy now on eventual keyspaces, and follows its progress.

mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytesize::ByteSize;
use futures_util::{StreamExt, TryFutureExt, stream};
use ringkv_net::unique_id;
use ringkv_wire::access::Right;
use ringkv_wire::msg::admin::Command;
use tokio::time::{Instant, sleep};

use super::{Goal, Step};
use crate::{Admin, AdminError, ClusterMap, Replies, StoreId};
pub use progress::RepairProgress;
use progress::{Traffic, shards_of};

/// The pause before and after the command.
const PAUSE: Duration = Duration::from_millis(100);
/// The time without progress after which the repair gives up on the remaining replicas.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// The most requests in flight. A node reserves only a few connections for administration.
const REQUESTS_MAX: usize = 16;

/// Makes each eventual replica pull what it lacks from the others. The requests need no meta group.
///
/// The wait ends when no replica can make further progress. Its output tells whether every replica is repaired.
#[derive(Debug)]
pub struct Repair<'a> {
    admin: &'a Admin,
    map: ClusterMap,
    /// The only pool to wait for, if not all.
    pool: Option<u8>,
    started: Instant,
    replies: Replies,
    /// The time of each store's last reply.
    answered: BTreeMap<StoreId, Instant>,
    /// The stores that have accepted the command, and have answered ever since.
    asked: BTreeSet<StoreId>,
    /// The stores that have been silent for a whole timeout.
    unreachable: BTreeSet<StoreId>,
    traffic: Traffic,
    /// The number of waiting replicas and the stores' activity, with the time at which they last changed.
    last_change: ((usize, u64), Instant),
    /// The state at the last poll.
    pub progress: RepairProgress,
}

impl<'a> Repair<'a> {
    /// Prepares the repair of the eventual shards of `pool`, or of all pools.
    ///
    /// # Errors
    /// [`AdminError::Denied`] without the right `admin`.
    pub fn new(admin: &'a Admin, pool: Option<u8>) -> Result<Repair<'a>, AdminError> {
        admin.require(Right::Admin)?;
        let map = admin.map.clone();
        let started = Instant::now();
        let (replies, answered, asked, unreachable, traffic) = Default::default();
        let progress = RepairProgress::assess(&map, pool, &replies, &unreachable, Duration::ZERO);
        let last_change = ((0, 0), started);
        Ok(Repair { admin, map, pool, started, replies, answered, asked, unreachable, traffic, last_change, progress })
    }

    /// Returns the bytes that the replicas have pulled since the start.
    pub fn bytes_received(&self) -> u64 {
        self.traffic.bytes()
    }

    /// Sends the command to the stores that answer, unless they have it.
    async fn ask(&mut self) {
        let ask =
            |store| self.admin.command_store(&self.map, store, unique_id(), Command::Repair).map_ok(move |_| store);
        let is_new = |store: &StoreId| self.replies[store].is_ok() && !self.asked.contains(store);
        let requests: Vec<_> = self.replies.keys().copied().filter(is_new).map(ask).collect();
        let accepted: Vec<_> = stream::iter(requests).buffer_unordered(REQUESTS_MAX).collect().await;
        self.asked.extend(accepted.into_iter().flatten());
    }

    /// Fetches the reports, and a newer map if a store has one.
    async fn fetch(&mut self) {
        let stores: BTreeSet<StoreId> = shards_of(&self.map, self.pool).flat_map(|shard| shard.stores()).collect();
        let stores = stores.difference(&self.unreachable).copied().collect();
        let elapsed = self.started.elapsed();
        for (store, reply) in self.admin.statuses(&self.map, stores).await {
            let answered = self.answered.entry(store).or_insert(self.started + elapsed);
            if let Ok(status) = &reply {
                *answered = Instant::now();
                self.traffic.update(store, status);
            } else {
                self.asked.remove(&store);
                self.unreachable.extend((answered.elapsed() >= self.admin.store_timeout).then_some(store));
            }
            self.replies.insert(store, reply);
        }
        if let Some(newer) = self.admin.newer_map(&self.map, &self.replies).await {
            self.map = newer;
        }
        self.progress = RepairProgress::assess(&self.map, self.pool, &self.replies, &self.unreachable, elapsed);
    }
}

impl Goal for Repair<'_> {
    type Output = bool;

    fn interval(&self) -> Duration {
        self.admin.poll_interval(PAUSE)
    }

    async fn poll(&mut self) -> Result<Step<bool>, AdminError> {
        // A pull counts only if it began after the start by more than a status request takes. So the first poll and its
        // pause precede the command.
        if !self.replies.is_empty() {
            self.ask().await;
            sleep(PAUSE).await;
        }
        self.fetch().await;
        let RepairProgress { repaired, replicas, waiting, .. } = self.progress;
        let state = (waiting, self.traffic.activity(&self.map));
        if state != self.last_change.0 {
            self.last_change = (state, Instant::now());
        }
        if waiting == 0 || self.last_change.1.elapsed() >= STUCK_AFTER {
            return Ok(Step::Done(self.progress.is_complete()));
        }
        let received = ByteSize(self.bytes_received());
        Ok(Step::Pending(format!("{repaired} of {replicas} replicas repaired; {received} received")))
    }
}
