//! Checks the results that clients get: acknowledgements name real writes, and reads are consistent and recent enough.

use super::entries::Finding;
use super::history::{Ack, KeyHistory, describe_update};
use super::write_set::WriteSet;
use super::{Eventual, name, owners};
use ringkv_session::{Error, EventualCall, EventualOp, EventualReply, Outcome};
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::StoreId;
use std::collections::BTreeMap;

/// A call on an eventual keyspace that has started.
pub struct PendingEventual {
    pub(super) key: ObjectKey,
    op: EventualOp,
    is_strict: bool,
    /// R or W, as the call or its keyspace names it.
    pub(super) quorum: Option<u8>,
    /// The number of the checker's event.
    pub(super) started_at: u64,
    started_ms: Option<(u64, u64)>,
    /// The epoch of each store's map at the start.
    epochs: BTreeMap<StoreId, u64>,
    /// The writes that had been purged at the start.
    purged: WriteSet,
}

impl Eventual {
    /// Records the start of a call. Returns `None` if its keyspace has never been an eventual one.
    pub(super) fn begin_call(&mut self, call: &EventualCall) -> Option<PendingEventual> {
        // The workload reports a scan as one read of each key.
        if matches!(call.op, EventualOp::Scan(_)) {
            return None;
        }
        // A store with an older map still serves a dropped keyspace.
        let mut maps = std::iter::once(&self.map).chain(self.store_maps.values());
        let (map, shard) = maps.find_map(|map| Some((map, map.shard_of(call.keyspace, &call.key)?.id)))?;
        let setting = map.keyspace_by_id(call.keyspace).and_then(|keyspace| keyspace.eventual);
        let is_write = call.update().is_some();
        let quorum = call.quorum.or(setting.and_then(|it| if is_write { it.write_quorum } else { it.read_quorum }));
        let key = ObjectKey::new(call.keyspace, &call.key);
        let history = self.keys.entry(key.clone()).or_insert_with(|| KeyHistory::new(shard));
        if let EventualOp::Update(update) = &call.op {
            history.calls_with(update).admitted += 1;
        }
        let op = call.op.clone();
        let is_strict = call.is_strict;
        let purged = history.purged.clone();
        let epochs = self.store_maps.iter().map(|(store, map)| (*store, map.epoch)).collect();
        let started_at = self.now;
        Some(PendingEventual { key, op, is_strict, quorum, started_at, started_ms: self.wall_ms, epochs, purged })
    }

    /// Checks the result of a call.
    pub(super) fn end_call(&mut self, call: &PendingEventual, result: Result<&EventualReply, &Error>) {
        let checked = match (&call.op, result) {
            (EventualOp::Update(update), Ok(reply)) => self.on_ack(call, update, reply),
            (EventualOp::Update(update), Err(error)) if error.outcome() == Outcome::NotApplied => {
                self.on_refusal(&call.key, update, error)
            }
            (EventualOp::Get, Ok(reply)) if !self.map.is_dropped(call.key.keyspace()) => self.check_read(call, reply),
            _ => Ok(()),
        };
        if let Err((property, problem)) = checked {
            let shard = self.keys[&call.key].shard;
            let key = name(&call.key);
            let coordinator = result.map(|reply| format!(" at {}", reply.store)).unwrap_or_default();
            self.violations.push(format!("{property}: {shard}: a call on {key}{coordinator} {problem}"));
        }
    }

    fn on_ack(&mut self, call: &PendingEventual, update: &Update, reply: &EventualReply) -> Result<(), Finding> {
        let found = reply.dot.and_then(|dot| self.find_write(dot)).filter(|(key, _)| **key == call.key).map(|(_, n)| n);
        let writes = &mut self.keys.get_mut(&call.key).expect("the key has a history").writes;
        let Some(write) = found.map(|n| &mut writes[n]).filter(|it| it.update == *update && it.ack.is_none()) else {
            let problem = format!("({}) is acknowledged as {:?}", describe_update(update), reply.dot);
            return Err(("Wrong write", format!("{problem}, which is not its write")));
        };
        let is_strict = call.is_strict && reply.copies >= reply.quorum;
        write.ack = Some(Ack { at: self.now, epoch: self.map.epoch, is_strict, quorum: call.quorum });
        if call.is_strict {
            let dot = write.dot;
            self.check_copies(reply.store, dot, reply.copies, false);
        }
        Ok(())
    }

    fn on_refusal(&mut self, key: &ObjectKey, update: &Update, error: &Error) -> Result<(), Finding> {
        let calls = self.keys.get_mut(key).expect("the key has a history").calls_with(update);
        calls.admitted -= 1;
        let is_once = calls.admitted == 0 || matches!(update, Update::Increment(_));
        if is_once && calls.executed > calls.admitted {
            return Err((
                "Extra write",
                format!("({}) was executed, but fails with: {error}", describe_update(update)),
            ));
        }
        Ok(())
    }

    fn check_read(&self, call: &PendingEventual, reply: &EventualReply) -> Result<(), Finding> {
        let history = &self.keys[&call.key];
        let (mut covered, mut held) = Default::default();
        if let Some(object) = &reply.object {
            held = history.held(object).map_err(|problem| ("Unwritten value", format!("returns {problem}")))?;
            covered = history.covered(&object.clock);
        }
        if let Some(((from_ms, _), (_, to_ms))) = call.started_ms.zip(self.wall_ms)
            && !(from_ms..=to_ms).contains(&reply.now_ms)
        {
            return Err(("Wrong expiry", format!("judges TTLs at {} ms, and not {from_ms} to {to_ms}", reply.now_ms)));
        }
        if reply.copies < reply.quorum {
            return Err(("Missing copies", format!("reads {} replicas with R = {}", reply.copies, reply.quorum)));
        }
        if let Some(n) = history.find_dropped(&covered, &held) {
            return Err(("Dropped write", format!("omits {}, which its clock covers", history.describe(n))));
        }
        // An unlisted replica, which may not know that yet, can hold what the owners have purged.
        let epoch = call.epochs.get(&reply.store).copied().unwrap_or(0);
        let is_current = epoch == self.map.epoch && owners(&self.map, history.shard).any(|it| it.store == reply.store);
        let found = if is_current {
            history.find_superseded(&covered.clone().union(&call.purged), &held)
        } else {
            history.find_superseded(&covered.clone().without(&history.purged), &held)
        };
        if let Some(superseded) = found {
            return Err(("Resurrection", format!("returns {superseded}")));
        }
        match self.find_missed(call, (reply.store.node, epoch), &covered) {
            Some(n) => {
                Err(("Quorum overlap", format!("reads {} replicas without {}", reply.copies, history.describe(n))))
            }
            None => Ok(()),
        }
    }
}
