//! Asks the stores to compare their replicas by digest, and follows their progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringkv_wire::access::Right;
use ringkv_wire::msg::admin::{AdminReply, Command, ShardVerification};
use ringkv_wire::ring::topology::ShardInfo;
use tokio::time::Instant;

use super::{Goal, Step};
use crate::admin::fan_out::ask_all;
use crate::{Admin, AdminError, ShardId, StoreId};

/// The time without any work after which the wait gives up on the remaining shards.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Compares all replicas of each strong shard, and each eventual replica with its Merkle tree.
///
/// The stores read all their data, and work at full speed only while the goal is polled. The cluster replaces a replica
/// that differs from the majority. The output tells whether every replica has taken part and none differs.
///
/// ```no_run
/// use ringkv_admin::wait::{Verification, Wait};
///
/// # async fn example(admin: &ringkv_admin::Admin) -> Result<(), ringkv_admin::WaitError> {
/// let mut verification = Verification::new(admin)?;
/// if !Wait::new(None).run(&mut verification).await? {
///     println!("{:?}", verification.shards());
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Verification<'a> {
    admin: &'a Admin,
    id: u64,
    /// The passes over each shard, by the store that has made them.
    passes: BTreeMap<ShardId, BTreeMap<StoreId, ShardVerification>>,
    last_work: Instant,
}

impl<'a> Verification<'a> {
    /// Prepares the verification of the shards in the map of `admin`.
    ///
    /// # Errors
    /// [`AdminError::Denied`] without the right `admin`.
    pub fn new(admin: &'a Admin) -> Result<Verification<'a>, AdminError> {
        admin.require(Right::Admin)?;
        Ok(Verification { admin, id: ringkv_net::unique_id(), passes: BTreeMap::new(), last_work: Instant::now() })
    }

    fn listed(&self) -> impl Iterator<Item = &'a ShardInfo> + use<'a> {
        self.admin.map.serving_shards().filter(|shard| shard.id != ShardId::META)
    }

    /// Returns the stores of `shard` whose replicas no pass has covered. A leader's pass covers its followers.
    fn awaited(&self, shard: &'a ShardInfo) -> impl Iterator<Item = StoreId> {
        let passes = self.passes.get(&shard.id);
        let is_eventual = self.admin.map.eventual_pool(shard.id).is_some();
        shard.stores().filter(move |store| passes.is_none_or(|passes| is_eventual && !passes.contains_key(store)))
    }

    /// Returns the number of shards that are done, and of all shards.
    pub fn progress(&self) -> (usize, usize) {
        (self.listed().filter(|shard| self.awaited(shard).next().is_none()).count(), self.listed().count())
    }

    /// Returns the findings so far for each shard.
    pub fn shards(&self) -> Vec<ShardVerification> {
        let combine = |shard: &'a ShardInfo| {
            let passes = || self.passes.get(&shard.id).into_iter().flat_map(BTreeMap::values);
            let differing: BTreeSet<_> = passes().flat_map(|pass| &pass.differing).copied().collect();
            let unchecked = passes().flat_map(|pass| &pass.unchecked).copied().chain(self.awaited(shard));
            let unchecked = unchecked.filter(|store| !differing.contains(store)).collect();
            let keys = passes().map(|pass| pass.keys).max().unwrap_or(0);
            ShardVerification { shard: shard.id, keys, differing, unchecked }
        };
        self.listed().map(combine).collect()
    }
}

impl Goal for Verification<'_> {
    type Output = bool;

    async fn poll(&mut self) -> Result<Step<bool>, AdminError> {
        let before = self.progress();
        let ask = |store| self.admin.command_store(&self.admin.map, store, self.id, Command::Verify);
        let stores: BTreeSet<StoreId> = self.listed().flat_map(|shard| self.awaited(shard)).collect();
        let mut is_running = false;
        for (store, reply) in ask_all(Vec::from_iter(stores), ask).await {
            let Ok(AdminReply::Verification(report)) = reply else { continue };
            is_running |= report.is_running;
            for pass in report.shards {
                self.passes.entry(pass.shard).or_default().insert(store, pass);
            }
        }
        let (done, all) = self.progress();
        if is_running || (done, all) != before {
            self.last_work = Instant::now();
        }
        if done < all && self.last_work.elapsed() < STUCK_AFTER {
            return Ok(Step::Pending(format!("{done} of {all} shards read")));
        }
        Ok(Step::Done(self.shards().iter().all(|shard| shard.differing.is_empty() && shard.unchecked.is_empty())))
    }
}
