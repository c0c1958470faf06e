//! Divides a transaction into one part per shard, and joins the results of the parts.

use bytes::Bytes;
use ringkv_wire::command::{Abort, AbortReason, Command, StepResult, decode_results, encode_results};
use ringkv_wire::ids::{KeyspaceId, Position, ShardId};
use ringkv_wire::limits::COMMAND_BYTES_MAX;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::{Part, PartCommand};
use ringkv_wire::transaction::peer::PartResult;
use ringkv_wire::transaction::{RangeCondition, RowDigest, Transaction};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The positions that the conditions and the steps of one command have in the transaction.
#[derive(Debug, Default)]
struct Numbers {
    conditions: SmallVec<u16, 8>,
    steps: SmallVec<u16, 8>,
}

/// One shard's part, with the positions of its items in the transaction.
#[derive(Debug)]
pub(super) struct Share {
    pub shard: ShardId,
    pub part: Part,
    numbers: Vec<Numbers>,
    range_numbers: Vec<usize>,
}

/// The parts of a transaction.
#[derive(Debug)]
pub(super) struct Plan {
    /// In ring order.
    pub shares: Vec<Share>,
    /// The size of the ranges of all parts. Each shard gets its own copy.
    pub range_bytes: usize,
    steps: usize,
    /// The rows that each range must have.
    ranges: Vec<RowDigest>,
}

/// A shard, ordered by its place on the ring. All coordinators must wait for locks in this one order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    start: Position,
    shard: ShardId,
}

impl Owner {
    fn of(info: &ShardInfo) -> Owner {
        Owner { start: info.start, shard: info.id }
    }
}

/// The conditions and steps of one shard in one keyspace.
struct CommandBuilder {
    routing: Routing,
    command: Command,
    numbers: Numbers,
}

#[derive(Default)]
struct ShareBuilder {
    commands: BTreeMap<KeyspaceId, CommandBuilder>,
    range_numbers: Vec<usize>,
}

impl ShareBuilder {
    fn command_in(&mut self, keyspace: KeyspaceId, routing: Routing) -> &mut CommandBuilder {
        let new = || CommandBuilder { routing, command: Command::default(), numbers: Numbers::default() };
        self.commands.entry(keyspace).or_insert_with(new)
    }

    /// `ranges` has all ranges of the transaction.
    fn build(self, shard: ShardId, home: Position, ranges: &[RangeCondition]) -> Share {
        let mut commands = Vec::with_capacity(self.commands.len());
        let mut numbers = Vec::with_capacity(self.commands.len());
        for (keyspace, builder) in self.commands {
            commands.push(PartCommand { keyspace, routing: builder.routing, command: builder.command });
            numbers.push(builder.numbers);
        }
        let ranges = self.range_numbers.iter().map(|&number| ranges[number].clone()).collect();
        Share { shard, part: Part { home, commands, ranges }, numbers, range_numbers: self.range_numbers }
    }
}

impl Plan {
    /// Divides a valid transaction among the serving shards of `pool`.
    ///
    /// # Errors
    /// [`Status::Moved`] if `map` lacks a keyspace, and [`Status::TooLarge`] if the ranges of all parts are too large.
    pub fn new(map: &ClusterMap, pool: u8, home: Position, transaction: Transaction) -> Result<Plan, Status> {
        let routing_of = |id| map.keyspaces_in(pool).find(|it| it.id == id).map(|it| it.routing).ok_or(Status::Moved);
        let owner = |position| map.shard_at(pool, position).map(Owner::of).ok_or(Status::Moved);
        let mut builders: BTreeMap<Owner, ShareBuilder> = BTreeMap::new();
        let mut conditions = 0;
        let mut steps = 0;
        for (keyspace, command) in transaction.commands {
            let routing = routing_of(keyspace)?;
            for condition in command.conditions {
                let builder = builders.entry(owner(routing.position(keyspace, &condition.key))?).or_default();
                let CommandBuilder { command, numbers, .. } = builder.command_in(keyspace, routing);
                command.conditions.push(condition);
                numbers.conditions.push(conditions);
                conditions += 1;
            }
            for step in command.steps {
                let builder = builders.entry(owner(routing.position(keyspace, &step.key))?).or_default();
                let CommandBuilder { command, numbers, .. } = builder.command_in(keyspace, routing);
                command.steps.push(step);
                numbers.steps.push(steps);
                steps += 1;
            }
        }
        let mut range_bytes = 0;
        for (number, range) in transaction.ranges.iter().enumerate() {
            let owners = match range.position(routing_of(range.keyspace)?) {
                Some(position) => vec![owner(position)?],
                // Keys without a common routing key are hashed to all shards.
                None => map.serving_shards().filter(|it| it.id.pool() == pool).map(Owner::of).collect(),
            };
            range_bytes += owners.len() * range.bytes();
            if range_bytes > COMMAND_BYTES_MAX {
                return Err(Status::TooLarge);
            }
            owners.into_iter().for_each(|owner| builders.entry(owner).or_default().range_numbers.push(number));
        }
        let shares = builders.into_iter().map(|(owner, builder)| builder.build(owner.shard, home, &transaction.ranges));
        let shares = Vec::from_iter(shares);
        debug_assert_eq!(
            shares.iter().flat_map(|share| share.part.commands()).map(|(_, it)| it.steps.len()).sum::<usize>(),
            usize::from(steps),
            "each step must belong to exactly one part"
        );
        let ranges = transaction.ranges.iter().map(|range| range.rows).collect();
        Ok(Plan { shares, range_bytes, steps: steps.into(), ranges })
    }

    /// Joins one result per share, none of which has a failed condition. Returns the encoded step results, or else the
    /// first changed range or failed step. Returns `None` if a result does not fit its part.
    pub fn join<'r>(&self, results: impl Iterator<Item = &'r PartResult>) -> Option<Result<Bytes, Abort>> {
        let mut steps = vec![StepResult::Done; self.steps];
        let mut rows = vec![RowDigest::default(); self.ranges.len()];
        let mut failures = Vec::new();
        for (share, result) in self.shares.iter().zip(results) {
            // The result comes from a peer, so a mismatch is an error and no broken invariant.
            let fits_part =
                result.commands.len() == share.numbers.len() && result.ranges.len() == share.range_numbers.len();
            if !fits_part {
                return None;
            }
            share.range_numbers.iter().zip(&result.ranges).for_each(|(&number, found)| rows[number].merge(*found));
            for (numbers, outcome) in share.numbers.iter().zip(&result.commands) {
                match outcome {
                    Ok(output) => {
                        let own = decode_results(output.clone(), numbers.steps.len()).ok()?;
                        numbers.steps.iter().zip(own).for_each(|(&number, step)| steps[usize::from(number)] = step);
                    }
                    Err(abort) => failures.push(Abort { at: *numbers.steps.get(usize::from(abort.at))?, ..*abort }),
                }
            }
        }
        let changed = rows.iter().zip(&self.ranges).position(|(found, expected)| found != expected);
        let changed = changed.map(|at| Abort {
            reason: AbortReason::RangeChanged,
            at: at as u16,
            current_version: None,
            version: 0,
        });
        // A range is a condition, and conditions come before all steps.
        let failure = changed.or(failures.into_iter().min_by_key(|abort| abort.at));
        Some(failure.map_or_else(|| Ok(encode_results(&steps)), Err))
    }
}

impl Share {
    /// Returns the first failed condition of `result`, with its position in the transaction.
    pub fn failed_condition(&self, result: &PartResult) -> Option<Abort> {
        let failures = self.numbers.iter().zip(&result.commands).filter_map(|(numbers, outcome)| {
            let abort = outcome.as_ref().err().filter(|abort| abort.reason == AbortReason::ConditionFailed)?;
            Some(Abort { at: *numbers.conditions.get(usize::from(abort.at))?, ..*abort })
        });
        failures.min_by_key(|abort| abort.at)
    }
}
