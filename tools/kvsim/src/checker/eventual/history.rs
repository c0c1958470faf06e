//! The writes and the calls of one key, and the invariant that relates them to an object.

use super::write_set::WriteSet;
use ringkv_wire::eventual::clock::{Dot, VersionVector};
use ringkv_wire::eventual::object::{Item, Object};
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::ShardId;

/// One execution of an update by a coordinator. A call that is retried may have several.
pub struct Write {
    pub dot: Dot,
    pub update: Update,
    /// The item that the write adds. A delete of siblings and a removal from a set add none.
    pub item: Option<Item>,
    /// The earlier writes whose items this write replaces.
    pub supersedes: WriteSet,
    /// The attempts that the write cancels. Their writes may be made later.
    pub cancels: Vec<u64>,
    /// The epoch of the coordinator's map.
    pub epoch: u64,
    /// Whether a client has asked for the write. The others are the deletions of the purge.
    pub is_from_call: bool,
    /// Whether a crash has taken the write back before it left its store. Its dot may then name another write.
    pub is_void: bool,
    /// Whether the dot, or a later one of its actor on this key, has left the store.
    pub is_sent: bool,
    pub ack: Option<Ack>,
}

/// The acknowledgement of a write, as its client has received it.
#[derive(Clone, Copy)]
pub struct Ack {
    /// The number of the checker's event.
    pub at: u64,
    /// The epoch of the newest map.
    pub epoch: u64,
    /// Whether the write has reached its W without hints.
    pub is_strict: bool,
    /// That W, unless it was the default.
    pub quorum: Option<u8>,
}

/// The calls with one and the same update.
pub struct Calls {
    pub update: Update,
    /// The number of calls that have started, and have not failed as "not applied".
    pub admitted: u64,
    /// The number of writes, including void ones.
    pub executed: u64,
}

/// Everything that has happened to one key.
pub struct KeyHistory {
    pub shard: ShardId,
    pub writes: Vec<Write>,
    pub calls: Vec<Calls>,
    /// The writes behind the tombstones that any replica has purged. No replica needs to remember them.
    pub purged: WriteSet,
}

/// Returns whether `vector` has reached `dot`.
pub fn covers(vector: &VersionVector, dot: Dot) -> bool {
    vector.dots().iter().any(|entry| entry.actor == dot.actor && entry.counter >= dot.counter)
}

impl KeyHistory {
    pub fn new(shard: ShardId) -> KeyHistory {
        KeyHistory { shard, writes: Vec::new(), calls: Vec::new(), purged: WriteSet::default() }
    }

    /// Returns the writes that are not void and satisfy `predicate`.
    pub fn select(&self, predicate: impl Fn(&Write) -> bool) -> WriteSet {
        self.writes.iter().enumerate().filter(|(_, write)| !write.is_void && predicate(write)).map(|(n, _)| n).collect()
    }

    pub fn covered(&self, vector: &VersionVector) -> WriteSet {
        self.select(|write| covers(vector, write.dot))
    }

    /// Returns the writes that any of `writes` supersedes.
    pub fn superseded_by(&self, writes: &WriteSet) -> WriteSet {
        writes.iter().fold(WriteSet::default(), |all, n| all.union(&self.writes[n].supersedes))
    }

    /// Returns the writes that any of `writes` cancels. An acknowledged write must not go this way, and is left out.
    pub fn cancelled_by(&self, writes: &WriteSet) -> WriteSet {
        let ids: Vec<u64> = writes.iter().flat_map(|n| &self.writes[n].cancels).copied().collect();
        self.select(|write| write.ack.is_none() && write.item.as_ref().is_some_and(|item| ids.contains(&item.attempt)))
    }

    /// Returns the writes of `held` that a write of `reflected` cancels, or whose only call has another one's reply.
    pub fn abandoned(&self, reflected: &WriteSet, held: &WriteSet) -> WriteSet {
        let is_retried = |write: &Write| {
            let is_retry = |n: usize| self.writes[n].ack.is_some() && self.writes[n].update == write.update;
            let has_one_call = self.calls.iter().any(|calls| calls.update == write.update && calls.admitted == 1);
            write.ack.is_none() && write.update.value().is_some() && has_one_call && reflected.iter().any(is_retry)
        };
        let cancelled = self.cancelled_by(reflected);
        held.iter().filter(|&n| cancelled.contains(n) || is_retried(&self.writes[n])).collect()
    }

    pub fn calls_with(&mut self, update: &Update) -> &mut Calls {
        let at = self.calls.iter().rposition(|calls| calls.update == *update).unwrap_or_else(|| {
            self.calls.push(Calls { update: update.clone(), admitted: 0, executed: 0 });
            self.calls.len() - 1
        });
        &mut self.calls[at]
    }

    /// Returns the writes whose items `object` holds.
    ///
    /// # Errors
    /// Describes an item, or an entry of the clock, that no write of this key has made.
    pub fn held(&self, object: &Object) -> Result<WriteSet, String> {
        let find = |dot: Dot| self.writes.iter().rposition(|write| !write.is_void && write.dot == dot);
        if let Some(dot) = object.clock.dots().iter().find(|dot| find(**dot).is_none()) {
            return Err(format!("a clock with the dot {dot}, which names no write of this key"));
        }
        let write_of = |item: &Item| {
            let found = find(item.dot).filter(|&n| self.writes[n].item.as_ref() == Some(item));
            found.ok_or_else(|| format!("an item with the dot {}, which differs from that write", item.dot))
        };
        object.items.iter().map(write_of).collect()
    }

    /// Returns a write of `reflected` whose item is not `held`, although nothing of `reflected` supersedes it.
    pub fn find_dropped(&self, reflected: &WriteSet, held: &WriteSet) -> Option<usize> {
        let absent = reflected.clone().without(held).without(&self.purged).without(&self.superseded_by(reflected));
        absent.iter().find(|&n| {
            self.writes[n].item.is_some() && !self.cancelled_by(&reflected.clone().union(&self.purged)).contains(n)
        })
    }

    /// Describes a write of `held` that a write of `reflected` supersedes.
    pub fn find_superseded(&self, reflected: &WriteSet, held: &WriteSet) -> Option<String> {
        let superseded = self.superseded_by(reflected);
        let old = held.iter().find(|&n| superseded.contains(n))?;
        let new = reflected.iter().find(|&n| self.writes[n].supersedes.contains(old))?;
        Some(format!("{}, which {} supersedes", self.describe(old), self.describe(new)))
    }

    pub fn describe(&self, write: usize) -> String {
        format!("{} ({})", self.writes[write].dot, describe_update(&self.writes[write].update))
    }
}

/// Formats an update, with the start of its value.
pub fn describe_update(update: &Update) -> String {
    let value = update.value().map(|value| value[..value.len().min(16)].escape_ascii().to_string()).unwrap_or_default();
    match update {
        Update::Replace(Some(_), context) => format!("put {value} after {}", context.clock()),
        Update::Replace(None, context) => format!("delete after {}", context.clock()),
        Update::Assign(Some(_)) => format!("put {value}"),
        Update::AssignWithTtl(_, ttl_ms) => format!("put {value} for {ttl_ms} ms"),
        Update::Assign(None) => "delete".to_owned(),
        Update::Add(_) => format!("add {value}"),
        Update::Remove(_, context) => format!("remove {value} after {}", context.clock()),
        Update::Increment(amount) => format!("increment by {amount}"),
    }
}
