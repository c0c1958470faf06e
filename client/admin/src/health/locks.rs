//! Adds the locks of transactions to the assessment. A stuck lock makes some keys of a working shard unavailable.

use ringkv_wire::store_status::LockStatus;

use super::{Cause, Health, ShardHealth, ShardState};
use crate::{Replies, ShardId};

/// The age from which a lock gets a note. A commit normally holds its locks for a few WAL writes.
const OLD_MS: u64 = 1_000;

/// Marks each shard whose leader reports a stuck lock, and names the shard that the lock waits for.
pub(super) fn add(replies: &Replies, health: &mut Health) {
    let stuck = |shard: &ShardHealth| {
        let lock = replies.get(&shard.leader?)?.as_ref().ok()?.shard(shard.id)?.oldest_lock?;
        let coordinator = health.shards.binary_search_by_key(&lock.coordinator, |other| Some(other.id)).ok();
        let remark = match coordinator.map(|at| health.shards[at].state) {
            Some(ShardState::Unavailable) => ", which is unavailable",
            Some(ShardState::RefusingWrites) => ", which refuses writes",
            _ => "",
        };
        lock.is_stuck.then(|| format!("{}{remark}", describe(shard.id, lock)))
    };
    let details: Vec<_> = health.shards.iter().map(stuck).collect();
    for (shard, detail) in health.shards.iter_mut().zip(details) {
        let Some(detail) = detail else { continue };
        shard.state = ShardState::Unavailable;
        let problem = health.problems.entry(Cause::LockStuck).or_default();
        problem.shards.insert(shard.id);
        problem.details.push(detail);
    }
}

/// Describes the oldest lock that is not stuck, if it is old.
pub(super) fn note(replies: &Replies) -> Option<String> {
    let replicas = replies.values().flatten().flat_map(|store| &store.shards);
    let locks = replicas.filter_map(|replica| Some((replica.shard, replica.oldest_lock?)));
    let old = locks.filter(|(_, lock)| !lock.is_stuck && lock.age_ms >= OLD_MS);
    let (shard, lock) = old.max_by_key(|(_, lock)| lock.age_ms)?;
    Some(format!("{}. Requests for the locked keys wait until its commit ends.", describe(shard, lock)))
}

fn describe(shard: ShardId, lock: LockStatus) -> String {
    let coordinator = lock.coordinator.map_or_else(|| "an unknown shard".to_owned(), |id| format!("shard {id}"));
    format!("shard {shard} has held a lock for {} s for a transaction of {coordinator}", lock.age_ms / 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::{Check, Report, Severity};
    use crate::health::{Verdict, notes};
    use crate::scene::Scene;

    /// Returns two shards, of which the first holds a lock for a transaction of the second.
    fn locked(age_ms: u64, is_stuck: bool) -> Scene {
        let mut scene = Scene::new(3, 3, 1);
        let coordinator = Some(scene.map.shards[1].id);
        scene.replica(0).oldest_lock = Some(LockStatus { age_ms, coordinator, is_stuck });
        scene
    }

    #[test]
    fn a_lock_that_is_not_stuck_gets_at_most_a_note() {
        let [young, old] = [OLD_MS - 1, 2_500].map(|age_ms| locked(age_ms, false));
        assert!(notes(&young.map, &young.replies).is_empty());
        old.expect(ShardState::Available, Verdict::Healthy, &[]);
        let text = notes(&old.map, &old.replies).concat();
        assert!(text.starts_with("shard s1.0 has held a lock for 2 s for a transaction of shard s1.1."), "{text}");
    }

    #[test]
    fn a_stuck_lock_fails_its_shard_although_all_replicas_work() {
        let scene = locked(6_000, true);
        let health = scene.expect(ShardState::Unavailable, Verdict::Failing, &[Cause::LockStuck]);
        assert_eq!(health.shards[1].state, ShardState::Available);
        assert!(notes(&scene.map, &scene.replies).is_empty());
    }

    #[test]
    fn only_the_lock_of_the_current_leader_counts() {
        let mut scene = locked(6_000, true);
        scene.replica(1).oldest_lock = scene.replica(0).oldest_lock.take();
        scene.expect(ShardState::Available, Verdict::Healthy, &[]);
    }

    #[test]
    fn the_doctor_names_the_locked_shard_and_its_coordinator() {
        let mut scene = locked(12_000, true);
        let coordinator = scene.map.shards[1].id;
        scene.replies.values_mut().flatten().for_each(|store| store.shards.retain(|it| it.shard != coordinator));
        let mut report = Report::default();
        report.check_cluster(&scene.survey(), None);
        let explanation = Cause::LockStuck.explain();
        let finding = report.findings.all.iter().find(|finding| finding.problem == explanation.description).unwrap();
        assert_eq!((finding.check, finding.severity), (Check::Health, Severity::Error));
        assert_eq!(finding.remedy, explanation.remedy);
        let observed = "shard s1.0 has held a lock for 12 s for a transaction of shard s1.1, which is unavailable";
        assert!(finding.evidence.iter().any(|evidence| evidence.observed == observed), "{finding:?}");
    }
}
