//! Decides whether nodes can stop: a pure function of the cluster map, the stores' reports and their health.
//!
//! The question is stricter than that of [`crate::health`]. A replica counts only if its own report
//! and that of its leader both show that it can serve without the stopped nodes. Whatever is unknown counts against the
//! stop.
//!
//! A shard that needs all of its replicas cannot outlast the stop of any. The operator may accept that outage with
//! [`Answer::allow_outage`], but no outage that waiting or stopping fewer nodes would avoid.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use ringkv_wire::eventual::EventualPool;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::ring::topology::{NodeInfo, ReplicaRole};
use ringkv_wire::store_status::{ShardStatus, StoreStatus};
use serde::Serialize;

use crate::health::{Cause, LAG_MS_MAX, REACH_REMEDY, ReplicaHealth, ShardHealth, ShardState, answers};
use crate::text::{count, names};
use crate::{AdminError, NoStatus, NodeId, ShardId, StoreId, Survey};

/// A voter that exceeds both this lag and [`LAG_MS_MAX`] does not count. The limit is far below that of `kvctl status`,
/// because every write would wait for this voter to catch up, and entries may be large.
const LAG_ENTRIES_MAX: u64 = 16;

const WAIT: &str = "Ask again when the cluster has recovered. `--wait 5m` does that for you.";
const STOP_FEWER: &str = "Stop fewer nodes at a time, for example without --by-rack.";
const WAIT_OR_ALLOW: &str = "Ask again when the shard has recovered, or accept its outage with --allow-outage.";
const ADD_REPLICAS: &str = "Accept this outage with --allow-outage. To avoid it, add nodes if there are fewer than 3, \
    and run `kvctl keyspace alter NAME --replicas 3 --whole-pool`.";
const LOWER_QUORUM: &str = "Accept this outage with --allow-outage. To avoid it, set R and W below the replica count \
    with `kvctl keyspace alter NAME -r majority -w majority`.";
const SAME_RELEASE: &str = "Use the kvctl or the library of that node's release.";
const FINISH_MOVE: &str = "Wait for `kvctl moves`, which also says why a move is stuck, and ask again.";

/// The kind of a risk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Danger {
    /// A shard does not serve reads and writes even now.
    AlreadyUnavailable,
    /// A shard has one replica, which would stop.
    OnlyReplica,
    /// A Raft shard would lose its majority.
    NoMajority,
    /// An eventual shard would have fewer replicas than the R or W of a keyspace.
    NoReadWriteQuorum,
    /// The meta group would lose its majority.
    NoMetaMajority,
    /// A shard is splitting, and its children may still lack replicas.
    Splitting,
    /// A store has a newer map than the survey, so shards and replicas may be unknown.
    MapChanging,
    /// The status of a store lacks a field, or has an invalid one.
    UnreadableStatus,
    /// This machine cannot reach nodes that are running.
    OutOfReach,
}

/// The shards that are at risk for one reason.
#[derive(Debug)]
pub struct Risk {
    /// The kind of the risk.
    pub danger: Danger,
    /// What would happen, in whole sentences.
    pub description: String,
    /// What the operator can do.
    pub remedy: &'static str,
    /// The shards. Empty if the risk concerns the whole answer.
    pub shards: Vec<ShardId>,
    /// The replicas on the remaining nodes that do not count, by their problem.
    pub not_counted: BTreeMap<Cause, BTreeSet<StoreId>>,
}

impl Risk {
    /// Returns whether the risk follows from the number of replicas, so that waiting does not help.
    pub fn is_lasting(&self) -> bool {
        [STOP_FEWER, ADD_REPLICAS, LOWER_QUORUM].contains(&self.remedy)
    }

    /// Describes the replicas that do not count, in one phrase per problem.
    pub fn obstacles(&self) -> impl Iterator<Item = String> {
        self.not_counted.iter().map(|(cause, stores)| format!("{}: {}", names(stores), cause.explain().label))
    }

    /// Returns the remedy of the risk itself, and those of the replicas that do not count.
    pub fn remedies(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.remedy).chain(self.not_counted.keys().map(|cause| cause.explain().remedy))
    }
}

impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)?;
        self.obstacles().try_for_each(|obstacle| write!(f, " {obstacle}."))
    }
}

/// The result of [`Survey::can_stop`].
#[derive(Debug, Default)]
#[must_use = "the answer may be no"]
pub struct Answer {
    /// The reasons why the nodes must not stop now, in the order of [`Danger`].
    pub risks: Vec<Risk>,
    /// The warnings that do not change the answer, such as undelivered hints.
    pub notes: Vec<String>,
    /// The descriptions of the risks that [`Answer::allow_outage`] has accepted.
    pub outages: Vec<String>,
}

impl Answer {
    /// Returns whether the nodes can stop, because there is no risk.
    pub fn is_yes(&self) -> bool {
        self.risks.is_empty()
    }

    /// Accepts the outage of the shards that need all of their replicas: those with 1 replica, Raft groups with 2, and
    /// eventual shards whose R or W is their replica count. Their risks become `outages`, and all others remain.
    pub fn allow_outage(&mut self) {
        let is_unavoidable = |risk: &mut Risk| [WAIT_OR_ALLOW, ADD_REPLICAS, LOWER_QUORUM].contains(&risk.remedy);
        self.outages.extend(self.risks.extract_if(.., is_unavoidable).map(|risk| risk.description));
    }

    /// Returns the reason to wait, or `None` if the nodes can stop. It names any remedy other than waiting.
    ///
    /// # Errors
    /// [`AdminError::Refused`], with the remedy, if a risk [is lasting](Risk::is_lasting).
    pub fn obstacle(&self) -> Result<Option<String>, AdminError> {
        let describe = |risk: &Risk| format!("{risk} {}", risk.remedy);
        match self.risks.iter().find(|risk| risk.is_lasting()) {
            Some(risk) => Err(AdminError::Refused(describe(risk))),
            None => Ok(self.risks.first().map(|it| if it.remedy == WAIT { it.to_string() } else { describe(it) })),
        }
    }
}

impl Survey {
    /// Tells whether every shard would still serve reads and writes if all of `nodes` were down.
    ///
    /// The answer reserves nothing, so only one program at a time may ask and then stop nodes.
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
    /// let answer = admin.survey().await?.can_stop(&[ringkv_admin::NodeId(2)])?;
    /// assert!(answer.is_yes(), "{}", answer.risks[0]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the map does not list one of the nodes.
    pub fn can_stop(&self, nodes: &[NodeId]) -> Result<Answer, AdminError> {
        crate::admin::commands::check_members(&self.map, nodes)?;
        Ok(assess(self, &nodes.iter().copied().collect()))
    }

    /// Like [`Survey::can_stop`], for all nodes of `rack` at once.
    ///
    /// ```no_run
    /// # async fn example(admin: &mut ringkv_admin::Admin) -> Result<(), ringkv_admin::AdminError> {
    /// let may_restart = admin.survey().await?.can_stop_rack("zone-a")?.is_yes();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`find_rack`](crate::find_rack).
    pub fn can_stop_rack(&self, rack: &str) -> Result<Answer, AdminError> {
        self.can_stop(&crate::find_rack(&self.map, rack)?)
    }
}

fn assess(survey: &Survey, stopping: &BTreeSet<NodeId>) -> Answer {
    if let Some(description) = survey.describe_unknown() {
        let (shards, not_counted) = Default::default();
        let risk = Risk { danger: Danger::OutOfReach, description, remedy: REACH_REMEDY, shards, not_counted };
        return Answer { risks: vec![risk], ..Answer::default() };
    }
    let problems = [Cause::Disconnected, Cause::StaleLeader].map(|cause| survey.health.problems.get(&cause));
    let cut_off = problems.into_iter().flatten().flat_map(|problem| &problem.stores).map(|store| store.node).collect();
    let is_leaving = |report: &&StoreStatus| report.is_stopping() == Some(true);
    let shutting_down = survey.replies.values().flatten().filter(is_leaving).map(|r| r.node).collect();
    let stop = Stop { survey, stopping, shutting_down, cut_off };
    let mut risks: Vec<Risk> = Vec::new();
    for risk in survey.health.groups().filter_map(|shard| stop.risk(shard)) {
        match risks.iter_mut().find(|known| (&known.description, known.remedy) == (&risk.description, risk.remedy)) {
            Some(known) => {
                known.shards.extend(risk.shards);
                for (cause, stores) in risk.not_counted {
                    known.not_counted.entry(cause).or_default().extend(stores);
                }
            }
            None => risks.push(risk),
        }
    }
    risks.extend(unknowns(survey));
    risks.sort_by_key(|risk| risk.danger);
    Answer { notes: stop.notes(risks.is_empty()), risks, outages: Vec::new() }
}

/// Returns the reasons why the survey is no basis for an answer.
fn unknowns(survey: &Survey) -> Vec<Risk> {
    let mut risks = Vec::new();
    let mut add = |danger, description, remedy| {
        risks.push(Risk { danger, description, remedy, shards: Vec::new(), not_counted: BTreeMap::new() });
    };
    if survey.replies.values().flatten().any(|report| report.epoch > survey.map.epoch) {
        let description = "The cluster map has changed during the check, so the answer is unknown.";
        add(Danger::MapChanging, description.to_owned(), WAIT);
    }
    let describing = survey.replies.iter().filter(|(_, it)| it.as_ref().is_ok_and(|it| it.is_stopping().is_some()));
    let described = BTreeSet::from_iter(describing.map(|(store, _)| store.node));
    // Such a store runs, and may know of a newer map or configuration than the others.
    let unreadable = survey.replies.iter().find_map(|(store, reply)| match reply {
        Err(NoStatus::Unreadable(cause)) => Some((store, cause.as_str())),
        Ok(_) if !described.contains(&store.node) => Some((store, "it does not say whether the node is stopping")),
        _ => None,
    });
    if let Some((store, cause)) = unreadable {
        let description = format!("The status of {store} cannot be read ({cause}), so the answer is unknown.");
        add(Danger::UnreadableStatus, description, SAME_RELEASE);
    }
    risks
}

/// Returns the reason why a voter does not count, from a comparison of its report with that of its leader.
pub(crate) fn voter_problem(survey: &Survey, shard: &ShardHealth, replica: &ReplicaHealth) -> Option<Cause> {
    let report = |store: StoreId| survey.status(store)?.shard(shard.id);
    let Some((own, leader)) = report(replica.store).zip(shard.leader.and_then(report)) else {
        return Some(Cause::Missing);
    };
    // A new leader reports recent contact with every follower, even before any has replied.
    if own.term != leader.term || own.leader.is_none() {
        return Some(Cause::Disconnected);
    }
    let lag_ms = leader.log_time_ms.saturating_sub(own.log_time_ms);
    (replica.lag_entries.is_none_or(|lag| lag > LAG_ENTRIES_MAX) && lag_ms > LAG_MS_MAX).then_some(Cause::Behind)
}

/// A set of replicas, some of which must remain.
struct Quorum<'a> {
    /// The replicas that the reports and the map both know. They may be fewer than `size`.
    members: Vec<&'a ReplicaHealth>,
    size: usize,
    needed: usize,
}

struct Stop<'a> {
    survey: &'a Survey,
    stopping: &'a BTreeSet<NodeId>,
    /// The nodes that still answer, but have begun to shut down.
    shutting_down: BTreeSet<NodeId>,
    /// The nodes that some leader does not reach. They count in no shard, because a store needs 1.5 s to notice
    /// that a link between two followers or two eventual replicas has failed too.
    cut_off: BTreeSet<NodeId>,
}

impl Stop<'_> {
    fn stops(&self, replica: &ReplicaHealth) -> bool {
        self.stopping.contains(&replica.store.node) || self.shutting_down.contains(&replica.store.node)
    }

    fn risk(&self, shard: &ShardHealth) -> Option<Risk> {
        let is_meta = shard.id == ShardId::META;
        let subject = if is_meta { "The meta group" } else { "A shard" };
        let risk = |danger, description, remedy, not_counted: Vec<(Cause, StoreId)>| {
            let mut risk = Risk { danger, description, remedy, shards: vec![shard.id], not_counted: BTreeMap::new() };
            not_counted
                .into_iter()
                .for_each(|(cause, store)| _ = risk.not_counted.entry(cause).or_default().insert(store));
            Some(risk)
        };
        if shard.state > ShardState::UnderReplicated {
            let problems = shard.replicas.iter().filter_map(|replica| Some((replica.problem?, replica.store)));
            let description = format!("{subject} is unavailable or refuses writes even now; see `kvctl status`.");
            // One of 2 eventual replicas may still serve the requests whose R or W is 1.
            let has_spare = shard.replicas.len() > if shard.is_eventual { 1 } else { 2 };
            let remedy = if has_spare { WAIT } else { WAIT_OR_ALLOW };
            return risk(Danger::AlreadyUnavailable, description, remedy, problems.collect());
        }
        if !shard.replicas.iter().any(|replica| self.stops(replica)) {
            return None;
        }
        if self.survey.map.parent_of(shard.id).is_some_and(|parent| self.survey.map.shard(parent).is_some()) {
            let description = "A split is still creating a shard, so its majority is unknown.".to_owned();
            return risk(Danger::Splitting, description, WAIT, Vec::new());
        }
        let pool = self.survey.map.eventual_pool(shard.id);
        let quorums = pool.map_or_else(|| self.raft_quorums(shard), |pool| vec![self.eventual_quorum(shard, pool)]);
        quorums.into_iter().find_map(|Quorum { members, size, needed }| {
            // A node that shuts down by itself is left out, because it may return.
            let stopped = members.iter().filter(|replica| self.stopping.contains(&replica.store.node)).count();
            let remaining = || members.iter().filter(|replica| !self.stops(replica));
            let not_counted: Vec<_> = remaining().filter_map(|r| Some((self.problem(shard, r)?, r.store))).collect();
            let left = remaining().count() - not_counted.len();
            if left >= needed {
                return None;
            }
            let remedy = match size.saturating_sub(stopped) {
                at_best if at_best >= needed => WAIT,
                _ if stopped > 1 => STOP_FEWER,
                _ if self.awaits_move(shard, size) => FINISH_MOVE,
                // With the other replicas, a request with a lower R or W would outlast the stop.
                at_best if left < at_best => WAIT,
                _ if shard.is_eventual && size > 2 => LOWER_QUORUM,
                _ => ADD_REPLICAS,
            };
            let kept = format!("{subject} would keep {left} of {size} replicas");
            let (danger, description) = if is_meta {
                (Danger::NoMetaMajority, format!("{kept}, but needs {needed} to change or repair the cluster."))
            } else if size == 1 && stopped == 1 {
                (Danger::OnlyReplica, format!("A shard of {} would lose its only replica.", self.keyspaces(shard)))
            } else if shard.is_eventual {
                let keyspaces = self.keyspaces(shard);
                (Danger::NoReadWriteQuorum, format!("{kept}, but the highest R or W of {keyspaces} is {needed}."))
            } else {
                (Danger::NoMajority, format!("{kept}, but a majority is {needed}. It holds {}.", self.keyspaces(shard)))
            };
            risk(danger, description, remedy, not_counted)
        })
    }

    /// Returns whether a move of `shard` is running, or is due because its `size` is below what its pool wants.
    fn awaits_move(&self, shard: &ShardHealth, size: usize) -> bool {
        let map = &self.survey.map;
        let is_short = map.pool(shard.id.pool()).is_some_and(|pool| size < map.wanted_replicas(pool).into());
        is_short || shard.replicas.iter().any(|replica| replica.role != ReplicaRole::Staying)
    }

    fn keyspaces(&self, shard: &ShardHealth) -> String {
        let keyspaces = self.survey.map.keyspaces_in(shard.id.pool());
        match names(keyspaces.map(|keyspace| format!("`{}`", keyspace.name))) {
            none if none.is_empty() => format!("pool {}", shard.id.pool()),
            some => some,
        }
    }

    /// Returns the report of the Raft replica of `shard` on `store`.
    fn report(&self, shard: ShardId, store: StoreId) -> Option<&ShardStatus> {
        self.survey.status(store)?.shard(shard)
    }

    /// Returns each voter set of which a Raft shard may need a majority.
    ///
    /// These are both halves of a joint configuration (Raft dissertation §4.3). The followers' configurations count
    /// too, because the next leader may lack the last change, and so does the target of a move that can still finish.
    fn raft_quorums<'s>(&self, shard: &'s ShardHealth) -> Vec<Quorum<'s>> {
        let majority = |members, size: usize| Quorum { members, size, needed: size / 2 + 1 };
        let voters = || shard.replicas.iter().filter(|replica| replica.votes);
        let sound = voters().filter(|replica| replica.problem.is_none()).map(|replica| replica.store);
        let reports = shard.leader.into_iter().chain(sound).filter_map(|store| self.report(shard.id, store));
        let sets = reports.flat_map(|report| [&report.voters, &report.outgoing]).filter(|set| !set.is_empty());
        let members = |set: &[StoreId]| voters().filter(|replica| set.contains(&replica.store)).collect();
        let mut quorums: Vec<_> = sets.map(|set| majority(members(set), set.len())).collect();

        let target: Vec<_> = shard.replicas.iter().filter(|replica| replica.role != ReplicaRole::Leaving).collect();
        // The leader promotes a learner only once it has caught up.
        if target.iter().all(|replica| replica.votes || (replica.problem.is_none() && !self.stops(replica))) {
            let size = target.len();
            quorums.push(majority(target, size));
        }
        quorums
    }

    /// Returns the largest R or W of the shard's keyspaces. Hints do not count toward W, as in a strict write.
    fn eventual_quorum<'s>(&self, shard: &'s ShardHealth, pool: EventualPool) -> Quorum<'s> {
        let keyspaces = self.survey.map.keyspaces_in(shard.id.pool());
        let quorums = keyspaces.filter_map(|keyspace| keyspace.eventual).flat_map(|s| [s.read_quorum, s.write_quorum]);
        let needed = quorums.map(|quorum| quorum.unwrap_or(pool.majority())).max().unwrap_or(1).into();
        // A leaving replica stops before its successor serves.
        let members: Vec<_> = shard.replicas.iter().filter(|replica| replica.role != ReplicaRole::Leaving).collect();
        Quorum { size: members.len(), members, needed }
    }

    /// Returns whether the store `from` reports that it has no connection to `to`.
    fn lacks_link(&self, from: StoreId, to: StoreId) -> bool {
        self.survey.status(from).is_some_and(|report| report.unlinked_peers.contains(&to))
    }

    /// Returns the reason why `replica` does not count, if there is one.
    fn problem(&self, shard: &ShardHealth, replica: &ReplicaHealth) -> Option<Cause> {
        let known = replica.problem.filter(|&cause| cause != Cause::ClockSkew);
        if let Some(cause) = known.or(self.cut_off.contains(&replica.store.node).then_some(Cause::Disconnected)) {
            return Some(cause);
        }
        // Of two replicas that cannot reach each other, only the first counts.
        let is_earlier = |other: &&ReplicaHealth| other.store < replica.store && other.problem.is_none();
        let mut earlier = shard.replicas.iter().filter(is_earlier).filter(|other| !self.stops(other));
        if earlier
            .any(|other| self.lacks_link(other.store, replica.store) || self.lacks_link(replica.store, other.store))
        {
            return Some(Cause::Disconnected);
        }
        if shard.is_eventual {
            let serves = replica.eventual.as_ref().is_some_and(|status| status.phase == Phase::Established);
            return (!serves).then_some(Cause::Rebuilding);
        }
        if !replica.votes {
            // The replica is a learner, and has caught up by the time that its vote is needed.
            return None;
        }
        voter_problem(self.survey, shard, replica)
    }

    /// Returns the warnings that do not change the answer, such as undelivered hints.
    fn notes(&self, can_stop: bool) -> Vec<String> {
        let Survey { map, replies, health } = self.survey;
        let shutting_down = self.shutting_down.iter().filter_map(|&id| map.node(id)).map(NodeInfo::label);
        let mut notes: Vec<_> =
            shutting_down.map(|n| format!("{n} is shutting down, and counts as stopped.")).collect();
        let stopping = || self.stopping.iter().filter_map(|&id| map.node(id));
        let silent = Vec::from_iter(stopping().filter(|node| !answers(node, replies)));
        match silent.as_slice() {
            [] => {}
            [node] => notes.push(format!("{} does not answer, and may be down already.", node.label())),
            all => notes.push(format!("{} do not answer, and may be down already.", names(all.iter().map(|it| it.id)))),
        }
        for node in stopping() {
            let stores = || node.store_ids().filter_map(|store| Some(&replies.get(&store)?.as_ref().ok()?.eventual));
            let hints = stores().map(|store| store.hints).fold(0, u64::saturating_add);
            let unlisted = stores().flat_map(|store| &store.replicas).filter(|replica| !replica.is_listed).count();
            for (number, noun) in [(hints as usize, "hint"), (unlisted, "former replica")] {
                let node = node.label();
                let held = count(number, noun);
                notes.extend((number > 0).then(|| {
                    format!("{node} holds {held} with undelivered writes. Reads may miss them until it is back.")
                }));
            }
        }
        let is_affected = |shard: &&ShardHealth| shard.replicas.iter().any(|replica| self.stops(replica));
        let affected = || health.groups().filter(is_affected);
        let unsure = names(affected().filter(|s| s.is_eventual && s.agreed_ms().is_none()).map(|shard| shard.id));
        if can_stop && !unsure.is_empty() {
            notes.push(format!(
                "the replicas of {unsure} have not agreed since a start or a move, so reads may miss recent writes. \
                 Run `kvctl repair` first to prevent that."
            ));
        }
        if can_stop && affected().next().is_some() {
            let limit = humantime::format_duration(Duration::from_millis(map.settings.replace_after_ms));
            notes.push(format!("the cluster rebuilds the replicas of a node that stays down for {limit}."));
        }
        notes
    }
}

#[cfg(test)]
mod tests;
