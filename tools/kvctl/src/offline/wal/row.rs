//! A record of the log as a line: columns for people, an object for machines.

use ringkv_storage::wal::inspect::{DiskRecord, LocatedRecord, RecoveryPoint};
use ringkv_storage::wal::{ReplicaState, ShardState};
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operation, Operations};
use ringkv_wire::ids::{ShardId, StoreId};
use serde_json::{Map, Value, json};

use crate::offline::unquoted;

/// Keys are cut behind so many bytes where people read them.
const KEY_DISPLAY_CHARS: usize = 32;

/// One record.
pub struct Row {
    segment: u64,
    batch: u64,
    /// The batch in which an entry in fragments ends.
    end_batch: u64,
    offset: u64,
    kind: &'static str,
    shard: Option<ShardId>,
    term: Option<u64>,
    index: Option<u64>,
    details: Map<String, Value>,
}

impl Row {
    /// The columns' names.
    pub fn header() -> String {
        format!("{:>8} {:>10} {:<13} {:<8} {:>6} {:>12}  more", "segment", "batch", "kind", "shard", "term", "index")
    }

    /// The row of a record.
    pub fn from_record(located: LocatedRecord<'_>) -> Row {
        let LocatedRecord { start, end_batch, record } = located;
        let (term, index) = match record {
            DiskRecord::Entry(entry) => (Some(entry.term), Some(entry.index)),
            DiskRecord::HardState { hard, .. } => (Some(hard.term), None),
            DiskRecord::Shard { state, .. } => (Some(state.hard.term), None),
            DiskRecord::Compacted { index, term, .. } => (Some(*term), Some(*index)),
            _ => (None, None),
        };
        let details = record_details(record).as_object().cloned().unwrap_or_default();
        let (segment, batch, offset) = (start.segment, start.number, start.offset);
        Row { segment, batch, end_batch, offset, kind: kind(record), shard: shard_of(record), term, index, details }
    }

    /// The object.
    pub fn to_json(&self) -> Value {
        let mut all = self.details.clone();
        all.extend([
            ("segment".to_owned(), json!(self.segment)),
            ("offset".to_owned(), json!(self.offset)),
            ("batch".to_owned(), json!(self.batch)),
            ("ends_in_batch".to_owned(), json!(self.end_batch)),
            ("kind".to_owned(), json!(self.kind)),
        ]);
        let known = [
            ("shard", self.shard.map(|shard| json!(shard.to_string()))),
            ("term", self.term.map(Value::from)),
            ("index", self.index.map(Value::from)),
        ];
        all.extend(known.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
        Value::Object(all)
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let number = |n: Option<u64>| n.map_or_else(String::new, |n| n.to_string());
        let shard = self.shard.map_or_else(String::new, |shard| shard.to_string());
        let (segment, batch, kind) = (self.segment, self.batch, self.kind);
        let (term, index) = (number(self.term), number(self.index));
        write!(f, "{segment:>8} {batch:>10} {kind:<13} {shard:<8} {term:>6} {index:>12} ")?;
        if self.end_batch != self.batch {
            write!(f, " ends_in_batch={}", self.end_batch)?;
        }
        self.details.iter().try_for_each(|(name, value)| match unquoted(value) {
            text if text.is_empty() => Ok(()),
            key if name.ends_with("_key") => write!(f, " {name}={}", truncate_key(&key)),
            other => write!(f, " {name}={other}"),
        })
    }
}

/// Whether a record is of the shard asked for, and no entry below `from`.
pub fn matches_filter(record: &DiskRecord, shard: Option<ShardId>, from: u64) -> bool {
    let below = matches!(record, DiskRecord::Entry(entry) if entry.index < from);
    !below && shard.is_none_or(|shard| shard_of(record) == Some(shard))
}

/// What a replica is, in a word.
pub fn state_name(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Voter => "voter",
        ReplicaState::Learner => "learner",
        ReplicaState::Removed => "removed",
        ReplicaState::Corrupt => "damaged",
    }
}

fn truncate_key(text: &str) -> String {
    match text.char_indices().nth(KEY_DISPLAY_CHARS) {
        Some((end, _)) => format!("{}..", &text[..end]),
        None => text.to_owned(),
    }
}

fn kind(record: &DiskRecord) -> &'static str {
    match record {
        DiskRecord::Entry(_) => "entry",
        DiskRecord::HardState { .. } => "hard state",
        DiskRecord::Shard { .. } => "shard state",
        DiskRecord::ShardRemoved(_) => "shard gone",
        DiskRecord::Peer { .. } => "peer",
        DiskRecord::Store { .. } => "store state",
        DiskRecord::RecoveryPoint(_) => "cut",
        DiskRecord::HeaderEnd { .. } => "head complete",
        DiskRecord::Compacted { .. } => "floor",
        DiskRecord::OldestSegment(_) => "oldest",
    }
}

fn shard_of(record: &DiskRecord) -> Option<ShardId> {
    match record {
        DiskRecord::Entry(entry) => Some(entry.shard),
        DiskRecord::HardState { shard, .. } | DiskRecord::Compacted { shard, .. } | DiskRecord::ShardRemoved(shard) => {
            Some(*shard)
        }
        DiskRecord::Shard { state, .. } => Some(state.shard),
        _ => None,
    }
}

fn vote(vote: Option<StoreId>) -> Value {
    vote.map_or(json!("none"), |store| json!(store.to_string()))
}

/// What is told of a record besides its columns.
fn record_details(record: &DiskRecord) -> Value {
    match record {
        DiskRecord::Entry(entry) => entry_details(entry),
        DiskRecord::HardState { hard, generation, .. } => {
            json!({ "vote": vote(hard.vote), "generation": generation.0 })
        }
        DiskRecord::Shard { state, kept_index } => state_details(state, *kept_index),
        DiskRecord::Peer { store, incarnation } => {
            json!({ "store": store.to_string(), "incarnation": format!("{:016x}", incarnation.0) })
        }
        DiskRecord::Store { admitted } => json!({ "admitted": admitted }),
        DiskRecord::RecoveryPoint(RecoveryPoint { batch, segment, chain }) => {
            json!({ "behind_batch": batch, "of_segment": segment, "chain": format!("{chain:08x}") })
        }
        DiskRecord::HeaderEnd { states, oldest, first } => {
            json!({ "states": states, "oldest_segment": oldest, "first_batch": first })
        }
        DiskRecord::OldestSegment(segment) => json!({ "oldest_segment": segment }),
        DiskRecord::ShardRemoved(_) | DiskRecord::Compacted { .. } => json!({}),
    }
}

fn state_details(shard: &ShardState, kept: u64) -> Value {
    json!({
        "state": state_name(shard.state), "vote": vote(shard.hard.vote), "generation": shard.generation.0,
        "floor": shard.compacted_index, "floor_term": shard.compacted_term, "flushed": shard.flushed_index,
        "acknowledged": (shard.state == ReplicaState::Corrupt).then_some(shard.acknowledged_index),
        "config_index": shard.config_index, "kept": if kept == u64::MAX { json!("all") } else { json!(kept) },
    })
}

fn entry_details(entry: &Entry) -> Value {
    let bytes = entry.body.len();
    match entry.kind {
        EntryKind::Empty => json!({ "entry": "empty" }),
        EntryKind::AdvanceTime => json!({ "entry": "tick", "log_time_ms": entry.log_time_ms }),
        EntryKind::Configuration => json!({ "entry": "configuration", "bytes": bytes }),
        EntryKind::Operations => match Operations::decode(entry.body.clone()) {
            Ok(operations) => {
                let of = |kind| operations.ops.iter().filter(|op| op.kind == kind).count();
                let key = |op: &Operation| (op.keyspace, op.key.clone());
                let display = |op: &Operation| format!("{}:{}", op.keyspace.0, op.key.escape_ascii());
                let [least, greatest] =
                    [operations.ops.iter().min_by_key(|op| key(op)), operations.ops.iter().max_by_key(|op| key(op))];
                json!({
                    "entry": "operations", "bytes": bytes, "puts": of(OpKind::Put), "deletes": of(OpKind::Delete),
                    "least_key": least.map(display), "greatest_key": greatest.map(display),
                })
            }
            Err(error) => json!({ "entry": "operations", "bytes": bytes, "error": error.to_string() }),
        },
    }
}
