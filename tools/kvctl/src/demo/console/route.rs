//! Sends a console request to one replica after the other, follows redirects, and records each attempt as a step.

use std::time::{Duration, Instant};

use ringkv::Outcome;
use ringkv_wire::ids::StoreId;
use ringkv_wire::status::Status;
use tokio::time::sleep;

use super::direct::{Call, NoReply, Reply};
use super::{Console, Kind, Op, Source, State};

/// The time after which no further attempt starts. It allows for an election.
const RETRY_TIME: Duration = Duration::from_secs(3);
/// The time limit of one attempt. A coordinator waits half of it for the other replicas.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after each replica has been tried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Console<'_> {
    /// Returns the reply of the store that has served `call`. If none has, the path ends with the reason.
    pub(super) async fn route(&mut self, call: &Call) -> Option<(StoreId, Reply)> {
        let started = Instant::now();
        let result = self.attempt_all(call, started + RETRY_TIME).await;
        self.report.latency_us += started.elapsed().as_micros() as u64;
        let outcome = result.as_ref().map_or_else(|(outcome, _)| *outcome, |_| Outcome::Applied);
        if call.is_write() {
            self.report.set_outcome(outcome);
        }
        let failure = match outcome {
            _ if self.request.op == Op::Get => "The read failed.",
            _ if !call.is_write() => "Nothing was deleted, because the read before the delete failed.",
            Outcome::Unknown => "The write may or may not have been applied; read the key to find out.",
            _ => "The write was not applied.",
        };
        result.map_err(|(_, cause)| self.finish(false, None, format!("{failure} {cause}"))).ok()
    }

    /// The error has the outcome of all attempts, and the sentence about the last one.
    async fn attempt_all(&mut self, call: &Call, deadline: Instant) -> Result<(StoreId, Reply), (Outcome, String)> {
        let stores = self.candidates(call);
        let is_eventual = matches!(call, Call::Eventual(..));
        let mut outcome = Outcome::NotApplied;
        let mut hint = None;
        let mut tried = 0;
        loop {
            let store = hint.take().unwrap_or_else(|| {
                tried += 1;
                stores[(tried - 1) % stores.len()]
            });
            let result =
                match self.target.send(store, call, self.request.attempt_timeout.unwrap_or(ATTEMPT_TIMEOUT)).await {
                    Ok(reply) if reply.header.status.outcome() == Outcome::Applied => return Ok((store, reply)),
                    result => result,
                };
            let status = result.as_ref().ok().map(|reply| reply.header.status);
            if call.is_write() && (status == Some(Status::Unknown) || result.as_ref().is_err_and(|e| e.was_sent)) {
                outcome = Outcome::Unknown;
            }
            let leader = result.as_ref().ok().and_then(|reply| reply.header.leader);
            let leader = leader.filter(|&leader| status == Some(Status::NotLeader) && leader != store);
            let text = self.record_failure(store, call, result.map(|reply| reply.header.status), leader);
            hint = leader.filter(|_| !self.request.only_via);
            // An eventual shard has no session table, so a second attempt would be a second write.
            let is_final = status.is_some_and(|status| !status.is_retryable())
                || is_eventual && (outcome == Outcome::Unknown || tried == stores.len())
                || self.via.is_some() && hint.is_none();
            if is_final || Instant::now() >= deadline {
                return Err((outcome, text));
            }
            if tried % stores.len() == 0 && tried > 1 {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns the stores to try, best first. There is at least one.
    fn candidates(&self, call: &Call) -> Vec<StoreId> {
        if let Some(node) = self.via {
            return vec![StoreId::new(node.0, 0)];
        }
        let mut stores: Vec<StoreId> = self.target.shard.stores().collect();
        let health = self.survey.health.shards.iter().find(|health| health.id == self.target.shard.id);
        let needs_leader = !matches!(call, Call::Read(level) if level.allows_stale());
        let leader = health.and_then(|health| health.leader).filter(|_| needs_leader);
        let is_silent = |store: &StoreId| self.survey.status(*store).is_none();
        stores.sort_by_cached_key(|store| (is_silent(store), Some(*store) != leader, rand::random::<u32>()));
        stores.extend(stores.is_empty().then(|| StoreId::new(0, 0)));
        stores
    }

    fn record_failure(
        &mut self,
        store: StoreId,
        call: &Call,
        result: Result<Status, NoReply>,
        leader: Option<StoreId>,
    ) -> String {
        let node = store.node;
        let is_stale_read = matches!(call, Call::Read(level) if level.allows_stale());
        let text = match (result, leader) {
            (Ok(Status::NotLeader), None) if is_stale_read => {
                format!("{node} cannot serve this level from its own copy, and knows no leader.")
            }
            (_, Some(leader)) => format!("{node} does not lead the shard, and names {}.", leader.node),
            (Ok(Status::NotLeader), _) => format!("{node} does not lead the shard, and knows no leader."),
            (Ok(Status::Moved), _) => format!("{node} has no replica of the shard."),
            (Ok(status), _) => format!("{node} answers: {status}."),
            (Err(NoReply { was_sent: true, cause }), _) => format!("{node} has not answered: {cause}."),
            (Err(NoReply { cause, .. }), _) => format!("{node} cannot be reached: {cause}."),
        };
        let text = text.replace("?.", "?");
        let (kind, state) = match leader {
            Some(_) => (Kind::Redirect, State::Ok),
            None if is_stale_read => (Kind::Replica, State::Failed),
            None if matches!(call, Call::Eventual(..)) => (Kind::Coordinator, State::Failed),
            None => (Kind::Leader, State::Failed),
        };
        self.step((kind, state, Source::Reply), Some(store.node), text.clone());
        text
    }
}
