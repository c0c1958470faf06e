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
use ringkv_session::scan::MergedPage;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::page::{ObjectPage, PageRequest};
use ringkv_wire::eventual::request::{Operations, Request};
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo};
use ringkv_wire::status::Status;
use ringkv_wire::value::ttl_to_ms;

use super::{OUTAGE_MAX, RETRY_INTERVAL, fetch_newest_map, wall_ms};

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
        let MergedPage { objects, next: end, now_ms } = MergedPage::new(&pages);
        if end.as_ref().is_some_and(|end| *end <= self.from) {
            bail!("an owner of shard {shard} returned a page without progress; use the kvctl of the nodes' release");
        }
        let records = objects.iter().filter_map(|object| record(object, now_ms)).collect();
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
        let operations = Operations::Scan(Box::new(PageRequest { start: self.from.clone(), ..PageRequest::default() }));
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

/// Returns the record of a key, unless it has no value at the owners' time `now_ms`.
fn record((key, object): &(ObjectKey, Object), now_ms: u64) -> Option<Record> {
    let values = match object.resolve {
        _ if !object.is_live(now_ms) => return None,
        Resolve::Siblings | Resolve::Set => object.values(),
        Resolve::Lww => vec![object.winner()?.value.clone()?],
        Resolve::Counter => vec![Bytes::copy_from_slice(&object.sum().to_le_bytes())],
    };
    let key = [&key.position().0.to_be_bytes(), key.key()].concat().into();
    let expiry_ms = object.ttl(now_ms).map_or(0, |ttl| wall_ms().saturating_add(ttl_to_ms(ttl)));
    Some(Record { key, value: Some(pack(&values)), version: object.expiry_ms().unwrap_or(0), expiry_ms })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::ReplicaId;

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
