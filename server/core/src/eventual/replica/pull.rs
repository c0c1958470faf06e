//! Anti-entropy (Dynamo §4.7): a replica pulls from one other replica at a time. Copies and hand-overs are pulls too.
//!
//! 1. The source names S, the writes that it durably reflects.
//! 2. The puller compares the Merkle trees, and fetches the objects of the leaves that differ. The source omits the
//!    objects that the puller's `seen` covers.
//! 3. The puller then reflects S, and adds it to its `seen`. It also keeps S as the source's *report*, for the purge.
//!
//! One pass suffices under continuous writes, because S is fixed before the comparison. An interrupted pull keeps the
//! objects that it has merged, and leaves `seen` alone. So does a *partial* pull, in which a full disk takes only the
//! objects that free space.

use super::Replica;
use super::objects::{Merged, Origin};
use crate::commit_time::Timeout;
use crate::eventual::merkle::leaves_below;
use crate::eventual::step::{Local, Step};
use crate::space::Level;
use bytes::Bytes;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::peer::{Body, Message, Objects, Summary};
use ringkv_wire::ids::{MemberId, StoreId};
use ringkv_wire::limits::MERKLE_LEAVES;
use ringkv_wire::ring::topology::ReplicaRole;
use std::collections::{BTreeMap, BTreeSet};

/// Mean interval between two pulls of a replica, ns.
const INTERVAL_NS: u64 = 1_000_000_000;
/// Mean delay before a pull that could not start or finish is tried again, ns.
const RETRY_NS: u64 = 200_000_000;
/// Time to wait for the first reply to a request. It doubles with each attempt, because the source repeats its reads.
const TIMEOUT: Timeout = Timeout { min_ms: 2_000, commits: 8 };
/// Number of attempts of the first request of a pull, and of each later one.
const BEGIN_ATTEMPTS: u32 = 2;
const ATTEMPTS: u32 = 4;
/// Number of a store's transfers at which a routine pull waits. The planner gives a store at most 2 copies at a time.
const TRANSFERS_MAX: usize = 4;
/// Maximum number of leaves in one fetch.
const FETCH_LEAVES_MAX: usize = 256;
/// A pull fetches leaves of about this total size without the filter of `seen`, and at least one leaf.
const UNFILTERED_BYTES: u64 = 64 << 10;
/// A byte that the source reads counts this many times less toward the rate limit than a byte that it sends.
const READ_DISCOUNT: u64 = 4;
/// Leaves also differ by the writes that are in progress. A pull compares them again if they hold this many bytes.
const RECOMPARE_BYTES: u64 = 256 << 10;
/// Pause before such a comparison, ns.
const RECOMPARE_NS: u64 = 50_000_000;
/// The rate at which sources read for all routine pulls of a store, on average. It stretches the interval up to a
/// limit.
const ROUTINE_BYTES_PER_S: u64 = 16 << 20;
const INTERVAL_MAX_NS: u64 = 30_000_000_000;
/// Maximum number of remembered offers. An unlisted replica repeats its offer.
const OFFERS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Puller {
    /// Time of the next pull, request or timeout, boot ns.
    pub due_ns: u64,
    current: Option<Pull>,
    /// The number of the last pull. It is the upper half of the pull's message IDs, which are thus unique.
    number: u32,
    /// The unlisted replicas that have asked for a pull.
    offers: BTreeSet<MemberId>,
    /// Whether the last pull was for an offer. Offers that keep failing must not displace the owners.
    took_offer: bool,
}

impl Puller {
    pub fn new(random: u64) -> Puller {
        Puller { due_ns: 0, current: None, number: random as u32, offers: BTreeSet::new(), took_offer: false }
    }
}

#[derive(Debug)]
struct Pull {
    source: MemberId,
    hand_over: bool,
    /// Whether the disk had no space for an object.
    is_partial: bool,
    began_ns: u64,
    /// The current request, its ID, and the number of times that it was sent.
    request: Body,
    id: u64,
    attempts: u32,
    summary: Option<Summary>,
    /// The leaves that remain to be fetched with the filter of `seen`, and after them without it.
    filtered: Vec<u16>,
    unfiltered: Vec<u16>,
    /// The size of the part of the current page that is merged.
    bytes: u64,
    /// The bytes that the source has read so far.
    read_bytes: u64,
}

fn jitter<T>(cx: &Step<'_, T>, mean_ns: u64) -> u64 {
    cx.now.boot_ns + mean_ns / 2 + cx.random % mean_ns
}

impl<T> Replica<T> {
    /// Returns whether the replica is in a pull that has found differences.
    pub fn is_transferring(&self) -> bool {
        self.puller.current.as_ref().is_some_and(|pull| pull.summary.is_some())
    }

    /// Returns the bytes that a newcomer has received of its copy, and an estimate of the copy's size.
    pub fn copy_progress(&self) -> Option<(u64, u64)> {
        let pull = self.puller.current.as_ref().filter(|_| self.state().phase == Phase::Copying)?;
        let done = u64::from(*pull.filtered.first()?).max(1);
        Some((self.state().bytes, self.state().bytes.saturating_mul(MERKLE_LEAVES as u64) / done))
    }

    /// Makes a pull due from each owner on `store`, or from all owners.
    pub fn pull_soon(&mut self, store: Option<StoreId>) {
        let owners = self.membership.owners.iter_mut();
        for owner in owners.filter(|owner| store.is_none_or(|store| store == owner.member.store)) {
            owner.pull_due_ns = 0;
            // The request of a pull from that store may have been lost with the previous connection.
            if self.puller.current.as_ref().is_none_or(|pull| Some(pull.source.store) == store && pull.attempts == 1) {
                self.puller.due_ns = 0;
            }
        }
    }

    pub(super) fn on_offer(&mut self, from: MemberId) {
        let puller = &mut self.puller;
        let is_running = puller.current.as_ref().is_some_and(|pull| pull.source == from);
        if !is_running && puller.offers.len() < OFFERS_MAX && puller.offers.insert(from) && puller.current.is_none() {
            puller.due_ns = 0;
        }
    }

    pub(super) fn tick_pull(&mut self, cx: &mut Step<'_, T>) {
        if cx.now.boot_ns < self.puller.due_ns {
            return;
        }
        let Some(pull) = &self.puller.current else { return self.begin_pull(cx) };
        // No other owner can stand in for a leaver, however slow it is.
        let has_alternative = pull.summary.is_none() && self.leaver_to_relieve() != Some(pull.source);
        let attempts_max = if has_alternative { BEGIN_ATTEMPTS } else { ATTEMPTS };
        if pull.attempts >= attempts_max || (pull.attempts > 0 && !cx.is_live(pull.source.store)) {
            return self.abandon_pull(cx);
        }
        self.send_pull_request(cx);
    }

    fn begin_pull(&mut self, cx: &mut Step<'_, T>) {
        let Some((source, hand_over)) = self.pick_source(cx) else {
            let later = self.membership.owners.iter().map(|owner| owner.pull_due_ns).filter(|&at| at > cx.now.boot_ns);
            self.puller.due_ns = later.fold(cx.now.boot_ns + INTERVAL_NS, u64::min);
            return;
        };
        let owners = self.membership.owners.len() as u64;
        if let Some(owner) = self.membership.owner_mut(source) {
            owner.pull_due_ns = jitter(cx, owners * INTERVAL_NS);
        }
        let revision = self.membership.revision;
        let root = self.merkle.root();
        let seen = self.state().seen.clone();
        self.puller.number = self.puller.number.wrapping_add(1);
        self.puller.current = Some(Pull {
            source,
            hand_over,
            is_partial: false,
            began_ns: cx.now.boot_ns,
            request: Body::Begin { revision, root, seen, hand_over },
            id: u64::from(self.puller.number) << 32 | 1,
            attempts: 0,
            summary: None,
            filtered: Vec::new(),
            unfiltered: Vec::new(),
            bytes: 0,
            read_bytes: 0,
        });
        self.send_pull_request(cx);
    }

    /// Returns the replica to pull from now, and whether it must have stopped.
    fn pick_source(&mut self, cx: &Step<'_, T>) -> Option<(MemberId, bool)> {
        let phase = self.state().phase;
        let has_room = cx.has_room && (phase != Phase::Copying || cx.disk.level == Level::Enough);
        if !self.is_listed() || phase == Phase::Stopped || !has_room || self.has_untrusted_state() {
            return None;
        }
        let may_take_offer = phase == Phase::Established && !std::mem::take(&mut self.puller.took_offer);
        if let Some(offer) = may_take_offer.then(|| self.puller.offers.pop_first()).flatten() {
            self.puller.took_offer = true;
            return Some((offer, true));
        }
        let owners = self.membership.owners.iter().filter(|owner| {
            let may_serve = phase != Phase::Copying || owner.role != ReplicaRole::Joining;
            may_serve && owner.pull_due_ns <= cx.now.boot_ns && cx.peers.health(owner.member.store).is_usable()
        });
        let leaver = self.leaver_to_relieve().filter(|_| !self.is_damaged());
        let owner = owners.min_by_key(|owner| (Some(owner.member) != leaver, owner.pull_due_ns))?;
        // An ordinary pull comes first, so that the time in which neither replica serves is short.
        Some((owner.member, Some(owner.member) == leaver && owner.report.is_some()))
    }

    fn send_pull_request(&mut self, cx: &mut Step<'_, T>) {
        let Some(pull) = &mut self.puller.current else { return };
        self.puller.due_ns = cx.now.boot_ns + (TIMEOUT.ns(cx.commit_time) << pull.attempts);
        pull.attempts += 1;
        // The request contains `seen`, and with it the newest own dot.
        let to = (pull.source, pull.id);
        let request = pull.request.clone();
        self.send_after_sync(cx, to, request);
    }

    pub(super) fn abandon_pull(&mut self, cx: &mut Step<'_, T>) {
        let Some(pull) = self.puller.current.take() else { return self.puller.due_ns = 0 };
        cx.out.counters.pulls_interrupted += u64::from(pull.summary.is_some());
        self.retry_later(cx, pull.source);
    }

    fn retry_later(&mut self, cx: &Step<'_, T>, source: MemberId) {
        self.puller.due_ns = cx.now.boot_ns + RETRY_NS / 8;
        // A newcomer that is still copying refuses every pull.
        let owner = self.membership.owner_mut(source).filter(|owner| owner.role != ReplicaRole::Joining);
        owner.into_iter().for_each(|owner| owner.pull_due_ns = jitter(cx, RETRY_NS));
    }

    /// Takes the current pull if a message is the reply to its request.
    fn take_pull(&mut self, (from, id): (MemberId, u64)) -> Option<Pull> {
        self.puller.current.take_if(|pull| (pull.source, pull.id) == (from, id))
    }

    pub(super) fn on_pull_refused(&mut self, cx: &mut Step<'_, T>, from: MemberId, id: u64) {
        if let Some(pull) = self.take_pull((from, id)) {
            self.fail_pull(cx, pull);
        }
    }

    fn fail_pull(&mut self, cx: &mut Step<'_, T>, pull: Pull) {
        self.puller.current = Some(pull);
        self.abandon_pull(cx);
    }

    /// Continues `pull` with `request`, after a pause for the rate limit.
    fn request_next(&mut self, cx: &mut Step<'_, T>, pull: Pull, request: Body, pause_ns: u64) {
        self.puller.current = Some(Pull { request, id: pull.id.wrapping_add(1), attempts: 0, ..pull });
        self.puller.due_ns = cx.now.boot_ns + pause_ns;
        self.tick_pull(cx);
    }

    pub(super) fn on_summary(&mut self, cx: &mut Step<'_, T>, from: (MemberId, u64), summary: Summary) {
        let Some(mut pull) = self.take_pull(from) else { return };
        summary.seen.dots().iter().for_each(|&dot| self.check_own_dot(cx, dot));
        if let Some(owner) = self.membership.owner_mut(pull.source) {
            // The source has read its clock at some time during the round trip.
            let round_trip_ms = (cx.now.boot_ns - pull.began_ns) / 1_000_000;
            owner.clock_skew_ms = summary.wall_ms.abs_diff(cx.now.wall_ms).saturating_sub(round_trip_ms);
        }
        let pairs = summary.inner.iter().zip(self.merkle.inner());
        let inner = (0..).zip(pairs).fold(0, |inner, (at, (theirs, ours))| inner | u64::from(theirs != ours) << at);
        let is_routine = !pull.hand_over && self.state().phase == Phase::Established;
        let is_useless = summary.is_damaged && self.state().phase == Phase::Copying;
        let is_valid = pull.summary.is_none() && [0, self.merkle.inner().len()].contains(&summary.inner.len());
        if !is_valid || is_useless || (inner != 0 && is_routine && cx.transfers >= TRANSFERS_MAX) {
            return self.retry_later(cx, pull.source);
        }
        // The Merkle tree of a damaged replica may be wrong, and there will be no later pull from it.
        let takes_all = summary.is_damaged && pull.hand_over;
        pull.summary = Some(summary);
        if inner != 0 && !takes_all {
            return self.request_next(cx, pull, Body::GetLeaves { revision: self.membership.revision, inner }, 0);
        }
        // Without the filter, this replica reads its own copy of each object. It thus finds its own corruption before
        // the source deletes what may be the last readable copy.
        pull.unfiltered.extend(leaves_below(if takes_all { u64::MAX } else { 0 }));
        self.fetch_next(cx, pull, Bytes::new(), 0);
    }

    pub(super) fn on_leaves(&mut self, cx: &mut Step<'_, T>, from: (MemberId, u64), hashes: &[u64]) {
        let Some(mut pull) = self.take_pull(from) else { return };
        let Body::GetLeaves { inner, .. } = pull.request else { return self.fail_pull(cx, pull) };
        if hashes.len() != leaves_below(inner).count() {
            return self.fail_pull(cx, pull);
        }
        let differences = leaves_below(inner).zip(hashes).map(|(leaf, hash)| (leaf, hash ^ self.merkle.leaf(leaf)));
        // A leaf that has been equal at any time since the summary reflects S.
        let before = std::mem::take(&mut pull.filtered);
        let is_open = |leaf: &u16| before.is_empty() || before.binary_search(leaf).is_ok();
        let differences: BTreeMap<u16, u64> = differences.filter(|(leaf, xor)| *xor != 0 && is_open(leaf)).collect();
        pull.filtered = differences.keys().copied().collect();
        let is_costly = differences.len() as u64 * (self.state().bytes / MERKLE_LEAVES as u64) >= RECOMPARE_BYTES;
        let may_shrink = before.is_empty() || differences.len() <= before.len() / 2;
        // Where most leaves differ, the replica has missed writes.
        if is_costly && may_shrink && differences.len() < MERKLE_LEAVES / 2 && !pull.hand_over {
            let inner = differences.keys().fold(0, |inner, leaf| inner | 1 << (leaf / 64));
            let request = Body::GetLeaves { revision: self.membership.revision, inner };
            return self.request_next(cx, pull, request, RECOMPARE_NS);
        }
        // A key that was written again after a purge can differ only in its clock, which `seen` covers on both sides.
        // Such a leaf shows the same difference twice in a row.
        let limit = (UNFILTERED_BYTES * MERKLE_LEAVES as u64 / self.state().bytes.max(1)).max(1) as usize;
        if let Some(owner) = self.membership.owner_mut(pull.source) {
            let stuck = differences.iter().filter(|(leaf, now)| owner.differences.get(leaf) == Some(now));
            let stuck: Vec<u16> = stuck.map(|(&leaf, _)| leaf).collect();
            let first = cx.random as usize % stuck.len().max(1);
            pull.unfiltered = stuck.iter().copied().cycle().skip(first).take(limit.min(stuck.len())).collect();
            pull.unfiltered.sort_unstable();
            pull.filtered.retain(|leaf| pull.unfiltered.binary_search(leaf).is_err());
            owner.differences = differences;
        }
        self.fetch_next(cx, pull, Bytes::new(), 0);
    }

    /// Requests the next page from the key `start` on, or completes the pull.
    fn fetch_next(&mut self, cx: &mut Step<'_, T>, pull: Pull, start: Bytes, pause_ns: u64) {
        let (leaves, seen) = match (&pull.filtered[..], &pull.unfiltered[..]) {
            ([], []) => return self.complete_pull(cx, pull),
            ([], leaves) => (leaves, VersionVector::EMPTY),
            (leaves, _) => (leaves, self.state().seen.clone()),
        };
        let leaves = leaves[..leaves.len().min(FETCH_LEAVES_MAX)].to_vec();
        let revision = self.membership.revision;
        let is_salvage = pull.summary.as_ref().is_some_and(|it| it.is_damaged);
        self.request_next(cx, pull, Body::Fetch { revision, leaves, start, seen, is_salvage }, pause_ns);
    }

    /// Merges a page. Returns the rest of the message if it needs another step.
    pub(super) fn on_page(
        &mut self,
        cx: &mut Step<'_, T>,
        from: MemberId,
        mut message: Message,
        locals: Vec<Local>,
    ) -> Option<Message> {
        let Body::Page { objects, next, read_bytes } = &mut message.body else { return None };
        let mut pull = self.take_pull((from, message.id))?;
        let values = objects.iter().take(locals.len()).flat_map(|(_, object)| &object.items);
        pull.bytes += values.map(|item| 32 + item.value.as_ref().map_or(0, |value| value.len() as u64)).sum::<u64>();
        let next_leaf = next.as_ref().map(|next| self.merkle.leaf_of(next));
        let fetched = match &pull.request {
            Body::Fetch { leaves, start, .. } if next.as_ref().is_none_or(|next| next > start) => match next_leaf {
                None => Some(leaves.len()),
                Some(next_leaf) => next_leaf.map(|next_leaf| leaves.partition_point(|&leaf| leaf < next_leaf)),
            },
            _ => None,
        };
        let may_go_on = self.state().phase != Phase::Stopped && self.merge_page(cx, &mut pull, objects, locals);
        let Some(fetched) = fetched.filter(|_| may_go_on) else {
            self.fail_pull(cx, pull);
            return None;
        };
        if !objects.is_empty() {
            self.puller.current = Some(pull);
            return Some(message);
        }
        let leaves = if pull.filtered.is_empty() { &mut pull.unfiltered } else { &mut pull.filtered };
        leaves.drain(..fetched);
        let start = next.take().filter(|_| !leaves.is_empty()).unwrap_or_default();
        pull.read_bytes += u64::from(*read_bytes);
        let cost = std::mem::take(&mut pull.bytes).max(u64::from(*read_bytes) / READ_DISCOUNT);
        self.fetch_next(cx, pull, start, self.pause_ns(cx, cost));
        None
    }

    /// Merges the first objects of a page. Returns whether the rest of the pull is still of use.
    fn merge_page(&mut self, cx: &mut Step<'_, T>, pull: &mut Pull, objects: &mut Objects, locals: Vec<Local>) -> bool {
        let origin = match &pull.summary {
            Some(summary) if summary.is_damaged => Origin::Salvage,
            _ if pull.is_partial => Origin::PartialPull,
            _ => Origin::Pull,
        };
        let merged = self.merge_objects(cx, objects, locals, origin);
        pull.is_partial |= merged == Merged::Partly;
        let needs_all = pull.hand_over || self.state().phase == Phase::Copying;
        merged == Merged::All || (merged == Merged::Partly && !needs_all)
    }

    /// Returns the time that `bytes` take at this pull's share of the node's rate for moves.
    fn pause_ns(&self, cx: &Step<'_, T>, bytes: u64) -> u64 {
        let stores = cx.map.node(self.me.store.node).map_or(1, |node| node.stores);
        // The map shows only the copies. After an outage, all stores of a node repair at the same time.
        let is_copy = self.membership.role == Some(ReplicaRole::Joining);
        let receivers = if is_copy { cx.map.receiving_stores(self.me.store.node) } else { stores.into() };
        let Some(rate) = cx.map.settings.move_share(stores, receivers) else { return 0 };
        (u128::from(bytes) * cx.transfers.max(1) as u128 * 1_000_000_000 / u128::from(rate)).min(600_000_000_000) as u64
    }

    fn complete_pull(&mut self, cx: &mut Step<'_, T>, pull: Pull) {
        let Pull { source, hand_over, is_partial, began_ns, summary: Some(summary), read_bytes, .. } = pull else {
            return;
        };
        self.puller.due_ns = 0;
        if self.is_damaged() || self.state().phase == Phase::Stopped {
            return;
        }
        let cost = read_bytes.saturating_mul(cx.replicas as u64);
        let pause_ns = cost.saturating_mul(1_000_000_000 / ROUTINE_BYTES_PER_S).min(INTERVAL_MAX_NS);
        if is_partial {
            cx.out.counters.pulls_interrupted += 1;
            // The next pull transfers the skipped objects again.
            let due_ns = cx.now.boot_ns + (READ_DISCOUNT * pause_ns).clamp(INTERVAL_NS, INTERVAL_MAX_NS);
            return self.membership.owner_mut(source).into_iter().for_each(|owner| owner.pull_due_ns = due_ns);
        }
        if !summary.is_damaged {
            cx.out.counters.pulls_completed += 1;
            // Without the source's hybrid clock, a later write here could lose against a deletion that is purged.
            if !self.state().seen.covers_all(&summary.seen) {
                let state = self.journal.state_mut();
                state.seen.merge(&summary.seen);
                state.timestamp = state.timestamp.max(summary.timestamp);
            }
            if self.state().phase == Phase::Copying {
                // The copy may have taken hours, so it does not count as the pull that catches up.
                self.journal.state_mut().phase = Phase::CatchingUp;
                return self.pull_soon(None);
            }
            let is_leaver = self.leaver_to_relieve() == Some(source);
            if let Some(owner) = self.membership.owner_mut(source) {
                owner.report = Some((summary.seen, began_ns));
                owner.report_wall_ms = summary.wall_ms;
                let is_urgent = owner.pull_due_ns == 0 || (is_leaver && !hand_over);
                owner.pull_due_ns = if is_urgent { 0 } else { owner.pull_due_ns.max(cx.now.boot_ns + pause_ns) };
            }
            self.on_pull_completed(cx, source, hand_over);
        }
        if hand_over {
            self.send_after_sync(cx, (source, self.membership.revision), Body::Pulled);
        }
    }
}
