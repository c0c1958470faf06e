//! Lets small blocks on the same keys share one read and one commit (flat combining).
//!
//! The blocks of one token on one set of keys form a *group*, whatever their worker. One task per group reads the keys,
//! interprets the waiting blocks in order, and commits the result on the condition that no key has changed. All of them
//! take effect at that commit, which lies within each of their calls.

use super::{Attempts, Block, Progress, commit, interpret, read};
use crate::cluster::databases::Database;
use crate::cluster::failure::Failure;
use crate::cluster::{Caller, Cluster, now_ms};
use crate::commands::interpret::Workspace;
use crate::commands::script::Owner;
use crate::commands::{Context, Op};
use crate::limits::SMALL_BYTES;
use crate::lock;
use crate::resp::Version;
use bytes::Bytes;
use ringkv::internal::{Detail, ErrorExt};
use ringkv::{ErrorKind, Outcome};
use ringkv_wire::ids::KeyspaceId;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of keys of a block in a group.
const KEYS_MAX: usize = 16;
/// Maximum number of commands of a block in a group.
const OPS_MAX: usize = 64;
/// Maximum number of blocks in one commit.
const ROUND_BLOCKS_MAX: usize = 256;
/// Maximum number of blocks that wait in a group. Further ones run alone.
const WAITING_MAX: usize = 4096;
/// The time for which a block waits beyond its timeout, so that it gets the error of a call that began with it.
const GRACE: Duration = Duration::from_millis(200);
const TOO_LATE: &str = "NOTAPPLIED the cluster did not answer for the command's keys before the timeout; retry later";
const UNANSWERED: &str = "UNKNOWN the cluster did not confirm the command before the timeout; read its keys";

/// A commit has the rights of one token, so blocks of different tokens never share one.
#[derive(Clone, PartialEq, Eq, Hash)]
struct GroupId {
    owner: Owner,
    keyspace: KeyspaceId,
    keys: Vec<Bytes>,
}

/// The waiting blocks of each group whose task runs.
#[derive(Default)]
pub struct Groups(Mutex<HashMap<GroupId, VecDeque<Member>>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The block has had no effect.
    Waiting,
    /// The block is part of an attempt, which may commit.
    Claimed,
    /// The caller has reported that the block has had no effect, so no attempt may take it.
    Withdrawn,
}

/// A block in a group.
struct Member {
    ops: Vec<Op>,
    version: Version,
    deadline: Instant,
    state: Arc<Mutex<State>>,
    result: oneshot::Sender<Result<Progress, Failure>>,
    /// The replies of the current attempt.
    replies: Vec<Vec<u8>>,
}

/// Changes `state` from `Waiting` to `next`, and returns whether it was waiting.
fn leave_waiting(state: &Mutex<State>, next: State) -> bool {
    let mut state = lock(state);
    (*state == State::Waiting).then(|| *state = next).is_some()
}

impl Member {
    fn finish(self, result: Result<Progress, Failure>) {
        // The client may have left.
        drop(self.result.send(result));
    }

    fn succeed(mut self) {
        let replies = std::mem::take(&mut self.replies);
        self.finish(Ok(Progress::Done(Some(replies))));
    }
}

/// Runs `block`, which watches no key, in its group. Returns [`Progress::NeedsValues`] if it must run alone.
///
/// # Errors
/// If a call fails, or the timeout passes.
pub async fn run(block: &Block<'_>, caller: Caller<'_>, database: &Rc<Database>) -> Result<Progress, Failure> {
    let bytes = block.ops.iter().map(|op| op.argument_bytes() + op.padding_bytes());
    if block.ops.len() > OPS_MAX || bytes.sum::<usize>() > SMALL_BYTES {
        return Ok(Progress::NeedsValues);
    }
    let cluster = caller.cluster;
    let (result, received) = oneshot::channel();
    let id = GroupId { owner: cluster.owner, keyspace: database.id, keys: block.distinct_keys() };
    let state = Arc::new(Mutex::new(State::Waiting));
    let deadline = Instant::now() + cluster.settings.timeout;
    let ops = block.ops.iter().map(|&op| op.clone()).collect();
    let member = Member { ops, version: caller.version, deadline, state: state.clone(), result, replies: Vec::new() };
    match lock(&cluster.coordination.groups.0).entry(id) {
        Entry::Occupied(group) if group.get().len() < WAITING_MAX => group.into_mut().push_back(member),
        Entry::Vacant(group) if group.key().keys.len() <= KEYS_MAX => {
            let task = Group { cluster: cluster.clone(), database: database.clone(), id: group.key().clone() };
            group.insert(VecDeque::from([member]));
            tokio::task::spawn_local(task.run());
        }
        _ => return Ok(Progress::NeedsValues),
    }
    match tokio::time::timeout_at(deadline + GRACE, received).await {
        Ok(Ok(result)) => result,
        _ if leave_waiting(&state, State::Withdrawn) => Err(TOO_LATE.into()),
        _ => Err(UNANSWERED.into()),
    }
}

/// The task of a group.
struct Group {
    cluster: Rc<Cluster>,
    database: Rc<Database>,
    id: GroupId,
}

impl Group {
    /// Commits one round of blocks after another, until none waits.
    async fn run(self) {
        let mut round = Vec::new();
        while !round.is_empty() || self.continues() {
            let mut attempts = Attempts::new(&self.database, self.cluster.settings.timeout);
            // Each block has its own deadline, so the round goes on after the timeout of `attempts`.
            while self.attempt(&mut round, &mut attempts).await && attempts.conflict(&self.id.keys).await.is_ok() {}
        }
    }

    /// Returns whether a block waits, and otherwise ends the group.
    fn continues(&self) -> bool {
        let mut groups = lock(&self.cluster.coordination.groups.0);
        let is_empty = groups.get(&self.id).is_none_or(VecDeque::is_empty);
        if is_empty {
            groups.remove(&self.id);
        }
        !is_empty
    }

    /// Adds waiting blocks to `round`.
    fn admit(&self, round: &mut Vec<Member>) {
        if let Some(waiting) = lock(&self.cluster.coordination.groups.0).get_mut(&self.id) {
            round.extend(waiting.drain(..waiting.len().min(ROUND_BLOCKS_MAX - round.len())));
        }
    }

    /// Makes one attempt. Returns true, with the blocks still in `round`, if a key has changed since it was read.
    async fn attempt(&self, round: &mut Vec<Member>, attempts: &mut Attempts<'_>) -> bool {
        let now = Instant::now();
        let is_late = |member: &mut Member| member.deadline <= now;
        round.extract_if(.., is_late).for_each(|late| late.finish(Err(Failure::CONTENDED)));
        self.admit(round);
        round.extract_if(.., is_late).for_each(|late| late.finish(Err(TOO_LATE.into())));
        round.retain(|member| !member.result.is_closed());
        if round.is_empty() {
            return false;
        }
        let end = |round: &mut Vec<Member>, result: Result<Progress, Failure>| {
            round.drain(..).for_each(|member| member.finish(result.clone()));
            false
        };
        let mut workspace = match read(&self.database, &self.id.keys, SMALL_BYTES).await {
            Ok(Some(current)) => Workspace::new(current, Context { version: Version::Two, now_ms: now_ms() }),
            Ok(None) => return end(round, Ok(Progress::NeedsValues)),
            Err(error) => return end(round, Err(error.into())),
        };
        if workspace.total_bytes() > SMALL_BYTES {
            return end(round, Ok(Progress::NeedsValues));
        }
        self.interpret(round, 0, &mut workspace).await;
        // A block that arrived during the read may join only a commit: the read could be older than its call.
        if workspace.needs_commit() {
            let early = round.len();
            self.admit(round);
            self.interpret(round, early, &mut workspace).await;
        }
        if workspace.needs_commit() && !round.is_empty() {
            match commit(&self.cluster, &self.database, &[], attempts.mark(workspace.into_command())).await {
                Err(error) if let Some(Detail::Aborted(_)) = error.detail() => {
                    round.iter().for_each(|member| *lock(&member.state) = State::Waiting);
                    return true;
                }
                // The cause may be one block, such as the write of a token that may only read.
                Err(error)
                    if error.outcome() == Outcome::NotApplied
                        && !matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Overloaded) =>
                {
                    let is_alone = round.len() == 1;
                    return end(round, if is_alone { Err(error.into()) } else { Ok(Progress::NeedsValues) });
                }
                Err(error) if error.outcome() != Outcome::Applied => return end(round, Err(error.into())),
                _ => {}
            }
        }
        round.drain(..).for_each(Member::succeed);
        false
    }

    /// Claims the blocks of `round` from the index `first` on, and runs them on `workspace`. A block that is too large
    /// or too slow leaves the round without an effect.
    async fn interpret(&self, round: &mut Vec<Member>, first: usize, workspace: &mut Workspace) {
        for mut member in round.split_off(first) {
            if member.result.is_closed() || !leave_waiting(&member.state, State::Claimed) {
                continue;
            }
            let mut own = workspace.fork(&self.id.keys);
            own.set_version(member.version);
            match interpret(&self.cluster, &mut own, member.ops.iter(), false).await {
                Ok(replies) => {
                    workspace.merge(own);
                    member.replies = replies;
                    round.push(member);
                }
                Err(_) => member.finish(Ok(Progress::NeedsValues)),
            }
        }
    }
}
