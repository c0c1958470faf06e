//! Compares the replicas of each shard by digest, in the background and on request. See `docs/design/copies.md`.
//!
//! A *pass* covers a shard in *steps*. The leader starts a step with a log entry. Each replica hashes the same range at
//! that index, and sends its digest to all others, so that a leader can be outvoted too. An eventual replica makes its
//! passes alone, and compares its objects with its Merkle tree.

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

/// The passes over one shard. Times are in boot ns.
#[derive(Debug, Default)]
struct Passes {
    /// A hash of the shard's replicas and their boots.
    members: Option<u64>,
    due_ns: u64,
    /// The start of the next step. A follower tracks it too, so that a pass survives a change of leader.
    cursor: Vec<u8>,
    /// The start and the findings of the current pass, if this store has led all of it.
    current: Option<(u64, ShardVerification)>,
    last: Option<(u64, ShardVerification)>,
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
    /// The own result, and the end of the wait for the others.
    hashed: Option<(Hashed, u64)>,
}

/// The verification of one store's replicas. The store starts one step at a time.
#[derive(Debug)]
pub struct Verifier {
    me: StoreId,
    shards: BTreeMap<ShardId, Passes>,
    step: Option<Step>,
    /// The earliest time of the next background step, boot ns.
    next_step_ns: u64,
    /// The IDs of the latest requests, each with its first arrival.
    requests: VecDeque<(u64, u64)>,
    requested_until_ns: u64,
}

impl Passes {
    /// Returns the hashes of the `voters` that can be compared with `own`.
    fn hashes(&self, own: &RangeDigest, voters: &BTreeSet<StoreId>) -> BTreeMap<StoreId, u64> {
        let digests = self.digests.iter().filter(|(_, it)| (it.index, it.dropped) == (own.index, own.dropped));
        digests.filter(|(store, _)| voters.contains(store)).map(|(&store, it)| (store, it.hash)).collect()
    }

    fn move_on(&mut self, now_ns: u64, next: Option<Vec<u8>>) {
        if self.cursor.is_empty() {
            self.due_ns = now_ns + PASS_INTERVAL_NS;
            self.is_disputed = false;
        }
        self.cursor = next.unwrap_or_default();
    }
}

/// Returns the hash on which more than half of `voters` replicas agree.
fn majority(hashes: &BTreeMap<StoreId, u64>, voters: usize) -> Option<u64> {
    hashes.values().copied().find(|hash| 2 * hashes.values().filter(|other| *other == hash).count() > voters)
}

impl Verifier {
    /// Creates the verifier of the store `me`.
    pub fn new(me: StoreId) -> Verifier {
        let (shards, requests) = Default::default();
        Verifier { me, shards, step: None, next_step_ns: 0, requests, requested_until_ns: 0 }
    }

    /// Takes the store's shards, each with a number that changes when a replica restarts or is replaced.
    pub fn follow(&mut self, now_ns: u64, shards: BTreeMap<ShardId, u64>) {
        // The sender of a request must still learn why a replica is gone.
        self.shards.retain(|shard, _| shards.contains_key(shard) || now_ns < self.requested_until_ns);
        for (shard, members) in shards {
            let passes = self.shards.entry(shard).or_default();
            if passes.members.replace(members) != Some(members) {
                passes.due_ns = now_ns + CHANGE_DELAY_NS;
                passes.outvoted_index = None;
                passes.digests.clear();
            }
        }
    }

    /// Starts or prolongs the request `id`, and returns its progress.
    pub fn on_request(&mut self, now_ns: u64, id: u64) -> VerificationReport {
        let since_ns = self.requests.iter().find(|request| request.0 == id).map(|request| request.1);
        self.requests.extend(since_ns.is_none().then_some((id, now_ns)));
        self.requests.drain(..self.requests.len().saturating_sub(REQUESTS_MAX));
        self.requested_until_ns = now_ns + REQUEST_NS;
        let passes = self.shards.values().filter_map(|passes| passes.last.as_ref());
        let shards = passes.filter(|(began_ns, _)| *began_ns >= since_ns.unwrap_or(now_ns)).map(|it| it.1.clone());
        VerificationReport { is_running: self.step.is_some(), shards: shards.collect() }
    }

    /// Returns the shard and the start of the step that is due. `may_start` takes a shard, and whether the step is
    /// requested. The caller then calls [`Verifier::on_started`], unless it fails.
    pub fn next_step(&mut self, now_ns: u64, may_start: impl Fn(ShardId, bool) -> bool) -> Option<(ShardId, Vec<u8>)> {
        let requested_ns = self.requests.back().filter(|_| now_ns < self.requested_until_ns).map(|request| request.1);
        let is_older = |pass: &Option<(u64, _)>| pass.as_ref().map(|it| it.0) < requested_ns;
        let is_due = |passes: &Passes| match requested_ns {
            Some(_) => is_older(&passes.last),
            None => now_ns >= self.next_step_ns && (now_ns >= passes.due_ns || !passes.cursor.is_empty()),
        };
        let shards = self.shards.iter_mut().take_while(|_| self.step.is_none());
        let due =
            shards.filter(|(shard, it)| (it.is_repeating || is_due(it)) && may_start(**shard, requested_ns.is_some()));
        let (&shard, passes) = due.min_by_key(|(_, it)| (!it.is_repeating, it.cursor.is_empty(), it.due_ns))?;
        if !passes.is_repeating && (passes.cursor.is_empty() || is_older(&passes.current)) {
            passes.cursor.clear();
            passes.current = Some((now_ns, ShardVerification { shard, ..Default::default() }));
        }
        Some((shard, passes.cursor.clone()))
    }

    /// Records that `voters` will hash the next range of `shard` at the log index `index`.
    pub fn on_started(&mut self, shard: ShardId, index: u64, voters: BTreeSet<StoreId>) {
        self.step = Some(Step { shard, index, voters, hashed: None });
    }

    /// Gives up the current step, unless its own result has arrived or `is_pending` for its shard and index.
    pub fn abandon_unless(&mut self, now_ns: u64, is_pending: impl Fn(ShardId, u64) -> bool) {
        if self.step.take_if(|step| step.hashed.is_none() && !is_pending(step.shard, step.index)).is_some() {
            self.next_step_ns = now_ns + CHANGE_DELAY_NS;
        }
    }

    /// Takes the own result of a step, whichever store has started it.
    pub fn on_hashed(&mut self, now_ns: u64, hashed: Hashed) {
        let RangeDigest { shard, index, .. } = hashed.digest;
        if let Some(step) = self.step.as_mut().filter(|step| (step.shard, step.index) == (shard, index)) {
            let deadline_ns = now_ns + DIGEST_WAIT_NS + 4 * hashed.elapsed_ns;
            step.hashed = Some((hashed, deadline_ns));
        } else if let Some(passes) = self.shards.get_mut(&shard) {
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
        let Some((&own, agreed)) = hashes.get(&self.me).zip(majority(&hashes, voters.len())) else { return false };
        if own == agreed {
            // A former leader drops its finding at the end of another leader's clean pass.
            let is_leading = self.step.as_ref().is_some_and(|step| step.shard == digest.shard);
            passes.has_mismatch &= is_leading || passes.is_disputed || !passes.cursor.is_empty();
            passes.outvoted_index = None;
            return false;
        }
        *passes.outvoted_index.get_or_insert(digest.index) != digest.index
    }

    /// Ends the current step if each voter that `is_reachable` has answered, or the wait is over. Returns the shard of
    /// an eventual replica that has differed from its Merkle tree twice.
    pub fn poll(&mut self, now_ns: u64, node_stores: u16, is_reachable: impl Fn(StoreId) -> bool) -> Option<ShardId> {
        let Step { shard, voters, hashed, .. } = self.step.take_if(|step| {
            let Some(((own, deadline_ns), passes)) = step.hashed.as_ref().zip(self.shards.get(&step.shard)) else {
                return step.hashed.is_some();
            };
            let hashes = passes.hashes(&own.digest, &step.voters);
            now_ns >= *deadline_ns || step.voters.iter().all(|it| hashes.contains_key(it) || !is_reachable(*it))
        })?;
        let ((own, _), passes) = hashed.zip(self.shards.get_mut(&shard))?;
        let factor = PAUSE_FACTOR * voters.len() as u64 * u64::from(node_stores);
        let pause_ns = factor.saturating_mul(own.elapsed_ns).clamp(SECOND_NS, PASS_INTERVAL_NS);
        self.next_step_ns = now_ns + pause_ns;
        let hashes = passes.hashes(&own.digest, &voters);
        let is_unanimous = hashes.values().all(|hash| *hash == own.digest.hash);
        let right = own.expected.or(majority(&hashes, voters.len())).or(is_unanimous.then_some(own.digest.hash));
        let differing = Vec::from_iter(hashes.iter().filter(|(_, hash)| Some(**hash) != right).map(|it| *it.0));
        passes.is_repeating = !differing.is_empty() && !passes.is_repeating;
        if passes.is_repeating {
            return None;
        }
        passes.has_mismatch |= right.is_none();
        if let Some((_, found)) = &mut passes.current {
            found.keys += own.keys;
            found.differing.extend(&differing);
            found.unchecked.extend(voters.iter().filter(|voter| !hashes.contains_key(voter)));
        }
        // A wrong replica stops, so its pass ends here.
        let is_wrong = right.is_some() && differing.contains(&self.me);
        if let Some(pass) = passes.current.take_if(|_| own.next.is_none() || is_wrong) {
            passes.has_mismatch &= !pass.1.differing.is_empty() || !pass.1.unchecked.is_empty();
            passes.last = Some(pass);
        }
        passes.move_on(now_ns, own.next);
        passes.is_disputed |= !differing.is_empty();
        (own.expected.is_some() && is_wrong).then_some(shard)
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
            let next = verifier.next_step(now_ns, |_, _| true).unwrap().1.is_empty().then(|| vec![1]);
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
