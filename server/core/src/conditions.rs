//! The list of a store's problems, which the log, the metrics and the status share.

use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::store_status::{Cause, Condition};
use std::collections::BTreeMap;

/// A problem becomes a condition after this time. Restarts and elections cause shorter ones in a healthy cluster.
const GRACE_NS: u64 = 2_000_000_000;

/// A cause, with the other store that it concerns.
pub type Subject = (Cause, Option<StoreId>);
/// The problems of one moment, each with its shards.
pub type Problems = BTreeMap<Subject, Vec<ShardId>>;

/// Tracks for how long each problem has lasted.
#[derive(Debug, Default)]
pub struct Conditions {
    since_ns: BTreeMap<Subject, u64>,
    standing: Vec<Condition>,
}

impl Conditions {
    /// Takes the `problems` of the boot time `now_ns`. Returns the conditions that have begun, and those that have
    /// ended.
    pub fn update(&mut self, now_ns: u64, problems: Problems) -> [Vec<Condition>; 2] {
        self.since_ns.retain(|subject, _| problems.contains_key(subject));
        let standing = problems.into_iter().filter_map(|((cause, peer), shards)| {
            debug_assert!(Cause::OF_CONDITIONS.contains(&cause), "the metrics must know each cause");
            let age_ns = now_ns.saturating_sub(*self.since_ns.entry((cause, peer)).or_insert(now_ns));
            let is_certain = matches!(cause, Cause::Conflict | Cause::LostWrites | Cause::Diverged | Cause::Mismatch);
            (is_certain || age_ns >= GRACE_NS).then_some(Condition { cause, peer, shards, age_ms: age_ns / 1_000_000 })
        });
        let before = std::mem::replace(&mut self.standing, standing.collect());
        [(&self.standing, &before), (&before, &self.standing)].map(|(these, others)| {
            let is_absent =
                |it: &&Condition| others.iter().all(|other| (other.cause, other.peer) != (it.cause, it.peer));
            these.iter().filter(is_absent).cloned().collect()
        })
    }

    /// Returns the conditions as of the last update, in the order of their causes.
    pub fn standing(&self) -> &[Condition] {
        &self.standing
    }
}
