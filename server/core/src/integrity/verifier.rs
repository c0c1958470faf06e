//! Compares the replicas of each shard by digest, in the background and on request. See `docs/design/accidents.md`.
//!
//! A *pass* covers a shard in *steps*. The leader starts a step with a log entry. Each replica hashes the same range at
//! that index, and sends its digest to all others, so that a leader can be outvoted too. An eventual replica makes its
//! passes alone, and compares its objects with its Merkle tree.
//!
//! A step that finds a difference is repeated, because a read may have gone wrong. Only the second finding counts:
//!
//! | Finding | Consequence |
//! |---|---|
//! | A majority of the voters contradicts a replica | The replica has diverged. It stops, and is replaced. |
//! | The replicas differ, and no majority agrees | The leader reports a *mismatch*. Nothing is deleted. |
//! | The objects of an eventual replica do not match its Merkle tree | The replica is damaged. |

use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::admin::{ShardVerification, VerificationReport};
use ringkv_wire::msg::meta::RangeDigest;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const SECOND_NS: u64 = 1_000_000_000;
/// The pause between two passes over a shard.
const PASS_INTERVAL_NS: u64 = 600 * SECOND_NS;
/// The delay of a pass after a replica has restarted or was replaced.
const CHANGE_DELAY_NS: u64 = 10 * SECOND_NS;
/// The pause after a background step, per unit of time that all replicas spend on it and per store of the node. All
/// stores of a node together then use 1.3% of one core.
const PAUSE_FACTOR: u64 = 75;
/// The time for which a step waits for the other replicas, besides 4 times the own duration.
const DIGEST_WAIT_NS: u64 = 3 * SECOND_NS;
/// The time for which a request keeps the store at full speed.
const REQUEST_NS: u64 = 10 * SECOND_NS;
/// The number of requests that a store remembers.
const REQUESTS_MAX: usize = 16;

/// The result of hashing one range on this store.
#[derive(Clone, Debug)]
pub struct Hashed {
    /// The digest.
    pub digest: RangeDigest,
    /// For an eventual replica, the hash that its Merkle tree has for the range.
    pub expected: Option<u64>,
    /// The number of keys.
    pub keys: u64,
    /// The start of the next range, or `None` at the end of the shard.
    pub next: Option<Vec<u8>>,
    /// The time that the work took.
    pub elapsed_ns: u64,
}

/// A step that the store should start.
#[derive(Debug)]
pub struct DueStep {
    /// The shard.
    pub shard: ShardId,
    /// The start of the range. It is empty at the start of a pass.
    pub start: Vec<u8>,
}

/// A pass that this store has led from its start.
#[derive(Debug)]
struct Pass {
    began_ns: u64,
    found: ShardVerification,
}

/// An operator's request for one pass over each shard, without pauses.
#[derive(Debug)]
struct Request {
    id: u64,
    /// The first arrival, boot ns. Only a pass that has begun since then answers the request.
    since_ns: u64,
}

/// The passes over one shard. Times are in boot ns.
#[derive(Debug, Default)]
struct Passes {
    /// A hash of the shard's replicas and their boots.
    members: Option<u64>,
    due_ns: u64,
    /// The start of the next step. A follower tracks it too, so that a pass survives a change of leader.
    cursor: Vec<u8>,
    /// The current pass, if this store has led all of it.
    current: Option<Pass>,
    last: Option<Pass>,
    /// Whether the next step repeats one that has found a difference.
    is_repeating: bool,
    /// The latest digest of each replica, including the own one.
    digests: BTreeMap<StoreId, RangeDigest>,
    /// The index at which a majority has first contradicted this replica, unless it has agreed since.
    outvoted_index: Option<u64>,
    /// Whether replicas have differed without a majority, and no clean pass has followed.
    has_mismatch: bool,
    /// Whether any digests of the current pass have differed.
    is_disputed: bool,
}

/// The step that this store has started.
#[derive(Debug)]
struct Step {
    shard: ShardId,
    index: u64,
    voters: BTreeSet<StoreId>,
    own: Option<OwnResult>,
}

/// This store's result of the step that it has started.
#[derive(Debug)]
struct OwnResult {
    hashed: Hashed,
    /// The end of the wait for the other digests, boot ns.
    deadline_ns: u64,
}

/// The verification of one store's replicas. The store starts one step at a time.
#[derive(Debug)]
pub struct Verifier {
    me: StoreId,
    shards: BTreeMap<ShardId, Passes>,
    step: Option<Step>,
    /// The earliest time of the next background step, boot ns.
    next_step_ns: u64,
    /// The latest requests, oldest first.
    requests: VecDeque<Request>,
    requested_until_ns: u64,
}

impl Passes {
    /// Returns the hashes of the `voters` that can be compared with `own`.
    fn hashes(&self, own: &RangeDigest, voters: &BTreeSet<StoreId>) -> BTreeMap<StoreId, u64> {
        // A hash omits the dropped keyspaces, and the replicas learn of a drop at different times.
        let digests = self.digests.iter().filter(|(_, it)| it.index == own.index && it.dropped == own.dropped);
        digests.filter(|(store, _)| voters.contains(store)).map(|(&store, it)| (store, it.hash)).collect()
    }

    /// Compares the digests of a step that the store `me` has led. Returns whether its own replica is wrong.
    fn end_step(&mut self, now_ns: u64, me: StoreId, own: Hashed, voters: &BTreeSet<StoreId>) -> bool {
        let hashes = self.hashes(&own.digest, voters);
        // If too few voters have answered for a majority, those that agree are no mismatch.
        let is_unanimous = hashes.values().all(|hash| *hash == own.digest.hash);
        let right = own.expected.or(majority(&hashes, voters.len())).or(is_unanimous.then_some(own.digest.hash));
        let differing = Vec::from_iter(hashes.keys().copied().filter(|store| Some(hashes[store]) != right));

        // The cursor stays after a first difference, so that the next step hashes the same range.
        self.is_repeating = !differing.is_empty() && !self.is_repeating;
        if self.is_repeating {
            return false;
        }
        if right.is_none() {
            debug_assert!(!differing.is_empty(), "a mismatch must name the replicas that differ");
            self.has_mismatch = true;
        }
        if let Some(Pass { found, .. }) = &mut self.current {
            debug_assert_eq!(found.shard, own.digest.shard, "a step must count for the pass over its own shard");
            found.keys += own.keys;
            found.differing.extend(&differing);
            found.unchecked.extend(voters.iter().filter(|voter| !hashes.contains_key(voter)));
        }

        // A wrong replica stops, so its pass ends here.
        let is_wrong = right.is_some() && differing.contains(&me);
        let ends_pass = own.next.is_none() || is_wrong;
        if ends_pass && let Some(pass) = self.current.take() {
            // A voter that has not answered may be the one that differs.
            let is_clean = pass.found.differing.is_empty() && pass.found.unchecked.is_empty();
            if is_clean {
                self.has_mismatch = false;
            }
            self.last = Some(pass);
        }
        self.move_on(now_ns, own.next);
        self.is_disputed |= !differing.is_empty();
        is_wrong
    }

    /// Moves the cursor past a step. The first step of a pass also schedules the next pass.
    fn move_on(&mut self, now_ns: u64, next: Option<Vec<u8>>) {
        debug_assert!(!self.is_repeating, "a repeated step must cover the same range");
        if self.cursor.is_empty() {
            self.due_ns = now_ns + PASS_INTERVAL_NS;
            self.is_disputed = false;
        }
        self.cursor = next.unwrap_or_default();
    }
}

/// Returns the hash on which more than half of `voters` replicas agree.
fn majority(hashes: &BTreeMap<StoreId, u64>, voters: usize) -> Option<u64> {
    debug_assert!(hashes.len() <= voters, "only voters may count towards a majority");
    hashes.values().copied().find(|hash| 2 * hashes.values().filter(|other| *other == hash).count() > voters)
}

impl Verifier {
    /// Creates the verifier of the store `me`.
    pub fn new(me: StoreId) -> Verifier {
        Verifier {
            me,
            shards: BTreeMap::new(),
            step: None,
            next_step_ns: 0,
            requests: VecDeque::new(),
            requested_until_ns: 0,
        }
    }

    /// Takes the store's shards, each with a number that changes when a replica restarts or is replaced.
    pub fn follow(&mut self, now_ns: u64, shards: BTreeMap<ShardId, u64>) {
        // The sender of a request must still learn why a replica is gone.
        self.shards.retain(|shard, _| shards.contains_key(shard) || now_ns < self.requested_until_ns);
        for (shard, members) in shards {
            let passes = self.shards.entry(shard).or_default();
            // A replica may have returned with other data, so a pass follows soon, and the old digests no longer count.
            let has_changed = passes.members.replace(members) != Some(members);
            if has_changed {
                passes.due_ns = now_ns + CHANGE_DELAY_NS;
                passes.outvoted_index = None;
                passes.digests.clear();
            }
        }
    }

    /// Starts or prolongs the request `id`, and returns its progress.
    pub fn on_request(&mut self, now_ns: u64, id: u64) -> VerificationReport {
        let known = self.requests.iter().find(|request| request.id == id);
        let since_ns = known.map_or(now_ns, |request| request.since_ns);
        if known.is_none() {
            self.requests.push_back(Request { id, since_ns });
        }
        self.requests.drain(..self.requests.len().saturating_sub(REQUESTS_MAX));
        self.requested_until_ns = now_ns + REQUEST_NS;
        let passes = self.shards.values().filter_map(|passes| passes.last.as_ref());
        let shards = passes.filter(|pass| pass.began_ns >= since_ns).map(|pass| pass.found.clone());
        VerificationReport { is_running: self.step.is_some(), shards: shards.collect() }
    }

    /// Returns the step that is due. `may_start` takes a shard, and whether the step is requested. The caller then
    /// calls [`Verifier::on_started`], unless it fails.
    pub fn next_step(&mut self, now_ns: u64, may_start: impl Fn(ShardId, bool) -> bool) -> Option<DueStep> {
        if self.step.is_some() {
            return None;
        }
        let request = self.requests.back().filter(|_| now_ns < self.requested_until_ns);
        let misses_request = |pass: &Option<Pass>| {
            request.is_some_and(|request| pass.as_ref().is_none_or(|pass| pass.began_ns < request.since_ns))
        };
        let is_pause_over = now_ns >= self.next_step_ns;
        let is_due = |passes: &Passes| match request {
            _ if passes.is_repeating => true,
            Some(_) => misses_request(&passes.last),
            None => is_pause_over && (now_ns >= passes.due_ns || !passes.cursor.is_empty()),
        };
        let due = self.shards.iter_mut().filter(|(shard, it)| is_due(it) && may_start(**shard, request.is_some()));
        // A repetition comes first, then a pass that has begun, then the pass that has waited longest.
        let (&shard, passes) = due.min_by_key(|(_, it)| (!it.is_repeating, it.cursor.is_empty(), it.due_ns))?;
        // A request restarts an older pass, because the ranges behind the cursor may have changed since.
        let needs_new_pass = passes.cursor.is_empty() || misses_request(&passes.current);
        if needs_new_pass && !passes.is_repeating {
            passes.cursor.clear();
            passes.current = Some(Pass { began_ns: now_ns, found: ShardVerification { shard, ..Default::default() } });
        }
        Some(DueStep { shard, start: passes.cursor.clone() })
    }

    /// Records that `voters` will hash the next range of `shard` at the log index `index`.
    pub fn on_started(&mut self, shard: ShardId, index: u64, voters: BTreeSet<StoreId>) {
        debug_assert!(self.step.is_none(), "a store leads one step at a time");
        self.step = Some(Step { shard, index, voters, own: None });
    }

    /// Gives up the current step, unless its own result has arrived or `is_pending` for its shard and index.
    pub fn abandon_unless(&mut self, now_ns: u64, is_pending: impl Fn(ShardId, u64) -> bool) {
        let is_lost = self.step.as_ref().is_some_and(|step| step.own.is_none() && !is_pending(step.shard, step.index));
        if is_lost {
            self.step = None;
            self.next_step_ns = now_ns + CHANGE_DELAY_NS;
        }
    }

    /// Takes the own result of a step, whichever store has started it.
    pub fn on_hashed(&mut self, now_ns: u64, hashed: Hashed) {
        let RangeDigest { shard, index, .. } = hashed.digest;
        if let Some(step) = self.step.as_mut().filter(|step| step.shard == shard && step.index == index) {
            let deadline_ns = now_ns + DIGEST_WAIT_NS + 4 * hashed.elapsed_ns;
            step.own = Some(OwnResult { hashed, deadline_ns });
        } else if let Some(passes) = self.shards.get_mut(&shard) {
            // This store does not lead the step, so its own findings no longer cover the whole pass.
            passes.current = None;
            passes.is_repeating = false;
            passes.move_on(now_ns, hashed.next);
        }
    }

    /// Takes the digest of one of the `voters`, which may be this store. Returns whether a majority has contradicted
    /// the own replica twice in a row. Once is not enough, because a read may have gone wrong.
    pub fn on_digest(&mut self, from: StoreId, digest: RangeDigest, voters: &BTreeSet<StoreId>) -> bool {
        let Some(passes) = self.shards.get_mut(&digest.shard).filter(|_| voters.contains(&from)) else { return false };
        passes.digests.insert(from, digest);
        let hashes = passes.hashes(&digest, voters);
        passes.is_disputed |= hashes.values().any(|hash| *hash != digest.hash);
        let Some(&own) = hashes.get(&self.me) else { return false };
        let Some(agreed) = majority(&hashes, voters.len()) else { return false };
        if own == agreed {
            // A former leader drops its finding at the end of another leader's clean pass.
            let is_leading = self.step.as_ref().is_some_and(|step| step.shard == digest.shard);
            let ends_clean_pass = passes.cursor.is_empty() && !passes.is_disputed;
            if ends_clean_pass && !is_leading {
                passes.has_mismatch = false;
            }
            passes.outvoted_index = None;
            return false;
        }
        debug_assert!(voters.len() >= 3, "a single voter must not outvote another");
        // A further digest of the same step is no second finding.
        let first_index = *passes.outvoted_index.get_or_insert(digest.index);
        first_index != digest.index
    }

    /// Ends the current step if each voter that `is_reachable` has answered, or the wait is over. Returns the shard of
    /// an eventual replica that has differed from its Merkle tree twice.
    pub fn poll(&mut self, now_ns: u64, node_stores: u16, is_reachable: impl Fn(StoreId) -> bool) -> Option<ShardId> {
        if !self.is_step_over(now_ns, is_reachable) {
            return None;
        }
        let Step { shard, voters, own, .. } = self.step.take()?;
        let own = own?.hashed;
        let passes = self.shards.get_mut(&shard)?;
        let factor = PAUSE_FACTOR * voters.len() as u64 * u64::from(node_stores);
        let pause_ns = factor.saturating_mul(own.elapsed_ns).clamp(SECOND_NS, PASS_INTERVAL_NS);
        self.next_step_ns = now_ns + pause_ns;
        // A Raft replica learns from `on_digest` that it is wrong, whether it leads or follows.
        let is_eventual = own.expected.is_some();
        let is_wrong = passes.end_step(now_ns, self.me, own, &voters);
        (is_eventual && is_wrong).then_some(shard)
    }

    fn is_step_over(&self, now_ns: u64, is_reachable: impl Fn(StoreId) -> bool) -> bool {
        let Some(Step { shard, voters, own: Some(own), .. }) = &self.step else { return false };
        // No digest counts for a shard that has left the store.
        let Some(passes) = self.shards.get(shard) else { return true };
        let hashes = passes.hashes(&own.hashed.digest, voters);
        let is_awaited = |voter: &StoreId| !hashes.contains_key(voter) && is_reachable(*voter);
        now_ns >= own.deadline_ns || !voters.iter().any(is_awaited)
    }

    /// Returns the shards whose replicas differ without a majority.
    pub fn mismatches(&self) -> impl Iterator<Item = ShardId> {
        self.shards.iter().filter(|(_, passes)| passes.has_mismatch).map(|(&shard, _)| shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::NodeId;

    #[test]
    fn mismatch_lasts_until_a_whole_pass_agrees() {
        let shard = ShardId::META;
        let stores = [1, 2, 3].map(|node| StoreId { node: NodeId(node), store: 0 });
        let mut verifier = Verifier::new(stores[0]);
        let voters = BTreeSet::from(stores);
        let mut index = 0;
        verifier.follow(0, BTreeMap::from([(shard, 0)]));
        // The shard has two ranges.
        let step = |hashes: [u64; 3]| {
            index += 1;
            let now_ns = index * PASS_INTERVAL_NS;
            let digest = |hash| RangeDigest { shard, index, dropped: 0, hash };
            let next = verifier.next_step(now_ns, |_, _| true).unwrap().start.is_empty().then(|| vec![1]);
            verifier.on_started(shard, index, voters.clone());
            verifier
                .on_hashed(now_ns, Hashed { digest: digest(hashes[0]), expected: None, keys: 1, next, elapsed_ns: 0 });
            stores.iter().zip(hashes).for_each(|(&from, hash)| _ = verifier.on_digest(from, digest(hash), &voters));
            verifier.poll(now_ns, 1, |_| true);
            verifier.mismatches().count()
        };
        let equal = [1; 3];
        let different = [1, 2, 3];
        assert_eq!([equal, different, different, equal, equal].map(step), [0, 0, 1, 1, 0]);
    }
}
