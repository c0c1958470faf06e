//! Coordinates reads, with read repair (Dynamo §5).
//!
//! The coordinator sends the hashes of its objects to R - 1 owners, and those return only the objects that differ. The
//! answer is their merge, which the coordinator also sends to each replica that lacked a part of it.

use super::objects::Stored;
use super::quorum::{Quorum, Target, count};
use super::{ClientRequest, Replica};
use crate::eventual::object::merge;
use crate::eventual::step::{Action, Answer, Counters, Local, Step};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::VersionVector;
use ringkv_wire::eventual::in_place::has_siblings;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::peer::{Body, Objects};
use ringkv_wire::eventual::request::{OpResult, Operations, Request};
use ringkv_wire::ids::MemberId;
use ringkv_wire::limits::VALUE_BYTES_MAX;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaRole};
use ringkv_wire::status::Status;
use ringkv_wire::version;
use std::collections::BTreeMap;

/// Time after which a read also asks the owners beyond the first R - 1, ns.
const HEDGE_NS: u64 = 20_000_000;
/// Size of the objects after which the further keys of a reply are refused as busy.
const REPLY_BYTES: usize = 1 << 20;

/// A read that waits for other owners.
#[derive(Debug)]
pub(super) struct PendingRead<T> {
    pub token: T,
    resolve: Resolve,
    keys: Vec<ObjectKey>,
    /// The number of keys that every replica so far has included.
    compared: usize,
    /// The local objects when the read began.
    results: Vec<OpResult>,
    /// `seen` at the same time. A later one could cover a write that `results` lacks.
    seen: VersionVector,
    /// The log entry that holds the newest of the local objects.
    index: u64,
    quorum: u8,
    /// The revision for which `quorum` and `targets` hold.
    revision: u64,
    wait: super::QuorumWait,
    role: ReplicaRole,
    targets: Vec<Target>,
    /// For each key whose replicas differ: the object of each owner that does not have the local one.
    differences: BTreeMap<usize, Vec<(MemberId, Option<Object>)>>,
}

/// A get at R = 1 that the caller answers from the tree, without a step. It is valid until the replica's next step.
#[derive(Debug)]
pub struct SoleRead {
    resolve: Resolve,
    durable_index: u64,
    keys: u64,
    keys_with_siblings: u64,
}

impl SoleRead {
    /// Returns whether the object with `version` may leave the store. If not, the get must wait in [`Replica::step`].
    #[inline]
    pub fn may_reveal(&self, version: u64) -> bool {
        version::index_of(version) <= self.durable_index
    }

    /// Counts a key of the reply, with its encoded object if it has one.
    #[inline]
    pub fn count(&mut self, object: Option<&[u8]>) {
        self.keys += 1;
        self.keys_with_siblings += u64::from(self.resolve == Resolve::Siblings && object.is_some_and(has_siblings));
    }

    /// Adds the keys to `counters`, once the reply is complete.
    pub fn finish(self, counters: &mut Counters) {
        counters.eventual_reads += self.keys;
        counters.eventual_reads_in_place += self.keys;
        counters.sibling_reads += self.keys_with_siblings;
    }
}

/// Returns the index of the newest log entry that has written one of `locals`.
fn newest_index(locals: &[Local]) -> u64 {
    let version = |local: &Local| if let Local::Found(_, version) = local { *version } else { 0 };
    version::index_of(locals.iter().map(version).max().unwrap_or(0))
}

impl<T> Replica<T> {
    /// Admits a `get` whose R is 1. Returns `None` if a step would reject it or ask other owners. The caller checks the
    /// keys with [`Replica::owns`].
    pub fn begin_sole_read(&self, map: &ClusterMap, get: &Request) -> Option<SoleRead> {
        let Ok((resolve, Quorum { size: 1, .. })) = self.admit(map, get, &[]) else { return None };
        Some(SoleRead { resolve, durable_index: self.journal.durable_index(), keys: 0, keys_with_siblings: 0 })
    }

    pub(super) fn start_read(
        &mut self,
        cx: &mut Step<'_, T>,
        ClientRequest { token, request, keys, wait, .. }: ClientRequest<T>,
        locals: Vec<Local>,
        (resolve, quorum): (Resolve, u8),
    ) {
        let index = newest_index(&locals);
        let compared = locals.len();
        let result = |local| match local {
            Local::Absent => OpResult::Absent,
            Local::Found(bytes, _) => OpResult::Found(bytes),
            Local::Unreadable => OpResult::Failed(Status::Unreadable),
        };
        let mut results: Vec<OpResult> = locals.into_iter().map(result).collect();
        results.resize(keys.len(), OpResult::Failed(Status::Busy));
        if quorum == 1 {
            if matches!(request.operations, Operations::Get(_)) {
                count_reads(cx, resolve, &results);
            }
            let answer = Answer { status: Status::Ok, copies: 1, quorum, results, timestamp: None };
            return self.journal.after(index, Action::Reply(token, Ok(answer)), cx.out);
        }
        let (role, mut targets) = self.targets();
        let id = self.new_id();
        let shift = id as usize % targets.len().max(1);
        targets.rotate_left(shift);
        targets.sort_by_key(|target| (!cx.is_live(target.member.store), target.role != ReplicaRole::Staying));
        let spare = targets.iter_mut().skip(usize::from(quorum) - 1);
        spare.for_each(|target| target.due_ns = cx.now.boot_ns + HEDGE_NS);
        let seen = self.state().seen.clone();
        let differences = BTreeMap::new();
        let read = PendingRead {
            token,
            resolve,
            keys,
            compared,
            results,
            seen,
            index,
            quorum,
            revision: self.membership.revision,
            wait,
            role,
            targets,
            differences,
        };
        self.advance_read(cx, id, read);
    }

    pub(super) fn tick_reads(&mut self, cx: &mut Step<'_, T>) {
        for (id, read) in std::mem::take(&mut self.reads) {
            self.advance_read(cx, id, read);
        }
    }

    /// Answers the client at R replies or at the deadline. Otherwise sends the messages that are due.
    fn advance_read(&mut self, cx: &mut Step<'_, T>, id: u64, mut read: PendingRead<T>) {
        let answered = read.targets.iter().filter(|target| target.has_counted);
        let copies = count(answered.map(|target| target.role).chain([read.role]));
        if copies >= read.quorum {
            return self.finish_read(cx, read, copies);
        }
        if cx.now.boot_ns >= read.wait.end_ns(cx.commit_time) {
            return cx.out.actions.push(Action::Reply(read.token, Err(Status::NoQuorum)));
        }
        let hashed = |(key, result): (&ObjectKey, &OpResult)| {
            (key.clone(), if let OpResult::Found(bytes) = result { key.hash_with(bytes) } else { 0 })
        };
        for target in &mut read.targets {
            if target.take_due(cx) {
                let keys = read.keys.iter().zip(&read.results).take(read.compared).map(hashed).collect();
                cx.out.actions.push(self.message((target.member, id), Body::Compare(keys)));
            }
        }
        self.reads.insert(id, read);
    }

    /// Answers the comparison of another coordinator.
    pub(super) fn on_compare(
        &mut self,
        cx: &mut Step<'_, T>,
        from: (MemberId, u64),
        keys: &[(ObjectKey, u64)],
        locals: Vec<Local>,
    ) {
        if !self.counts_for(cx.map, from.0) {
            return self.refuse(cx, from);
        }
        let mut objects = Vec::new();
        let mut index = 0;
        let compared = locals.len() as u16;
        for (position, ((key, hash), local)) in (0..).zip(keys.iter().zip(locals)) {
            match local {
                Local::Absent => objects.extend((*hash != 0).then_some((position, None))),
                Local::Found(bytes, _) if key.hash_with(&bytes) == *hash => {}
                Local::Found(bytes, version) => {
                    let Ok(object) = Object::decode(bytes) else { return self.refuse(cx, from) };
                    index = index.max(version::index_of(version));
                    objects.push((position, Some(object)));
                }
                Local::Unreadable => return self.refuse(cx, from),
            }
        }
        self.journal.after(index, self.message(from, Body::Differences { compared, objects }), cx.out);
    }

    /// Leaves the read `id` to a retry if it began under `stale_revision` or earlier. Returns whether it did.
    pub(super) fn abort_stale_read(&mut self, cx: &mut Step<'_, T>, id: u64, stale_revision: u64) -> bool {
        let is_stale = self.reads.get(&id).is_some_and(|read| read.revision <= stale_revision);
        if is_stale {
            cx.out.actions.extend(self.reads.remove(&id).map(|read| Action::Reply(read.token, Err(Status::Busy))));
        }
        is_stale
    }

    pub(super) fn on_differences(
        &mut self,
        cx: &mut Step<'_, T>,
        (from, id): (MemberId, u64),
        compared: u16,
        objects: Vec<(u16, Option<Object>)>,
    ) {
        let Some(mut read) = self.reads.remove(&id) else { return };
        if let Some(target) = read.targets.iter_mut().find(|target| target.member == from && !target.has_counted) {
            target.has_counted = true;
            read.compared = read.compared.min(compared.into());
            for (position, object) in objects {
                object.iter().flat_map(|object| &object.items).for_each(|item| self.check_own_dot(cx, item.dot));
                read.differences.entry(position.into()).or_default().push((from, object));
            }
        }
        self.advance_read(cx, id, read);
    }

    /// Asks the other owners at once.
    pub(super) fn on_read_refused(&mut self, cx: &mut Step<'_, T>, from: MemberId, id: u64) {
        let Some(mut read) = self.reads.remove(&id) else { return };
        for target in &mut read.targets {
            if target.member == from {
                target.on_refused(cx);
            } else if target.due_ns <= cx.now.boot_ns + HEDGE_NS {
                target.due_ns = 0;
            }
        }
        self.advance_read(cx, id, read);
    }

    fn finish_read(&mut self, cx: &mut Step<'_, T>, mut read: PendingRead<T>, copies: u8) {
        if self.has_untrusted_state() {
            return cx.out.actions.push(Action::Reply(read.token, Err(Status::Starting)));
        }
        let mut repairs = BTreeMap::<MemberId, Objects>::new();
        let mut reply_bytes = 0;
        let answered = read.targets.iter().filter(|target| target.has_counted).map(|target| target.member);
        let replicas: Vec<MemberId> = answered.chain([self.me]).collect();
        for (&position, others) in &read.differences {
            if position >= read.compared || reply_bytes >= REPLY_BYTES {
                read.compared = read.compared.min(position);
                break;
            }
            let local = match &read.results[position] {
                OpResult::Absent => None,
                OpResult::Found(bytes) => match Object::decode(bytes.clone()) {
                    Ok(object) => Some(object),
                    Err(_) => continue,
                },
                _ => continue,
            };
            let incoming = others.iter().filter_map(|(_, object)| object.as_ref());
            let merged = incoming.fold(local.clone(), |ours, theirs| merge(ours.as_ref(), theirs, &read.seen).0);
            let Some(Stored { object, bytes }) = merged.map(Stored::new) else { continue };
            reply_bytes += bytes.len();
            if bytes.len() > VALUE_BYTES_MAX {
                read.results[position] = OpResult::Failed(Status::TooLarge);
                continue;
            }
            for &replica in &replicas {
                let held = others.iter().find(|(owner, _)| *owner == replica).map_or(&local, |(_, object)| object);
                if held.as_ref() != Some(&object) {
                    repairs.entry(replica).or_default().push((read.keys[position].clone(), object.clone()));
                }
            }
            read.results[position] = OpResult::Found(bytes);
        }
        let PendingRead { token, resolve, mut results, compared, index, quorum, .. } = read;
        results[compared..].fill(OpResult::Failed(Status::Busy));
        for (replica, objects) in repairs {
            cx.out.counters.read_repairs += objects.len() as u64;
            self.journal.after(index, self.message((replica, 0), Body::Replicate(objects)), cx.out);
        }
        count_reads(cx, resolve, &results);
        let answer = Answer { status: Status::Ok, copies, quorum, results, timestamp: None };
        self.journal.after(index, Action::Reply(token, Ok(answer)), cx.out);
    }
}

fn count_reads<T>(cx: &mut Step<'_, T>, resolve: Resolve, results: &[OpResult]) {
    for result in results.iter().filter(|result| !matches!(result, OpResult::Failed(_))) {
        cx.out.counters.eventual_reads += 1;
        if let (Resolve::Siblings, OpResult::Found(bytes)) = (resolve, result) {
            cx.out.counters.sibling_reads += u64::from(has_siblings(bytes));
        }
    }
}
