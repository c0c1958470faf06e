//! Reads an eventual keyspace shard by shard. Each page is the merge of the pages of all owners.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::eventual::Resolve;
use ringkv_admin::Admin;
use ringkv_backup::manifest::Gap;
use ringkv_backup::record::{Record, pack};
use ringkv_net::admin::StatusConnection;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::request::{ObjectPage, Operations, Request};
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo};
use ringkv_wire::status::Status;

use super::{OUTAGE_MAX, RETRY_INTERVAL, fetch_newest_map};

/// The time for which a page waits for an owner before it goes on with the others. It covers the end of a move.
const GRACE: Duration = Duration::from_secs(5);
/// The time for which a store that did not answer is not asked again, because each attempt may take a timeout.
const SKIP: Duration = Duration::from_secs(30);

/// The reason why an owner has returned no page.
enum Failure {
    Unreachable(String),
    Rejected(Status),
}

type Replies = Vec<(ReplicaInfo, Result<ObjectPage, Failure>)>;

#[derive(Default)]
pub struct EventualScan {
    keyspace: KeyspaceId,
    /// The shards that remain, in descending order of their ranges. The last is the current one.
    shards: Vec<ShardId>,
    /// The start of the current shard's next page.
    from: Bytes,
    connections: BTreeMap<StoreId, StatusConnection>,
    /// The owners for which no page waits any more: a whole node that is unreachable, or its replica of one shard.
    excused: BTreeSet<(NodeId, Option<ShardId>)>,
    skipped_until: BTreeMap<StoreId, Instant>,
    gaps: BTreeMap<ShardId, Gap>,
}

impl EventualScan {
    pub fn start(&mut self, map: &ClusterMap, keyspace: KeyspaceId) -> anyhow::Result<()> {
        let info = map.keyspaces.iter().find(|info| info.id == keyspace).context("the keyspace was dropped")?;
        self.shards = map.shards.iter().rev().map(|shard| shard.id).filter(|id| id.pool() == info.pool).collect();
        (self.keyspace, self.from, self.gaps) = (keyspace, Bytes::new(), BTreeMap::new());
        Ok(())
    }

    pub fn gaps(&self) -> Vec<Gap> {
        self.gaps.values().cloned().collect()
    }

    pub async fn next_page(&mut self, admin: &mut Admin) -> anyhow::Result<Option<Vec<Record>>> {
        let Some(&shard) = self.shards.last() else { return Ok(None) };
        let pages = self.read_owners(admin, shard).await?;
        let end = pages.iter().filter_map(|page| page.next.clone()).min();
        if end.as_ref().is_some_and(|end| *end <= self.from) {
            bail!("an owner of shard {shard} returned a page without progress; use the kvctl of the nodes' release");
        }
        let records = merge(&pages, end.as_ref());
        if end.is_none() {
            self.shards.pop();
            self.connections.clear();
        }
        self.from = end.unwrap_or_default();
        Ok(Some(records))
    }

    /// Returns the next page of all owners, or after the grace period of at least one.
    async fn read_owners(&mut self, admin: &mut Admin, shard: ShardId) -> anyhow::Result<Vec<ObjectPage>> {
        let (started, mut may_skip) = (Instant::now(), true);
        loop {
            let info = admin.map.shard(shard).context("the keyspace was dropped")?.clone();
            let (replies, newest) = self.ask_all(admin, &info, may_skip).await;
            if let Some((_, store)) = newest.filter(|(epoch, _)| *epoch > admin.map.epoch)
                && let Ok(map) = admin.store_map(&admin.map, store).await
            {
                admin.map = map;
            }
            let failures = || replies.iter().filter_map(|(owner, reply)| Some((owner.store, reply.as_ref().err()?)));
            let excuse = |(store, failure): (StoreId, &Failure)| {
                (store.node, matches!(failure, Failure::Rejected(_)).then_some(shard))
            };
            let (reached, owners) = count_owners(&replies);
            let may_go_on = failures().all(|it| self.excused.contains(&excuse(it))) || started.elapsed() >= GRACE;
            let has_same_owners = admin.map.shard(shard).is_some_and(|newer| newer.replicas == info.replicas);
            if has_same_owners && reached > 0 && (reached == owners || may_go_on) {
                if reached < owners {
                    self.excused.extend(failures().map(excuse));
                    let gap = self.gaps.entry(shard).or_insert(Gap { shard: shard.to_string(), reached, owners });
                    gap.reached = gap.reached.min(reached);
                }
                return Ok(replies.into_iter().filter_map(|(_, reply)| reply.ok()).collect());
            }
            if started.elapsed() >= OUTAGE_MAX || (reached == 0 && failures().any(|(_, failure)| failure.is_final())) {
                let causes: Vec<_> =
                    failures().map(|(store, failure)| format!("{store}: {}", failure.cause())).collect();
                bail!("no owner of shard {shard} can be read ({}); check `kvctl status`", causes.join("; "));
            }
            may_skip = reached > 0;
            tokio::time::sleep(RETRY_INTERVAL).await;
            if reached == 0 {
                fetch_newest_map(admin).await;
            }
        }
    }

    /// Asks each owner once. Also returns the highest epoch among the replies, with its store.
    async fn ask_all(&mut self, admin: &Admin, info: &ShardInfo, may_skip: bool) -> (Replies, Option<(u64, StoreId)>) {
        let (shard, generation, epoch, keyspace) = (info.id, info.generation, admin.map.epoch, self.keyspace);
        let header = RequestHeader { shard, generation, epoch, deadline_ms: u32::MAX, attempt: 0 };
        let operations = Operations::Scan(self.from.clone());
        let request = &Request { header, keyspace, quorum: None, is_strict: false, operations, attempts: None };
        let asked = join_all(info.replicas.iter().map(|&owner| {
            let is_skipped = may_skip && self.skipped_until.get(&owner.store).is_some_and(|&at| Instant::now() < at);
            let (is_lost, connection) = (admin.map.is_lost(&owner), self.connections.remove(&owner.store));
            async move {
                let reply = match is_skipped || is_lost {
                    true => None,
                    false => Some(admin.scan_objects(owner.store, connection, request).await),
                };
                (owner, reply)
            }
        }));
        let (mut replies, mut newest) = (Vec::new(), None);
        for (owner, reply) in asked.await {
            let (store, node) = (owner.store, owner.store.node);
            let reply = match reply {
                Some(Ok((header, page, connection))) => {
                    self.connections.insert(store, connection);
                    self.excused.remove(&(node, None));
                    self.skipped_until.remove(&store);
                    newest = newest.max(Some((header.epoch, store)));
                    page.ok_or(Failure::Rejected(header.status))
                }
                Some(Err(cause)) => {
                    if self.excused.contains(&(node, None)) {
                        self.skipped_until.insert(store, Instant::now() + SKIP);
                    }
                    Err(Failure::Unreachable(cause))
                }
                None => Err(Failure::Unreachable("it is down, or has lost its replica".to_owned())),
            };
            replies.push((owner, reply));
        }
        (replies, newest)
    }
}

impl Failure {
    fn is_final(&self) -> bool {
        matches!(self, Failure::Rejected(Status::UnknownKeyspace | Status::Malformed | Status::Forbidden))
    }

    fn cause(&self) -> String {
        match self {
            Failure::Unreachable(cause) => cause.clone(),
            Failure::Rejected(status) => status.to_string(),
        }
    }
}

/// Returns the number of owners that have answered, and of all that may hold an acknowledged write.
///
/// The two replicas of a move count as one, because the newcomer serves only once it has all writes of the leaver.
fn count_owners(replies: &Replies) -> (u8, u8) {
    let (mut staying, mut moving) = ((0, 0), (false, false));
    for (owner, reply) in replies {
        match (owner.role, reply) {
            (ReplicaRole::Staying, _) => staying = (staying.0 + u8::from(reply.is_ok()), staying.1 + 1),
            (ReplicaRole::Joining, Err(Failure::Rejected(Status::Starting))) => {}
            _ => moving = (moving.0 || reply.is_ok(), true),
        }
    }
    (staying.0 + u8::from(moving.0), staying.1 + u8::from(moving.1))
}

/// Merges the objects before `end`. An item survives unless an owner reflects its write and does not hold it.
fn merge(pages: &[ObjectPage], end: Option<&Bytes>) -> Vec<Record> {
    let mut keys = BTreeMap::<&ObjectKey, Vec<Option<&Object>>>::new();
    for (at, page) in pages.iter().enumerate() {
        for (key, object) in page.objects.iter().filter(|(key, _)| end.is_none_or(|end| key.as_bytes() < end)) {
            keys.entry(key).or_insert_with(|| vec![None; pages.len()])[at] = Some(object);
        }
    }
    let record = |(key, objects): (&ObjectKey, Vec<Option<&Object>>)| {
        let survives = |item: &&Item| {
            pages.iter().zip(&objects).all(|(page, object)| {
                let holds = object.is_some_and(|it| it.items.binary_search_by_key(&item.dot, |it| it.dot).is_ok());
                let drops = |it: &Object| it.clock.covers(item.dot) || it.cancels(item.attempt);
                holds || !(page.seen.covers(item.dot) || object.is_some_and(drops))
            })
        };
        let mut merged = Object::new(objects.iter().flatten().next()?.resolve);
        merged.items.extend(objects.iter().flatten().flat_map(|object| &object.items).filter(survives).cloned());
        merged.items.sort();
        merged.items.dedup_by_key(|item| item.dot);
        let values = match merged.resolve {
            _ if merged.is_tombstone() => return None,
            Resolve::Siblings | Resolve::Set => merged.values(),
            Resolve::Lww => vec![merged.winner()?.value.clone()?],
            Resolve::Counter => vec![Bytes::copy_from_slice(&merged.sum().to_le_bytes())],
        };
        let key = [&key.position().0.to_be_bytes(), key.key()].concat().into();
        Some(Record { key, value: Some(pack(&values)), version: 0, expiry_ms: 0 })
    };
    keys.into_iter().filter_map(record).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_backup::record::unpack;
    use ringkv_wire::eventual::clock::{Actor, Dot};
    use ringkv_wire::ids::ReplicaId;

    type Dots<'a> = &'a [(u64, u64)];

    /// Returns an owner's page with the given `seen`, and with a set whose elements are named after their dots.
    fn page(seen: Dots, object: Option<(Dots, Dots)>) -> ObjectPage {
        let dot = |&(actor, counter): &(u64, u64)| Dot { actor: Actor(actor), counter };
        let item =
            |it: &(u64, u64)| Item { dot: dot(it), timestamp: 0, value: Some(format!("{it:?}").into()), attempt: 0 };
        let objects = object.map(|(clock, items)| {
            let (clock, items) = (clock.iter().map(dot).collect(), items.iter().map(item).collect());
            (ObjectKey::new(KeyspaceId(1), b"key"), Object { resolve: Resolve::Set, clock, items, markers: Vec::new() })
        });
        ObjectPage { seen: seen.iter().map(dot).collect(), objects: Vec::from_iter(objects), next: None }
    }

    fn merged(pages: &[ObjectPage]) -> Vec<Bytes> {
        merge(pages, None).into_iter().filter_map(|record| unpack(record.value?)).flatten().collect()
    }

    #[test]
    fn merge_keeps_concurrent_writes_and_drops_replaced_ones() {
        let old = page(&[], Some((&[(1, 1)], &[(1, 1)])));
        assert_eq!(merged(&[old.clone(), page(&[], None), old.clone()]), ["(1, 1)"]);
        assert_eq!(merged(&[old.clone(), page(&[], Some((&[(2, 1)], &[(2, 1)])))]), ["(1, 1)", "(2, 1)"]);
        assert_eq!(merged(&[old.clone(), page(&[], Some((&[(1, 1), (2, 1)], &[(2, 1)])))]), ["(2, 1)"]);
        assert_eq!(merge(&[old.clone(), page(&[], Some((&[(1, 2)], &[])))], None), []);
        assert_eq!(merge(&[old.clone(), page(&[(1, 2)], None)], None), [], "the second owner has purged the tombstone");
        assert_eq!(
            merge(std::slice::from_ref(&old), Some(old.objects[0].0.as_bytes())),
            [],
            "the key is on the next page"
        );
    }

    #[test]
    fn replicas_of_a_move_count_as_one_owner() {
        use ReplicaRole::{Joining, Leaving, Staying};
        let count = |replies: &[(ReplicaRole, Status)]| {
            let reply = |&(role, status): &(ReplicaRole, Status)| {
                let page =
                    if status == Status::Ok { Ok(ObjectPage::default()) } else { Err(Failure::Rejected(status)) };
                (ReplicaInfo { store: StoreId::new(1, 0), id: ReplicaId(1), role }, page)
            };
            count_owners(&replies.iter().map(reply).collect())
        };
        let (ok, copying, stopped) = (Status::Ok, Status::Starting, Status::Moved);
        assert_eq!(count(&[(Staying, ok), (Staying, Status::Unreadable)]), (1, 2));
        assert_eq!(count(&[(Staying, ok), (Joining, copying)]), (1, 1));
        assert_eq!(count(&[(Staying, ok), (Leaving, ok), (Joining, copying)]), (2, 2));
        assert_eq!(count(&[(Staying, ok), (Leaving, stopped), (Joining, copying)]), (1, 2));
        assert_eq!(count(&[(Staying, ok), (Leaving, stopped), (Joining, ok)]), (2, 2));
    }
}
