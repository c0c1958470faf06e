//! Random commands with every kind of condition, step and TTL change, and plain calls on the same keys.
//!
//! A *group* is a hash tag with a few keys. The hot groups are contended. A cold group is used so rarely that its keys
//! are usually only in tables, so that replicas must read the disk when they apply the command.

use super::mix::{Job, step};
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use ringkv_session::{Call, Command as SessionCommand};
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};
use ringkv_wire::limits::{READ_VALUE_BYTES_MAX, RECORDED_OUTPUT_BYTES_MAX, TTL_MS_MAX};

const HOT_GROUPS: u64 = 3;
const COLD_GROUPS: u64 = 80;
const KEYS_PER_GROUP: u64 = 3;
/// The bytes that a get step adds to a command's output beside the value.
const GET_OUTPUT_BYTES: usize = 21;

/// Boundary cases for the number format of an increment.
const NUMBERS: [&str; 12] = [
    "0",
    "41",
    "-7",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
    "007",
    "-0",
    "+1",
    " 1",
    "-",
    "",
];

/// The keys of one hash tag.
struct Group<'t> {
    job: &'t Job,
    tag: String,
    is_cold: bool,
}

impl Group<'_> {
    fn random(job: &Job, is_cold: bool) -> Group<'_> {
        let (name, groups) = if is_cold { ("cold", COLD_GROUPS) } else { ("hot", HOT_GROUPS) };
        Group { job, tag: format!("{name}{}", job.rng.below(groups)), is_cold }
    }

    fn key(&self) -> Bytes {
        format!("{{{}}}{}", self.tag, self.job.rng.below(KEYS_PER_GROUP)).into()
    }

    fn value(&self) -> Bytes {
        let job = self.job;
        let rng = &self.job.rng;
        match rng.below(10) {
            0..=2 => (*rng.pick(&NUMBERS)).into(),
            // A get of this value has an output that the session table just keeps, or just drops.
            3 | 4 => job.unique_value(RECORDED_OUTPUT_BYTES_MAX - GET_OUTPUT_BYTES - 1 + rng.below(3) as usize),
            _ => job.unique_value(rng.between(12, if self.is_cold { 600 } else { 40 }) as usize),
        }
    }

    fn ttl_ms(&self) -> u64 {
        let choices = if self.is_cold { [3_000, 20_000, 600_000, TTL_MS_MAX] } else { [1, 30, 300, 3_000] };
        let max_ms = *self.job.rng.pick(&choices);
        if max_ms == TTL_MS_MAX { max_ms } else { self.job.rng.between(1, max_ms) }
    }

    /// Returns a condition that usually holds, unless another call changes the key first.
    fn condition(&self) -> Condition {
        let rng = &self.job.rng;
        let key = self.key();
        let known = self.job.peek(&if rng.ratio(7, 8) { key.clone() } else { self.key() });
        let check = match (known, rng.below(8)) {
            (None, 0) => Check::Version(0),
            (None, 1) => Check::Value(Bytes::new()),
            (None, _) => Check::Absent,
            (Some(record), 0..=3) => Check::Version(record.version),
            (Some(record), 4..=6) => Check::Value(record.value.slice(..record.value.len().min(READ_VALUE_BYTES_MAX))),
            (Some(_), _) => Check::Present,
        };
        Condition { key, check }
    }

    fn step(&self) -> Step {
        let rng = &self.job.rng;
        let action = match rng.below(16) {
            0..=3 => Action::Get,
            4..=8 => Action::Put(self.value()),
            9 => Action::Delete,
            10 => Action::Increment(*rng.pick(&[0, 1, -1, 1_000, i64::MAX, i64::MIN])),
            11 | 12 => Action::Append((*rng.pick(&["", "0", "5", "text"])).into()),
            _ => Action::Touch,
        };
        let ttl = match rng.below(6) {
            0 | 1 => TtlChange::Keep,
            2 | 3 => TtlChange::Clear,
            4 => TtlChange::Set(self.ttl_ms()),
            _ => TtlChange::SetIfNone(self.ttl_ms()),
        };
        Step { key: self.key(), action, ttl }
    }

    fn command(&self) -> Command {
        let rng = &self.job.rng;
        let conditions: Vec<_> = (0..*rng.pick(&[0, 0, 1, 1, 1, 3])).map(|_| self.condition()).collect();
        let steps = (*rng.pick(&[0, 1, 1, 1, 2, 2, 3, 6])).max(usize::from(conditions.is_empty()));
        Command { conditions, steps: (0..steps).map(|_| self.step()).collect() }
    }
}

/// Runs a random command on a hot group.
pub(super) async fn on_hot_keys(job: &Job) {
    drop(job.atomic(Group::random(job, false).command()).await);
}

/// Runs a random command on a cold group.
pub(super) async fn on_cold_keys(job: &Job) {
    drop(job.atomic(Group::random(job, true).command()).await);
}

/// Runs random commands on 2 or 3 groups as one transaction.
pub(super) async fn across_groups(job: &Job) {
    let mut all = Command::default();
    for _ in 0..job.rng.between(2, 3) {
        let Command { conditions, steps } = Group::random(job, job.rng.ratio(1, 4)).command();
        all.conditions.extend(conditions);
        all.steps.extend(steps);
    }
    drop(job.atomic(all).await);
}

/// Gets, puts or deletes a key that the commands also use.
pub(super) async fn plain_call(job: &Job) {
    call_on(Group::random(job, job.rng.ratio(1, 2))).await;
}

/// Like [`plain_call`], on a key that transactions often lock.
pub(super) async fn plain_call_on_hot_keys(job: &Job) {
    call_on(Group::random(job, false)).await;
}

async fn call_on(group: Group<'_>) {
    let job = group.job;
    let keyspace = KEYSPACE;
    let key = group.key();
    let (command, ttl_ms) = match job.rng.below(10) {
        0..=3 => (SessionCommand::Get { keyspace, key }, None),
        4..=7 => (SessionCommand::Put { keyspace, key, value: group.value() }, None),
        8 => (SessionCommand::Put { keyspace, key, value: group.value() }, Some(group.ttl_ms())),
        _ => (SessionCommand::Delete { keyspace, key }, None),
    };
    job.submit(Call { ttl_ms, ..job.new_call(command) }).await;
}

/// Uses a value whose length is within 1 byte of the most that a step may read.
pub(super) async fn at_read_limit(job: &Job) {
    let rng = &job.rng;
    let key = Bytes::from_static(b"{hot0}long");
    let known = job.peek(&key);
    if known.is_none() || rng.ratio(1, 8) {
        let value = job.unique_value(READ_VALUE_BYTES_MAX - 1 + rng.below(3) as usize);
        job.submit(job.new_call(SessionCommand::Put { keyspace: KEYSPACE, key: key.clone(), value })).await;
    }
    let mut command = Command::default();
    match (rng.below(6), known) {
        (0, _) => command.steps = vec![step(&key, Action::Append("+".into())), step(&key, Action::Get)],
        (1, _) => command.steps = vec![Step { ttl: TtlChange::Set(20_000), ..step(&key, Action::Touch) }],
        (2, _) => command.steps = vec![step(&key, Action::Increment(1))],
        (3, Some(known)) => {
            let check = Check::Value(known.value.slice(..known.value.len().min(READ_VALUE_BYTES_MAX)));
            command.conditions = vec![Condition { key, check }];
        }
        _ => command.steps = vec![step(&key, Action::Get)],
    }
    drop(job.atomic(command).await);
}
