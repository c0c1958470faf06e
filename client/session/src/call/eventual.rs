//! Calls to eventual keyspaces, and their results.

use crate::call::KEY_OVERHEAD_BYTES;
use crate::error::Error;
use bytes::Bytes;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::page::{ObjectPage, PageRequest};
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::limits::{CONTEXT_ACTORS_MAX, EVENTUAL_KEY_BYTES_MAX, OBJECT_BYTES_MAX, TTL_MS_MAX};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};

/// One operation on one key of an eventual keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventualCall {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key, 1 to 65,527 bytes. A scan has none.
    pub key: Bytes,
    /// The operation.
    pub op: EventualOp,
    /// R for a read, or W for an update: 1 to N. `None` selects the keyspace's default.
    pub quorum: Option<u8>,
    /// Whether only replicas count toward W. Otherwise the nodes that store hints count too.
    pub is_strict: bool,
    /// The only node whose replica may coordinate. `None` lets the session choose, and fail over.
    pub via: Option<NodeId>,
}

/// What an [`EventualCall`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventualOp {
    /// Reads the merged object of R replicas.
    Get,
    /// Like [`EventualOp::Get`] in a last-writer-wins keyspace, but cheaper. It completes as a
    /// [`Completion::Get`](crate::Completion::Get), with the value unless that has expired, and with the version 0.
    LastWrite,
    /// Reads the object of one store's replica, and repairs nothing. The call fails early if the store is unreachable.
    Inspect(StoreId),
    /// Changes the key. The update must fit the keyspace's data type.
    Update(Update),
    /// Reads a page of one replica, for an [`EventualScan`](crate::scan::EventualScan).
    Scan(Box<PageRead>),
}

/// The read of one page from any further replica of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRead {
    /// The shard.
    pub shard: ShardId,
    /// The stores that have returned the page already.
    pub except: Vec<StoreId>,
    /// The only store to ask, which then fails as in an [inspection](EventualOp::Inspect).
    pub only: Option<StoreId>,
    /// The page.
    pub request: PageRequest,
}

/// The result of an [`EventualCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventualReply {
    /// The coordinator that replied.
    pub store: StoreId,
    /// The number of times that the operation was sent. The last attempt of an update cancels the earlier ones.
    pub attempts: u16,
    /// The number of nodes that have stored the update, or of replicas that the read reflects.
    pub copies: u8,
    /// R or W, as the coordinator applied it. An update with fewer `copies` is stored, but underreplicated.
    pub quorum: u8,
    /// The object that a read has found. It may be a tombstone.
    pub object: Option<Object>,
    /// The context of a read of siblings or of a set. Otherwise [`Context::none`].
    pub context: Context,
    /// The dot under which the coordinator has stored an update.
    pub dot: Option<Dot>,
    /// The page of a scan.
    pub page: Option<Box<ObjectPage>>,
    /// The coordinator's steady time in Unix ms, for [`Object::is_live`].
    pub now_ms: u64,
}

impl EventualCall {
    /// Creates a call with the keyspace's default quorum, which any replica may coordinate.
    pub fn new(keyspace: KeyspaceId, key: Bytes, op: EventualOp) -> EventualCall {
        EventualCall { keyspace, key, op, quorum: None, is_strict: false, via: None }
    }

    /// Creates the general form of a get with [`GetMode::LastWrite`](crate::GetMode::LastWrite).
    pub fn last_write(keyspace: KeyspaceId, key: &[u8], quorum: Option<u8>) -> Box<EventualCall> {
        let call = EventualCall::new(keyspace, Bytes::copy_from_slice(key), EventualOp::LastWrite);
        Box::new(EventualCall { quorum, ..call })
    }

    /// Returns the update, or `None` for a read.
    #[inline]
    pub fn update(&self) -> Option<&Update> {
        if let EventualOp::Update(update) = &self.op { Some(update) } else { None }
    }

    #[inline]
    pub(crate) fn value_bytes(&self) -> usize {
        self.update().and_then(Update::value).map_or(0, Bytes::len)
    }

    /// Returns the memory that the call holds. Its part of a request is smaller.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        let context = self.update().and_then(Update::context).map_or(0, |context| size_of_val(context.clock().dots()));
        self.key.len() + self.value_bytes() + context + KEY_OVERHEAD_BYTES
    }

    /// Checks the arguments against the limits, and against the call's keyspace `info` in `map`.
    #[inline]
    pub(crate) fn check(&self, map: &ClusterMap, info: &KeyspaceInfo) -> Result<(), Error> {
        let resolve = info.eventual.map(|setting| setting.resolve);
        let needed = match &self.op {
            EventualOp::Update(update) => Some(update.resolve()),
            EventualOp::LastWrite => Some(Resolve::Lww),
            EventualOp::Get | EventualOp::Inspect(_) | EventualOp::Scan(_) => resolve,
        };
        if resolve.is_none() || needed != resolve {
            return Err(Error::wrong_mode(info));
        }
        if !(1..=EVENTUAL_KEY_BYTES_MAX).contains(&self.key.len()) && !matches!(self.op, EventualOp::Scan(_)) {
            return Err(Error::EventualKeySize { bytes: self.key.len() });
        }
        if self.value_bytes() > OBJECT_BYTES_MAX {
            return Err(Error::EventualValueSize { bytes: self.value_bytes() });
        }
        if let Some(ms) = self.update().and_then(Update::ttl_ms).filter(|ms| !(1..=TTL_MS_MAX).contains(ms)) {
            return Err(Error::Ttl { ms });
        }
        let replicas = map.pool(info.pool).map_or(0, |pool| pool.replicas);
        if let Some(wanted) = self.quorum.filter(|wanted| !(1..=replicas).contains(wanted)) {
            return Err(Error::BadQuorum { wanted, replicas });
        }
        let is_valid = |context: &Context| {
            context.clock().dots().len() <= CONTEXT_ACTORS_MAX && context.belongs_to(map.cluster, info.id, &self.key)
        };
        if self.update().and_then(Update::context).is_none_or(is_valid) { Ok(()) } else { Err(Error::BadContext) }
    }
}
