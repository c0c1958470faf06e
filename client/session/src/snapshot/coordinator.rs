//! Takes the pins of a snapshot, in rounds. Each step of a round asks all shards at once, and waits for all replies.

use super::{PinLevel, PinSpec, PinnedShard, STORE_TIMEOUT_MS, SnapshotFailure, SnapshotHandle, pin_query, store_call};
use crate::scan::malformed_reply;
use crate::{Call, Command, Completion, Error, ReadLevel};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::pin::{
    FIRST_LEASE_MS, HOLD_MS, HOLD_SHARE_DIVISOR, LEASE_MS_MAX, PinId, PinReply, PinRequest, PinStep, Refusal,
    fan_out_ms,
};
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use ringkv_wire::splitmix::SplitMix64;
use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

/// The first timeout of a step, ms. It outlasts an election, and the session's first attempt at a silent store.
const STEP_TIMEOUT_MS: u64 = 3_000;
/// The first step also connects to the stores, which takes this many times as long as asking them.
const CONNECT_FACTOR: u64 = 8;
/// A driver sends this many calls together, whatever their order.
const UNSORTED_CALLS_MAX: usize = 512;
const BACKOFF_MAX: u64 = 64;
/// The range of the ceiling of the random delay between rounds, which doubles with each round, ms.
const DELAY_MS_MIN: usize = 32;
const DELAY_MS_MAX: usize = 1_024;

/// Either the calls that the driver must run at the same time, or the result.
type Next = ControlFlow<Result<SnapshotHandle, Error>, Vec<Call>>;

#[derive(Debug)]
enum State {
    BetweenRounds,
    Asking(SnapshotHandle, PinStep),
    /// The last calls are running. Their results do not matter.
    Ending(Result<SnapshotHandle, Error>),
}

/// Takes one snapshot. A driver calls [`Coordinator::step`] in a loop. While the calls of a step run, it starts the
/// [`Coordinator::renewals`] at each [`Coordinator::renew_interval`].
///
/// The driver may stop at any time, because holds and unrenewed pins end by themselves.
#[derive(Debug)]
pub struct Coordinator {
    spec: PinSpec,
    state: State,
    rng: SplitMix64,
    /// The keyspace that the requests to each pool name.
    keyspaces: BTreeMap<u8, KeyspaceId>,
    holds: u32,
    /// The rest of the caller's timeout when the last holds were asked for, ms.
    left_at_hold_ms: u64,
    delay_ms: usize,
    /// The factor of the timeouts of all steps. It doubles with each round that has timed out.
    backoff: u64,
    has_refreshed: bool,
    failure: Option<SnapshotFailure>,
}

impl Coordinator {
    /// Creates a coordinator. `random` must differ from that of any other coordinator.
    pub fn new(spec: PinSpec, random: u64) -> Coordinator {
        let state = State::BetweenRounds;
        let rng = SplitMix64(random);
        let keyspaces = BTreeMap::new();
        Coordinator {
            spec,
            state,
            rng,
            keyspaces,
            holds: 0,
            left_at_hold_ms: 0,
            delay_ms: DELAY_MS_MIN,
            backoff: 1,
            has_refreshed: false,
            failure: None,
        }
    }

    /// Returns the next calls, which the driver must run at the same time, or the result.
    ///
    /// `replies` are the completions of the previous calls in their order, and `map` is the session's current map.
    /// `left_ms` is the rest of the caller's timeout.
    pub fn step(&mut self, map: &ClusterMap, left_ms: u64, replies: Vec<Completion>) -> Next {
        match std::mem::replace(&mut self.state, State::BetweenRounds) {
            State::Ending(result) => Break(result),
            State::BetweenRounds => self.start_round(map, left_ms),
            State::Asking(mut handle, step) => Continue(match (record(&mut handle, step, replies), step) {
                (Err((shard, cause)), _) => self.fail_round(&handle, step, (shard, cause), left_ms),
                (Ok(()), PinStep::Probe) => self.ask(handle, PinStep::Hold, left_ms),
                (Ok(()), PinStep::Hold) => self.ask(handle, PinStep::Resume, left_ms),
                (Ok(()), _) => self.finish(handle),
            }),
        }
    }

    /// Returns whether the next step reads its replies. Other calls may exceed the caller's timeout a little, so the
    /// driver should let them end in the background.
    pub fn needs_replies(&self) -> bool {
        matches!(self.state, State::Asking(..))
    }

    /// Returns the calls that renew the holds and the pins of the running step. The driver must not wait for them,
    /// because a round trip may take longer than the lease of a hold.
    pub fn renewals(&self) -> Vec<Call> {
        match &self.state {
            State::Asking(handle, step) if *step != PinStep::Probe => handle.set_leases(FIRST_LEASE_MS, usize::MAX),
            _ => Vec::new(),
        }
    }

    /// Returns the time between two [`Coordinator::renewals`]. Like the lease of a hold, it grows with the cluster.
    pub fn renew_interval(map: &ClusterMap) -> Duration {
        Duration::from_millis(HOLD_MS / 4 + fan_out_ms(map.shards.len()) / 2)
    }

    fn start_round(&mut self, map: &ClusterMap, left_ms: u64) -> Next {
        if let Some(failure) = self.failure.take_if(|_| left_ms == 0) {
            return Break(Err(Error::Snapshot(Box::new(failure))));
        }
        let first = match self.spec.level {
            PinLevel::Snapshot => PinStep::Probe,
            PinLevel::Shard => PinStep::Take,
            PinLevel::Stale => PinStep::TakeStale,
        };
        match self.plan(map) {
            Ok(handle) => Continue(self.ask(handle, first, left_ms)),
            Err(error) if std::mem::replace(&mut self.has_refreshed, true) => Break(Err(error)),
            Err(_) => Continue(vec![timed(Command::RefreshMap { min_epoch: 0 }, left_ms)]),
        }
    }

    /// Lists the shards of a round under a new ID, so that no late request of an earlier round counts in it.
    fn plan(&mut self, map: &ClusterMap) -> Result<SnapshotHandle, Error> {
        const UNKNOWN: Error = Error::SnapshotScope("the cluster lacks its shards; check `kvctl keyspace list`");
        for &pool in &self.spec.pools {
            let in_pool = map.keyspaces.iter().filter(|info| info.pool == pool);
            let info = in_pool.min_by_key(|info| Some(info.id) != self.spec.keyspace).ok_or(UNKNOWN)?;
            if info.eventual.is_some() {
                return Err(Error::wrong_mode(info));
            }
            self.keyspaces.insert(pool, info.id);
        }
        let unpinned = |info: &ShardInfo| {
            let stores = info.replicas.iter().filter(|it| !map.is_lost(it)).map(|it| it.store).collect();
            let shard = info.id;
            let shard_bits = map.shard_bits(info.id);
            PinnedShard { shard, index: 0, log_time_ms: 0, wall_ms: 0, stores, shard_bits }
        };
        let is_selected = |info: &&ShardInfo| self.spec.pools.contains(&info.id.pool());
        let mut shards: Vec<_> = match self.spec.unit {
            Some(unit) => map.serving_within(unit).filter(is_selected).map(unpinned).collect(),
            None => map.serving_shards().filter(is_selected).map(unpinned).collect(),
        };
        shards.retain(|it| self.spec.part.overlaps(&it.positions()));
        sort_by_ring(&mut shards);
        let keyspace = self.keyspaces[&shards.first().ok_or(UNKNOWN)?.shard.pool()];
        if shards.len() > UNSORTED_CALLS_MAX {
            // The requests for one leader then share a system call. `finish` restores the order.
            shards.sort_by_cached_key(|it| it.stores.first().copied());
        }
        let lease_ms = self.spec.lease.as_millis().clamp(FIRST_LEASE_MS.into(), LEASE_MS_MAX.into()) as u32;
        Ok(SnapshotHandle { shards, id: PinId(self.rng.next_u64()), cluster: map.cluster, keyspace, lease_ms })
    }

    fn ask(&mut self, handle: SnapshotHandle, step: PinStep, left_ms: u64) -> Vec<Call> {
        let step_ms = STEP_TIMEOUT_MS + CONNECT_FACTOR * fan_out_ms(handle.shards.len());
        let timeout_ms = Some(match step {
            // The leaders bound the renewals of a hold. Giving up earlier would waste the pause of all shards.
            PinStep::Hold => left_ms.max(1),
            PinStep::TakeStale => (self.backoff * handle.store_timeout_ms()).min(left_ms.max(STORE_TIMEOUT_MS)),
            _ => left_ms.clamp(1, self.backoff * step_ms),
        });
        let mut calls = Vec::new();
        for PinnedShard { shard, stores, .. } in &handle.shards {
            let query = pin_query(*shard, self.keyspaces[&shard.pool()], PinRequest { id: handle.id, step });
            if step == PinStep::TakeStale {
                calls.extend(stores.iter().map(|&store| Call { timeout_ms, ..store_call(store, query.clone()) }));
            } else {
                calls.push(Call { level: Some(ReadLevel::ReadIndex), timeout_ms, ..Call::new(Command::Query(query)) });
            }
        }
        if step == PinStep::Hold {
            self.holds += 1;
            self.left_at_hold_ms = left_ms;
        }
        self.state = State::Asking(handle, step);
        calls
    }

    /// Gives the confirmed pins their lease, and releases those of less advanced replicas.
    fn finish(&mut self, mut handle: SnapshotHandle) -> Vec<Call> {
        sort_by_ring(&mut handle.shards);
        let mut calls = handle.set_leases(handle.lease_ms, 1);
        if self.spec.level == PinLevel::Stale {
            for PinnedShard { shard, stores, .. } in &handle.shards {
                calls.extend(stores[1..].iter().map(|&store| handle.set_lease(store, *shard, 0)));
            }
        }
        if self.spec.level != PinLevel::Snapshot {
            handle.shards.iter_mut().for_each(|pinned| pinned.stores.truncate(1));
        }
        self.state = State::Ending(Ok(handle));
        calls
    }

    /// Releases the holds and pins of a round, and either waits for the next round or gives up.
    fn fail_round(
        &mut self,
        handle: &SnapshotHandle,
        step: PinStep,
        (shard, cause): (ShardId, Error),
        left_ms: u64,
    ) -> Vec<Call> {
        let mut calls = if step == PinStep::Probe { Vec::new() } else { handle.releases(None) };
        if cause.is_access_denied() || matches!(cause, Error::Closed { .. } | Error::Forked { .. }) {
            self.state = State::Ending(Err(cause));
            return calls;
        }
        if matches!(cause, Error::Deadline(_)) {
            self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
        }
        // A round that the caller's timeout has cut short may blame a healthy shard.
        let earlier = self.failure.take().filter(|_| left_ms == 0);
        let in_probe = !matches!(step, PinStep::Hold | PinStep::Resume);
        let failure = earlier.unwrap_or(SnapshotFailure { shard, in_probe, cause });
        if left_ms == 0 || self.holds >= self.spec.holds_max.max(1) {
            self.state = State::Ending(Err(Error::Snapshot(Box::new(failure))));
            return calls;
        }
        let delay_ms = left_ms.min((self.delay_ms / 2 + self.rng.below(self.delay_ms / 2)) as u64);
        self.failure = Some(failure);
        self.delay_ms = DELAY_MS_MAX.min(2 * self.delay_ms);
        // Holds that keep ending too early lack credit. An earlier round would use up what has been refilled.
        let lacks_credit = step == PinStep::Resume && self.holds > 1;
        let refill_ms =
            if lacks_credit { HOLD_SHARE_DIVISOR * self.left_at_hold_ms.saturating_sub(left_ms) } else { 0 };
        calls.push(Call { timeout_ms: Some(left_ms.min(delay_ms + refill_ms)), ..Call::new(Command::Sleep) });
        calls.push(timed(Command::RefreshMap { min_epoch: 0 }, delay_ms));
        calls
    }
}

fn sort_by_ring(shards: &mut [PinnedShard]) {
    shards.sort_by_cached_key(|it| (it.shard.pool(), *it.positions().start()));
}

fn timed(command: Command, left_ms: u64) -> Call {
    Call { timeout_ms: Some(left_ms.clamp(1, STEP_TIMEOUT_MS)), ..Call::new(command) }
}

/// Enters the replies of a step into `handle`. Returns the first shard that has failed.
fn record(handle: &mut SnapshotHandle, step: PinStep, replies: Vec<Completion>) -> Result<(), (ShardId, Error)> {
    let mut replies = replies.into_iter();
    for pinned in &mut handle.shards {
        let shard = pinned.shard;
        let asked = if step == PinStep::TakeStale { pinned.stores.len() } else { 1 };
        let own = replies.by_ref().take(asked).map(|reply| decode(shard, reply));
        let best = own.max_by_key(|reply| if let Ok(PinReply::Pinned { index, .. }) = reply { *index } else { 0 });
        match best.unwrap_or(Err(Error::SnapshotLost { shard })).map_err(|error| (shard, error))? {
            PinReply::Done if step == PinStep::Probe => {}
            PinReply::Done => return Err((shard, malformed_reply(shard))),
            PinReply::Refused(refusal) => return Err((shard, Error::PinRefused(refusal))),
            // A late copy of the hold has cut the shard again, perhaps after another shard had resumed.
            PinReply::Pinned { index, .. } if step == PinStep::Resume && index != pinned.index => {
                return Err((shard, Error::PinRefused(Refusal::Interrupted)));
            }
            PinReply::Pinned { store, index, log_time_ms, wall_ms } => {
                pinned.index = index;
                pinned.log_time_ms = log_time_ms;
                pinned.wall_ms = wall_ms;
                pinned.stores.retain(|&other| other != store);
                pinned.stores.insert(0, store);
            }
        }
    }
    Ok(())
}

fn decode(shard: ShardId, completion: Completion) -> Result<PinReply, Error> {
    let Completion::Query(reply) = completion else { return Err(malformed_reply(shard)) };
    match reply?.payload {
        // The shard has split.
        payload if payload.is_empty() => Ok(PinReply::Refused(Refusal::Interrupted)),
        payload => PinReply::decode(payload).map_err(|_| malformed_reply(shard)),
    }
}
