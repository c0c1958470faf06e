//! Reads an eventual shard. Each page is the merge of the pages of all owners, where a client's scan reads only R.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, StreamExt};
use ringkv::eventual::Resolve;
use ringkv::internal::{ClientExt, ErrorExt, read_replica_page};
use ringkv::{Client, ErrorKind};
use ringkv_session::PageRead;
use ringkv_session::scan::MergedPage;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::eventual::page::{ObjectPage, PageRequest};
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId};
use ringkv_wire::ring::topology::{ReplicaInfo, ReplicaRole};
use ringkv_wire::status::Status;
use ringkv_wire::value::ttl_to_ms;

use super::source::Outage;
use crate::create::{Page, Unavailable, View};
use crate::layer::record::{Record, pack};
use crate::manifest::{Gap, Settings};

/// The time for which a page waits for an owner before it goes on with the others. It covers the end of a move.
const GRACE: Duration = Duration::from_secs(5);
/// The time for which such an owner is then not asked, because each attempt may take a timeout.
const SKIP: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Each owner's page, or the status of its refusal if it has answered.
type Replies = Vec<(ReplicaInfo, Result<ObjectPage, Option<Status>>)>;
/// A whole node that is unreachable, or its replica of one shard.
type Absentee = (NodeId, Option<ShardId>);

/// The owners for which no page waits, each with the time at which a wait for it has run out.
#[derive(Default)]
pub struct Absences(Mutex<BTreeMap<Absentee, Instant>>);

impl Absences {
    fn current(&self) -> MutexGuard<'_, BTreeMap<Absentee, Instant>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, since| since.elapsed() < SKIP);
        all
    }
}

pub struct EventualView<'a> {
    pub client: &'a Client,
    pub shard: ShardId,
    pub outage: &'a Outage,
    pub absences: &'a Absences,
}

impl View for EventualView<'_> {
    fn pages<'a>(&'a self, keyspace: &'a Settings) -> BoxStream<'a, anyhow::Result<Page>> {
        let pages = stream::try_unfold(Some(Bytes::new()), move |start| async move {
            let Some(start) = start else { return Ok(None) };
            let (pages, gap) = self.read_owners(KeyspaceId(keyspace.id), &start).await?;
            let MergedPage { objects, next, now_ms } = MergedPage::new(&pages);
            let has_advanced = next.as_ref().is_none_or(|next| *next > start);
            ensure!(has_advanced, "an owner returned a page without progress; use the kvctl of the nodes' release");
            Ok(Some(((objects.iter().filter_map(|object| record(object, now_ms)).collect(), gap), next)))
        });
        pages.boxed()
    }
}

impl EventualView<'_> {
    /// Returns the page at `start` of all owners, or after the grace period of at least one.
    async fn read_owners(&self, keyspace: KeyspaceId, start: &Bytes) -> anyhow::Result<(Vec<ObjectPage>, Option<Gap>)> {
        let shard = self.shard;
        let started = Instant::now();
        let mut may_skip = true;
        loop {
            let map = self.client.map().await?;
            let info = map.shard(shard).context("the keyspace was dropped")?;
            let asked = Vec::from_iter(info.replicas.iter().map(|&owner| {
                let is_absent = may_skip && self.absences.current().contains_key(&(owner.store.node, None));
                self.ask(owner, keyspace, start, is_absent || map.is_lost(&owner))
            }));
            let replies: Replies = join_all(asked).await.into_iter().collect::<Result<_, _>>()?;
            let (reached, owners) = count_owners(&replies);
            // An owner that knows a later revision may have passed writes to one that this map does not list.
            let is_current = replies.iter().flat_map(|it| &it.1).all(|page| page.owners_version >> 1 <= info.revision);
            if is_current && reached > 0 && (reached == owners || self.excuse(&replies, started.elapsed() >= GRACE)) {
                let gap = (reached < owners).then(|| Gap { shard: shard.to_string(), reached, owners });
                return Ok((replies.into_iter().filter_map(|(_, reply)| reply.ok()).collect(), gap));
            }
            if (reached == 0 && !may_skip || !is_current) && started.elapsed() >= self.outage.time_limit().max(GRACE) {
                self.outage.notice();
                return Err(Unavailable("no owner can be read; check `kvctl status`".into()).into());
            }
            may_skip = reached > 0;
            tokio::time::sleep(RETRY_INTERVAL).await;
            let _the_old_map_stays = self.client.refresh_map().timeout(GRACE).await;
        }
    }

    /// Asks `owner` once, unless it `is_skipped`. Fails only if no owner would serve the request.
    async fn ask(
        &self,
        owner: ReplicaInfo,
        keyspace: KeyspaceId,
        start: &Bytes,
        is_skipped: bool,
    ) -> ringkv::Result<(ReplicaInfo, Result<ObjectPage, Option<Status>>)> {
        if is_skipped {
            return Ok((owner, Err(None)));
        }
        let request = PageRequest { start: start.clone(), ..PageRequest::default() };
        let read = PageRead { shard: self.shard, except: Vec::new(), only: Some(owner.store), request };
        match read_replica_page(self.client, keyspace, read, GRACE).await {
            Ok(reply) => Ok((owner, reply.page.map(|page| *page).ok_or(None))),
            Err(error) if matches!(error.kind(), ErrorKind::AccessDenied | ErrorKind::NoKeyspace) => Err(error),
            Err(error) => Ok((owner, Err(error.status()))),
        }
    }

    /// Returns whether all owners without a page are known to be absent. After the wait for them, they are.
    fn excuse(&self, replies: &Replies, has_waited: bool) -> bool {
        let mut absences = self.absences.current();
        replies.iter().all(|(owner, reply)| {
            let Err(refusal) = reply else { return true };
            let absentee = (owner.store.node, refusal.map(|_| self.shard));
            if has_waited {
                absences.entry(absentee).or_insert_with(Instant::now);
            }
            absences.contains_key(&absentee)
        })
    }
}

/// Returns the number of owners that have answered, and of all that may hold an acknowledged write.
///
/// The two replicas of a move count as one, because the newcomer serves only once it has all writes of the leaver.
fn count_owners(replies: &Replies) -> (u8, u8) {
    let mut staying = (0, 0);
    let mut moving = (false, false);
    for (owner, reply) in replies {
        match (owner.role, reply) {
            (ReplicaRole::Staying, _) => staying = (staying.0 + u8::from(reply.is_ok()), staying.1 + 1),
            (ReplicaRole::Joining, Err(Some(Status::Starting))) => {}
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
    let expiry_ms = object.ttl(now_ms).map_or(0, |ttl| now_ms.saturating_add(ttl_to_ms(ttl)));
    Some(Record { key, value: Some(pack(&values)), version: object.expiry_ms().unwrap_or(0), expiry_ms })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::{ReplicaId, StoreId};

    #[test]
    fn replicas_of_a_move_count_as_one_owner() {
        use ReplicaRole::{Joining, Leaving, Staying};
        let count = |replies: &[(ReplicaRole, Status)]| {
            let reply = |&(role, status): &(ReplicaRole, Status)| {
                let page = if status == Status::Ok { Ok(ObjectPage::default()) } else { Err(Some(status)) };
                (ReplicaInfo { store: StoreId::new(1, 0), id: ReplicaId(1), role }, page)
            };
            count_owners(&replies.iter().map(reply).collect())
        };
        let ok = Status::Ok;
        let copying = Status::Starting;
        let stopped = Status::Moved;
        assert_eq!(count(&[(Staying, ok), (Staying, Status::Unreadable)]), (1, 2));
        assert_eq!(count(&[(Staying, ok), (Joining, copying)]), (1, 1));
        assert_eq!(count(&[(Staying, ok), (Leaving, ok), (Joining, copying)]), (2, 2));
        assert_eq!(count(&[(Staying, ok), (Leaving, stopped), (Joining, copying)]), (1, 2));
        assert_eq!(count(&[(Staying, ok), (Leaving, stopped), (Joining, ok)]), (2, 2));
    }
}
