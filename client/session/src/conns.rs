//! Connections: one per store, made when first needed, further ones while that is crowded, and a few to seeds until there is a map.

use crate::call::queued_key::ShardBatch;
use crate::coalesce::Coalescer;
use ringkv_wire::frame::Decoder;
use ringkv_wire::ids::{ClusterId, StoreId};
use ringkv_wire::limits;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

/// A connection of this session. Never given twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnKey(pub u64);

/// One connection.
pub(crate) struct Conn {
    /// The store at the other end; for a seed known once it has said hello.
    pub store: Option<StoreId>,
    /// Whose store it is, once it has said hello.
    pub cluster: ClusterId,
    /// The seed's address, for a connection made to find a map.
    pub seed: Option<SocketAddr>,
    pub open: bool,
    /// A connect is given up after this, ns.
    pub connect_deadline_ns: u64,
    pub decoder: Decoder,
    pub requests: usize,
    pub bytes: usize,
    /// When bytes last came, ns.
    pub last_received_ns: u64,
    /// Frames of this turn.
    pub out: Vec<u8>,
    /// Empty between turns.
    pub read_batch: ReadBatch,
    pub reads: Coalescer,
    pub writes: Coalescer,
}

/// The next read of a connection, while a turn gathers it.
#[derive(Debug, Default)]
pub(crate) struct ReadBatch {
    pub parts: VecDeque<ShardBatch>,
    pub keys: usize,
    pub body: Vec<u8>,
}

/// What is known of reaching a store.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    pub primary: Option<ConnKey>,
    /// More of them, open or coming, only beside an open first one.
    pub extra: Vec<ConnKey>,
    /// Which of them was last given to a shard's writes.
    pub round_robin: usize,
    /// Until when they are needed, ns.
    pub keep_extra_until_ns: u64,
    /// None is made before this, ns.
    pub next_grow_ns: u64,
    /// What its answers to reads took lately, bytes a key.
    pub reply_bytes_per_key: usize,
    /// Connects that failed in a row.
    pub failures: u32,
    /// No connect before this, ns.
    pub retry_ns: u64,
}

impl Reachability {
    /// Its connections, the first one first.
    pub fn all(&self) -> impl Iterator<Item = ConnKey> {
        self.primary.iter().chain(&self.extra).copied()
    }

    /// An answer of so many bytes had the results of so many keys.
    pub fn record_reply(&mut self, bytes: usize, keys: usize) {
        if let Some(per_key) = bytes.checked_div(keys) {
            self.reply_bytes_per_key = (3 * self.reply_bytes_per_key + per_key) / 4;
        }
    }
}

/// Whether requests can go to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnState {
    Open(ConnKey),
    /// A connect is under way.
    Connecting,
    /// Not before this time, ns.
    Down(u64),
}

/// All connections of a session.
pub(crate) struct Conns {
    pub table: BTreeMap<ConnKey, Conn>,
    pub stores: BTreeMap<StoreId, Reachability>,
    last_key: u64,
}

impl Conns {
    pub fn new() -> Conns {
        Conns { table: BTreeMap::new(), stores: BTreeMap::new(), last_key: 0 }
    }

    /// A connection under way.
    pub fn add(&mut self, store: Option<StoreId>, seed: Option<SocketAddr>, connect_deadline_ns: u64) -> ConnKey {
        self.last_key += 1;
        let key = ConnKey(self.last_key);
        // Replies in pieces: at most as many as requests are let out, each at most a message long; memory is taken as
        // bytes arrive.
        let decoder = Decoder::new(64 * limits::MESSAGE_BYTES_MAX);
        let conn = Conn {
            store,
            cluster: ClusterId::default(),
            seed,
            open: false,
            connect_deadline_ns,
            decoder,
            requests: 0,
            bytes: 0,
            last_received_ns: 0,
            out: Vec::new(),
            read_batch: ReadBatch::default(),
            reads: Coalescer::READS,
            writes: Coalescer::WRITES,
        };
        self.table.insert(key, conn);
        key
    }

    /// The open connections to a store, the first one first.
    pub fn open_to(&self, store: StoreId) -> impl Iterator<Item = (ConnKey, &Conn)> {
        let keys = self.stores.get(&store).into_iter().flat_map(Reachability::all);
        keys.filter_map(|key| Some((key, self.table.get(&key).filter(|conn| conn.open)?)))
    }

    /// Bytes of a connection's requests, and of the answers that its reads are likely to get.
    pub fn load_bytes(&self, store: StoreId, conn: &Conn) -> usize {
        let per_key = self.stores.get(&store).map_or(0, |reach| reach.reply_bytes_per_key);
        conn.bytes.saturating_add((conn.reads.in_flight_keys() + conn.read_batch.keys).saturating_mul(per_key))
    }

    /// Further connections with nothing under way, and until when they are needed, ns.
    pub fn idle_extra(&self) -> impl Iterator<Item = (ConnKey, u64)> {
        let extra =
            self.stores.values().flat_map(|reach| reach.extra.iter().map(|&key| (key, reach.keep_extra_until_ns)));
        extra.filter(|(key, _)| self.table.get(key).is_some_and(|conn| conn.requests == 0))
    }

    /// The way to a store as it is now; does not connect.
    pub fn state(&self, store: StoreId, now_ns: u64) -> Option<ConnState> {
        let reach = self.stores.get(&store)?;
        match reach.primary.and_then(|key| Some((key, self.table.get(&key)?))) {
            Some((key, conn)) if conn.open => Some(ConnState::Open(key)),
            Some(_) => Some(ConnState::Connecting),
            None if now_ns < reach.retry_ns => Some(ConnState::Down(reach.retry_ns)),
            None => None,
        }
    }

    /// Whether a store could not be reached when last tried, and still is not.
    pub fn is_failing(&self, store: StoreId) -> bool {
        let Some(reach) = self.stores.get(&store) else { return false };
        let open = reach.primary.and_then(|key| self.table.get(&key)).is_some_and(|c| c.open);
        !open && reach.failures > 0
    }

    /// Any open connection; `spin` chooses among them.
    pub fn any_open(&self, random: u64) -> Option<ConnKey> {
        let open: Vec<ConnKey> = self.table.iter().filter(|(_, c)| c.open).map(|(&k, _)| k).collect();
        open.get((random % open.len().max(1) as u64) as usize).copied()
    }

    /// Takes a connection out of the tables.
    pub fn remove(&mut self, key: ConnKey) -> Option<Conn> {
        let conn = self.table.remove(&key)?;
        if let Some(reach) = conn.store.and_then(|store| self.stores.get_mut(&store)) {
            reach.primary.take_if(|first| *first == key);
            reach.extra.retain(|extra| *extra != key);
        }
        Some(conn)
    }

    /// When a connect is given up, or a further connection closed, ns.
    pub fn next_deadline_ns(&self) -> u64 {
        let connects = self.table.values().filter(|c| !c.open).map(|c| c.connect_deadline_ns);
        connects.chain(self.idle_extra().map(|(_, until_ns)| until_ns)).min().unwrap_or(u64::MAX)
    }
}
