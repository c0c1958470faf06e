//! Starts splits as fast as the cluster accepts them, and follows their progress.

mod target;

use std::collections::BTreeSet;
use std::time::Duration;

use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::ShardState;

use super::{Goal, Step};
use crate::text::names;
use crate::{Admin, AdminError, ShardId, StoreId};
pub use target::{SplitProgress, SplitTarget};

/// The most commands between two maps. It bounds the load on a meta leader that accepts none of them.
const ATTEMPTS_MAX: usize = 32;

/// Splits shards until a target is reached. A split cannot be undone.
///
/// Each poll derives the next splits from the map, so a second wait continues the work of an interrupted one.
#[derive(Debug)]
pub struct Split<'a> {
    admin: &'a mut Admin,
    target: &'a SplitTarget,
    /// Whether the wait ends as soon as the last split has started. By default, it ends when the new shards serve.
    pub ends_at_start: bool,
    /// The shards whose splits the cluster has accepted during this wait.
    pub started: Vec<ShardId>,
}

impl<'a> Split<'a> {
    /// Returns the goal of reaching `target`.
    pub fn new(admin: &'a mut Admin, target: &'a SplitTarget) -> Split<'a> {
        Split { admin, target, ends_at_start: false, started: Vec::new() }
    }

    /// Returns the distance from the target at the last poll.
    pub fn progress(&self) -> SplitProgress {
        self.target.progress(&self.admin.map)
    }

    /// Starts those of the next splits whose stores are free. `rewriting` are the shards with inherited tables.
    /// Returns what the other splits wait for.
    async fn start_next(&mut self, rewriting: &[ShardId]) -> Result<String, AdminError> {
        let map = self.admin.map.clone();
        let progress = self.target.progress(&map);
        let running = Vec::from_iter(map.splitting_shards());
        let mut obstacle = match (&running[..], rewriting) {
            ([], []) => "the next split is starting".to_owned(),
            ([], _) => format!("the stores of {} are rewriting inherited tables", names(rewriting)),
            _ => format!("the split of {} is running; if that lasts, see `kvctl status`", names(&running)),
        };
        let stores = |shard: ShardId| map.shard(shard).into_iter().flat_map(|shard| shard.stores());
        let mut busy: BTreeSet<StoreId> = running.iter().chain(rewriting).flat_map(|&shard| stores(shard)).collect();
        let mut unstarted = progress.unstarted;
        let mut attempts = 0;
        let mut next = progress.next;
        // A shard that moves cannot split, and must not use up the attempts of the others.
        next.sort_by_key(|&shard| map.shard(shard).map(|shard| shard.state) != Some(ShardState::Settled));
        for shard in next {
            if unstarted == 0 || attempts == ATTEMPTS_MAX || stores(shard).any(|store| busy.contains(&store)) {
                continue;
            }
            attempts += 1;
            match self.admin.attempt(Command::Split(shard)).await {
                Ok(AdminReply::Done { epoch }) => {
                    busy.extend(stores(shard));
                    self.started.push(shard);
                    unstarted -= 1;
                    // The next poll fetches the map if this fails.
                    let _best_effort = self.admin.refresh(epoch).await;
                }
                Ok(AdminReply::Refused(reason)) => return Err(AdminError::Refused(reason)),
                Err(error @ (AdminError::Refused(_) | AdminError::Denied(_))) => return Err(error),
                Ok(AdminReply::Unavailable(reason)) => obstacle = reason,
                Ok(other) => obstacle = format!("unexpected reply {other:?}"),
                Err(error) => {
                    obstacle = error.into_cause();
                    break;
                }
            }
        }
        Ok(obstacle)
    }
}

impl Goal for Split<'_> {
    type Output = ();

    fn interval(&self) -> Duration {
        self.admin.poll_interval(Duration::from_millis(100))
    }

    async fn poll(&mut self) -> Result<Step<()>, AdminError> {
        let obstacle = match self.admin.plan(Vec::new()).await {
            Ok(plan) => self.start_next(&plan.rewriting).await?,
            Err(error) => return Step::retry(error),
        };
        let progress = self.progress();
        let is_done = progress.unstarted == 0 && (self.ends_at_start || progress.running.is_empty());
        Ok(if is_done { Step::Done(()) } else { Step::Pending(obstacle) })
    }
}
