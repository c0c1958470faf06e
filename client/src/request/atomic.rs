//! Atomic commands.

use super::sealed::Operation;
use super::{Mode, Request};
#[cfg(doc)]
use crate::ErrorKind;
use crate::client::results;
use crate::typed::IntoValue;
use crate::{Client, Error, IntoBytes, Lock, Value};
use ringkv_session::{Admission, Call, KeyspaceId, Transaction};
use ringkv_wire::command::{Action, Check, Command, Condition, Step, StepResult, TtlChange};
use ringkv_wire::value::ttl_to_ms;
use std::time::Duration;

/// The operation of [`Client::atomic`].
#[derive(Debug)]
pub struct Atomic {
    /// The conditions and steps before the last change of the keyspace.
    earlier: Vec<(Target, Command)>,
    target: Target,
    command: Command,
    others: Vec<Client>,
    admission: Admission,
}

/// The keyspace of a command: an index into `Atomic::others`, or `None` for that of the request's client.
type Target = Option<usize>;

impl Atomic {
    pub(crate) fn new(command: Command) -> Atomic {
        Atomic { earlier: Vec::new(), target: None, command, others: Vec::new(), admission: Admission::Checked }
    }
}

impl Operation for Atomic {
    fn into_call(self, own: KeyspaceId) -> Call {
        let Atomic { earlier, target, command, others, admission } = self;
        let call = |command| Call { admission, ..Call::new(command) };
        if others.is_empty() {
            return call(ringkv_session::Command::Atomic { keyspace: own, command });
        }
        let mut commands: Vec<(KeyspaceId, Command)> = Vec::new();
        for (target, command) in earlier.into_iter().chain([(target, command)]) {
            let keyspace = target.map_or(own, |index| others[index].keyspace_id().unwrap_or_default());
            // Handles of one keyspace share a command, so that they need no transaction.
            if let Some((_, last)) = commands.last_mut().filter(|last| last.0 == keyspace) {
                last.conditions.extend(command.conditions);
                last.steps.extend(command.steps);
            } else if command.keys().next().is_some() {
                commands.push((keyspace, command));
            }
        }
        if commands.len() <= 1 {
            let (keyspace, command) = commands.pop().unwrap_or((own, Command::default()));
            return call(ringkv_session::Command::Atomic { keyspace, command });
        }
        call(ringkv_session::Command::Transaction(Box::new(Transaction { commands, ranges: Vec::new() })))
    }

    fn others(&self) -> &[Client] {
        &self.others
    }
}

/// The result of an atomic command that did not abort.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The new version of all keys that the command has written. It is always known if they share a hash tag or a
    /// routed prefix and number at most 1,024. Otherwise their shards may assign versions after the reply.
    pub version: Option<u64>,
    /// One result per step, in order.
    #[doc(hidden)]
    pub results: Vec<StepResult>,
}

impl Commit {
    /// Returns the value that the get at position `step` has read. Steps are numbered from 0, without the conditions.
    ///
    /// Returns `None` if the key was absent, or if that step is not a get.
    pub fn value(&self, step: usize) -> Option<Value> {
        if let StepResult::Value(value) = self.results.get(step)? { value.clone().map(Value::from) } else { None }
    }

    /// Returns the sum of the increment or the new length of the append at position `step`, and `None` for other steps.
    pub fn number(&self, step: usize) -> Option<i64> {
        if let StepResult::Number(number) = self.results.get(step)? { Some(*number) } else { None }
    }

    /// Returns whether the delete or the change of a TTL at position `step` had an effect, and `None` for other steps.
    pub fn changed(&self, step: usize) -> Option<bool> {
        if let StepResult::Changed(changed) = self.results.get(step)? { Some(*changed) } else { None }
    }
}

impl<M: Mode> Client<M> {
    /// Starts a command whose conditions and steps take effect together or not at all. Awaiting it returns the new
    /// version of the written keys, and the results of the steps.
    ///
    /// All conditions are checked first, wherever they appear in the chain. The steps then run in order, and each sees
    /// the earlier ones. A command has at most 20,000 conditions and steps, of which at most 256 get, append or change
    /// a TTL, and 16.5 MiB.
    ///
    /// The keys may be any in the strong [keyspaces](Request::keyspace) of one pool. Up to 1,024 conditions and steps
    /// with one hash tag cost as much as a put. Any other command is a transaction, which takes two commits in a row.
    ///
    /// The command is strictly serializable. It is applied at most once, even if the client retries it internally (Raft
    /// dissertation §6.3).
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// let version = client.put("{ada}cart", "tea").await?.version;
    /// let command = client.atomic().if_version("{ada}cart", version);
    /// let commit = command.delete("{ada}cart").increment("{ada}orders", 1).await?;
    /// assert_eq!(commit.number(1), Some(1));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::ConditionFailed`] if a condition does not hold, and [`ErrorKind::InvalidData`] if a step fails.
    ///   Nothing was written.
    /// - [`ErrorKind::InvalidInput`] if the command is empty or too large, or if its keyspaces are not all strong
    ///   and in one pool.
    /// - [`ErrorKind::Incomplete`] if the command was applied, its reply was lost, and its results exceed 1 KiB.
    /// - The errors of [`Client::put`].
    pub fn atomic(&self) -> Request<'_, Commit, Atomic, M> {
        Request::new(self, Atomic::new(Command::default()), results::atomic)
    }
}

impl<M: Mode, F> Request<'_, Commit, Atomic, M, F> {
    /// Makes the following conditions and steps refer to the keyspace of `other`, a client of the same cluster.
    pub fn keyspace(self, other: &Client<M>) -> Self {
        self.edit_for(other, |atomic, target| {
            atomic.earlier.push((atomic.target, std::mem::take(&mut atomic.command)));
            atomic.target = target;
        })
    }

    /// Calls `edit` with the target for `other`. The request checks the cluster of `other` before it is submitted.
    fn edit_for(self, other: &Client<M>, edit: impl FnOnce(&mut Atomic, Target)) -> Self {
        match other.as_async() {
            Ok(other) => self.edit(|atomic| {
                let target = Some(atomic.others.len());
                atomic.others.push(other);
                edit(atomic, target);
            }),
            Err(error) => self.refuse(error),
        }
    }

    /// Requires that `key` exists and has this `version`.
    pub fn if_version(self, key: impl IntoBytes, version: u64) -> Self {
        self.check(key, Check::Version(version))
    }

    /// Requires that `key` exists and has this `value`, which is at most 64 KiB long.
    pub fn if_value(self, key: impl IntoBytes, value: impl IntoValue<F>) -> Self {
        Self::with_value(value.into_value(), |value| self.check(key, Check::Value(value)))
    }

    /// Requires that `key` does not exist. An expired key does not exist.
    pub fn if_absent(self, key: impl IntoBytes) -> Self {
        self.check(key, Check::Absent)
    }

    /// Requires that `key` exists.
    pub fn if_present(self, key: impl IntoBytes) -> Self {
        self.check(key, Check::Present)
    }

    /// Requires that `lock` is still held. [`Lock`] has an example.
    pub fn if_held(self, lock: &Lock<M>) -> Self {
        self.edit_for(&lock.client, |atomic, target| {
            let condition = lock.recipe.condition();
            // Under overload, the acquires and releases would otherwise crowd out the work that they are for.
            atomic.admission = Admission::Later;
            // The earlier conditions keep their positions, and a following `ttl` still finds its step.
            let conditions = std::mem::take(&mut atomic.command.conditions);
            atomic.earlier.push((atomic.target, Command { conditions, steps: Vec::new() }));
            atomic.earlier.push((target, Command { conditions: vec![condition], steps: Vec::new() }));
        })
    }

    /// Reads `key`, whose value must be at most 64 KiB long. [`Commit::value`] returns it.
    pub fn get(self, key: impl IntoBytes) -> Self {
        self.act(key, Action::Get, TtlChange::Keep)
    }

    /// Sets `key` to `value`, and removes its TTL.
    pub fn put(self, key: impl IntoBytes, value: impl IntoValue<F>) -> Self {
        Self::with_value(value.into_value(), |value| self.act(key, Action::Put(value), TtlChange::Clear))
    }

    /// Lets the key of the preceding put, increment or append expire after `ttl`, which is 1 ms to 100 years. An
    /// increment or an append sets it only if the key has no TTL yet. After any other step, the command is invalid.
    pub fn ttl(self, ttl: Duration) -> Self {
        let ms = ttl_to_ms(ttl);
        let mut is_valid = true;
        let edited = self.edit(|atomic| match atomic.command.steps.last_mut() {
            Some(Step { action: Action::Put(_), ttl, .. }) => *ttl = TtlChange::Set(ms),
            Some(Step { action: Action::Increment(_) | Action::Append(_), ttl, .. }) => *ttl = TtlChange::SetIfNone(ms),
            _ => is_valid = false,
        });
        if is_valid { edited } else { edited.refuse(Error::invalid("`ttl` must follow a put, increment or append")) }
    }

    /// Deletes `key`. [`Commit::changed`] tells whether the key existed.
    pub fn delete(self, key: impl IntoBytes) -> Self {
        self.act(key, Action::Delete, TtlChange::Keep)
    }

    /// Adds `delta` to `key`, as [`Client::increment`] does. [`Commit::number`] returns the sum.
    pub fn increment(self, key: impl IntoBytes, delta: i64) -> Self {
        self.act(key, Action::Increment(delta), TtlChange::Keep)
    }

    /// Appends to the value of `key`, which must be at most 64 KiB long before. An absent key counts as empty, and the
    /// TTL stays. [`Commit::number`] returns the new length in bytes.
    pub fn append(self, key: impl IntoBytes, suffix: impl IntoBytes) -> Self {
        self.act(key, Action::Append(suffix.into_bytes()), TtlChange::Keep)
    }

    /// Lets `key` expire after `ttl`, and gives it a new version. Its value must be at most 64 KiB long.
    /// [`Commit::changed`] tells whether the key exists.
    pub fn expire(self, key: impl IntoBytes, ttl: Duration) -> Self {
        self.act(key, Action::Touch, TtlChange::Set(ttl_to_ms(ttl)))
    }

    /// Like [`Self::expire`], but a key that already has a TTL keeps it, and its result is false.
    pub fn expire_if_none(self, key: impl IntoBytes, ttl: Duration) -> Self {
        self.act(key, Action::Touch, TtlChange::SetIfNone(ttl_to_ms(ttl)))
    }

    /// Removes the TTL of `key`, whose value must be at most 64 KiB long. [`Commit::changed`]
    /// tells whether the key had a TTL.
    pub fn persist(self, key: impl IntoBytes) -> Self {
        self.act(key, Action::Touch, TtlChange::Clear)
    }

    fn check(self, key: impl IntoBytes, check: Check) -> Self {
        self.edit(|atomic| atomic.command.conditions.push(Condition { key: key.into_bytes(), check }))
    }

    pub(crate) fn act(self, key: impl IntoBytes, action: Action, ttl: TtlChange) -> Self {
        self.edit(|atomic| atomic.command.steps.push(Step { key: key.into_bytes(), action, ttl }))
    }
}
