//! Formats a WAL record as a text row or a JSON object.

use ringkv_storage::wal::inspect::{DiskRecord, LocatedRecord, RecoveryPoint};
use ringkv_storage::wal::{ReplicaState, ShardState};
use ringkv_wire::entry::{Entry, EntryKind, OpKind, Operations};
use ringkv_wire::ids::{MemberId, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use serde_json::{Map, Value, json};

use crate::offline::tables::display_key;
use crate::offline::{objects, unquoted};

/// Keys in text output are truncated to this many characters.
const KEY_DISPLAY_CHARS: usize = 32;

/// The printable fields of one WAL record.
#[derive(serde::Serialize)]
pub struct Row {
    segment: u64,
    batch: u64,
    /// The batch in which the record ends. It differs from `batch` only for a fragmented entry.
    #[serde(rename = "ends_in_batch")]
    end_batch: u64,
    offset: u64,
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    term: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    #[serde(flatten)]
    details: Map<String, Value>,
}

impl Row {
    /// Returns the header line of the text output.
    pub fn header() -> String {
        format!("{:>8} {:>10} {:<14} {:<8} {:>6} {:>12}  details", "segment", "batch", "kind", "shard", "term", "index")
    }

    /// Extracts the fields of a record.
    pub fn from_record(located: LocatedRecord<'_>) -> Row {
        let LocatedRecord { start, end_batch, record } = located;
        let (kind, term, index) = match record {
            DiskRecord::Entry(entry) => ("entry", Some(entry.term), Some(entry.index)),
            DiskRecord::HardState { hard, .. } => ("hard state", Some(hard.term), None),
            DiskRecord::Shard { state, .. } => ("shard state", Some(state.hard.term), None),
            DiskRecord::ShardRemoved(_) => ("shard removed", None, None),
            DiskRecord::Compacted { index, term, .. } => ("compacted", Some(*term), Some(*index)),
            DiskRecord::Committed { index, .. } => ("committed", None, Some(*index)),
            DiskRecord::RecoveryPoint(_) => ("recovery point", None, None),
            DiskRecord::HeaderEnd { .. } => ("header end", None, None),
            DiskRecord::OldestSegment(_) => ("oldest segment", None, None),
        };
        let details = record_details(record).as_object().cloned().unwrap_or_default();
        let shard = shard_of(record).map(|shard| shard.to_string());
        Row {
            segment: start.segment,
            batch: start.number,
            end_batch,
            offset: start.offset,
            kind,
            shard,
            term,
            index,
            details,
        }
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let number = |n: Option<u64>| n.map_or_else(String::new, |n| n.to_string());
        let shard = self.shard.as_deref().unwrap_or_default();
        let Row { segment, batch, kind, .. } = self;
        let term = number(self.term);
        let index = number(self.index);
        write!(f, "{segment:>8} {batch:>10} {kind:<14} {shard:<8} {term:>6} {index:>12} ")?;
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

/// Returns whether a record passes the `--shard` and `--from` filters. `from` applies only to entries.
pub fn matches_filter(record: &DiskRecord, shard: Option<ShardId>, from: u64) -> bool {
    let below = matches!(record, DiskRecord::Entry(entry) if entry.index < from);
    !below && shard.is_none_or(|shard| shard_of(record) == Some(shard))
}

/// Returns the display name of a replica state.
pub fn state_name(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Voter => "voter",
        ReplicaState::Learner => "learner",
        ReplicaState::Removed => "removed",
        ReplicaState::Corrupt => "corrupt",
    }
}

fn truncate_key(text: &str) -> String {
    match text.char_indices().nth(KEY_DISPLAY_CHARS) {
        Some((end, _)) => format!("{}..", &text[..end]),
        None => text.to_owned(),
    }
}

fn shard_of(record: &DiskRecord) -> Option<ShardId> {
    match record {
        DiskRecord::Entry(entry) => Some(entry.shard),
        DiskRecord::HardState { shard, .. }
        | DiskRecord::Committed { shard, .. }
        | DiskRecord::Compacted { shard, .. }
        | DiskRecord::ShardRemoved(shard) => Some(*shard),
        DiskRecord::Shard { state, .. } => Some(state.shard),
        _ => None,
    }
}

fn vote(vote: Option<MemberId>) -> Value {
    vote.map_or(json!("none"), |member| json!(member.to_string()))
}

/// Returns the fields that are specific to the record's kind.
fn record_details(record: &DiskRecord) -> Value {
    match record {
        DiskRecord::Entry(entry) => entry_details(entry),
        DiskRecord::HardState { hard, generation, .. } => {
            json!({ "vote": vote(hard.vote), "generation": generation.0 })
        }
        DiskRecord::Shard { state, kept_index } => state_details(state, *kept_index),
        DiskRecord::RecoveryPoint(RecoveryPoint { batch, segment, chain }) => {
            json!({ "after_batch": batch, "after_segment": segment, "chain": format!("{chain:08x}") })
        }
        DiskRecord::HeaderEnd { states, oldest, first } => {
            json!({ "states": states, "oldest_segment": oldest, "first_batch": first })
        }
        DiskRecord::OldestSegment(segment) => json!({ "oldest_segment": segment }),
        DiskRecord::ShardRemoved(_) | DiskRecord::Committed { .. } | DiskRecord::Compacted { .. } => json!({}),
    }
}

fn state_details(shard: &ShardState, kept: u64) -> Value {
    json!({
        "replica": shard.replica.0, "state": state_name(shard.state), "vote": vote(shard.hard.vote),
        "generation": shard.generation.0,
        "compacted_index": shard.compacted_index, "compacted_term": shard.compacted_term,
        "flushed": shard.flushed_index,
        "committed": shard.committed_index,
        "config_index": shard.config_index, "kept": if kept == u64::MAX { json!("all") } else { json!(kept) },
    })
}

fn entry_details(entry: &Entry) -> Value {
    let bytes = entry.body.len();
    let sized = |name: &str| json!({ "entry": name, "bytes": bytes });
    match entry.kind {
        EntryKind::Objects => objects::entry_details(&entry.body),
        EntryKind::Split => json!({ "entry": "split" }),
        EntryKind::Cut => json!({ "entry": "cut" }),
        EntryKind::Verify => json!({ "entry": "verify" }),
        EntryKind::Empty => json!({ "entry": "empty" }),
        EntryKind::AdvanceTime => json!({ "entry": "tick", "log_time_ms": entry.log_time_ms }),
        EntryKind::Configuration => sized("configuration"),
        EntryKind::Expire => sized("expire"),
        EntryKind::Transactions => sized("transactions"),
        EntryKind::Sweep => sized("sweep"),
        EntryKind::Watch => sized("watch"),
        EntryKind::Map => match ClusterMap::decode(entry.body.clone()) {
            Ok(map) => json!({ "entry": "map", "bytes": bytes, "epoch": map.epoch }),
            Err(error) => json!({ "entry": "map", "bytes": bytes, "error": error.to_string() }),
        },
        EntryKind::Operations => match Operations::decode_all(&entry.body) {
            Ok(requests) => {
                let ops: Vec<_> = requests.into_iter().flat_map(|request| request.ops).collect();
                let of = |kind| ops.iter().filter(|op| op.kind == kind).count();
                let keys = || ops.iter().map(|op| (op.keyspace, &op.key[..]));
                json!({
                    "entry": "operations", "bytes": bytes, "puts": of(OpKind::Put), "deletes": of(OpKind::Delete),
                    "commands": of(OpKind::Command),
                    "smallest_key": keys().min().map(display_key), "largest_key": keys().max().map(display_key),
                })
            }
            Err(error) => json!({ "entry": "operations", "bytes": bytes, "error": error.to_string() }),
        },
    }
}
