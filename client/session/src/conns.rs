//! Connections: one per store, made when first needed, further ones while that is crowded, and a few to seeds until there is a map.

use crate::gather::Gather;
use crate::item::Part;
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
    pub connect_due_ns: u64,
    pub decoder: Decoder,
    pub requests: usize,
    pub bytes: usize,
    /// When bytes last came, ns.
    pub heard_ns: u64,
    /// Frames of this turn.
    pub out: Vec<u8>,
    /// Empty between turns.
    pub next_read: NextRead,
    pub reads: Gather,
    pub writes: Gather,
}

/// The next read of a connection, while a turn gathers it.
#[derive(Debug, Default)]
pub(crate) struct NextRead {
    pub parts: VecDeque<Part>,
    pub keys: usize,
    pub body: Vec<u8>,
}

/// What is known of reaching a store.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    pub conn: Option<ConnKey>,
    /// More of them, open or coming, only beside an open first one.
    pub further: Vec<ConnKey>,
    /// Which of them was last given to a shard's writes.
    pub turn: usize,
    /// Until when they are needed, ns.
    pub wide_until_ns: u64,
    /// None is made before this, ns.
    pub widen_from_ns: u64,
    /// What its answers to reads took lately, bytes a key.
    pub answer_bytes: usize,
    /// Connects that failed in a row.
    pub failures: u32,
    /// No connect before this, ns.
    pub retry_ns: u64,
}

impl Reach {
    /// Its connections, the first one first.
    pub fn all(&self) -> impl Iterator<Item = ConnKey> {
        self.conn.iter().chain(&self.further).copied()
    }

    /// An answer of so many bytes had the results of so many keys.
    pub fn answered(&mut self, bytes: usize, keys: usize) {
        if let Some(each) = bytes.checked_div(keys) {
            self.answer_bytes = (3 * self.answer_bytes + each) / 4;
        }
    }
}

/// Whether requests can go to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Open(ConnKey),
    /// A connect is under way.
    Coming,
    /// Not before this time, ns.
    Down(u64),
}

/// All connections of a session.
pub(crate) struct Conns {
    pub table: BTreeMap<ConnKey, Conn>,
    pub stores: BTreeMap<StoreId, Reach>,
    last: u64,
}

impl Conns {
    pub fn new() -> Conns {
        Conns { table: BTreeMap::new(), stores: BTreeMap::new(), last: 0 }
    }

    /// A connection under way.
    pub fn add(&mut self, store: Option<StoreId>, seed: Option<SocketAddr>, connect_due_ns: u64) -> ConnKey {
        self.last += 1;
        let key = ConnKey(self.last);
        // Replies in pieces: at most as many as requests are let out, each at most a message long; memory is taken as
        // bytes arrive.
        let decoder = Decoder::new(64 * limits::MESSAGE_BYTES_MAX);
        let conn = Conn {
            store,
            cluster: ClusterId::default(),
            seed,
            open: false,
            connect_due_ns,
            decoder,
            requests: 0,
            bytes: 0,
            heard_ns: 0,
            out: Vec::new(),
            next_read: NextRead::default(),
            reads: Gather::READS,
            writes: Gather::WRITES,
        };
        self.table.insert(key, conn);
        key
    }

    /// The open connections to a store, the first one first.
    pub fn open_to(&self, store: StoreId) -> impl Iterator<Item = (ConnKey, &Conn)> {
        let keys = self.stores.get(&store).into_iter().flat_map(Reach::all);
        keys.filter_map(|key| Some((key, self.table.get(&key).filter(|conn| conn.open)?)))
    }

    /// Bytes of a connection's requests, and of the answers that its reads are likely to get.
    pub fn load_bytes(&self, store: StoreId, conn: &Conn) -> usize {
        let each = self.stores.get(&store).map_or(0, |reach| reach.answer_bytes);
        conn.bytes.saturating_add((conn.reads.keys() + conn.next_read.keys).saturating_mul(each))
    }

    /// Further connections with nothing under way, and until when they are needed, ns.
    pub fn spare(&self) -> impl Iterator<Item = (ConnKey, u64)> {
        let further =
            self.stores.values().flat_map(|reach| reach.further.iter().map(|&key| (key, reach.wide_until_ns)));
        further.filter(|(key, _)| self.table.get(key).is_some_and(|conn| conn.requests == 0))
    }

    /// The way to a store as it is now; does not connect.
    pub fn way(&self, store: StoreId, now_ns: u64) -> Option<Way> {
        let reach = self.stores.get(&store)?;
        match reach.conn.and_then(|key| Some((key, self.table.get(&key)?))) {
            Some((key, conn)) if conn.open => Some(Way::Open(key)),
            Some(_) => Some(Way::Coming),
            None if now_ns < reach.retry_ns => Some(Way::Down(reach.retry_ns)),
            None => None,
        }
    }

    /// Whether a store could not be reached when last tried, and still is not.
    pub fn failing(&self, store: StoreId) -> bool {
        let Some(reach) = self.stores.get(&store) else { return false };
        let open = reach.conn.and_then(|key| self.table.get(&key)).is_some_and(|c| c.open);
        !open && reach.failures > 0
    }

    /// Any open connection; `spin` chooses among them.
    pub fn any_open(&self, spin: u64) -> Option<ConnKey> {
        let open: Vec<ConnKey> = self.table.iter().filter(|(_, c)| c.open).map(|(&k, _)| k).collect();
        open.get((spin % open.len().max(1) as u64) as usize).copied()
    }

    /// Takes a connection out of the tables.
    pub fn remove(&mut self, key: ConnKey) -> Option<Conn> {
        let conn = self.table.remove(&key)?;
        if let Some(reach) = conn.store.and_then(|store| self.stores.get_mut(&store)) {
            reach.conn.take_if(|first| *first == key);
            reach.further.retain(|further| *further != key);
        }
        Some(conn)
    }

    /// When a connect is given up, or a further connection closed, ns.
    pub fn next_due_ns(&self) -> u64 {
        let connects = self.table.values().filter(|c| !c.open).map(|c| c.connect_due_ns);
        connects.chain(self.spare().map(|(_, until_ns)| until_ns)).min().unwrap_or(u64::MAX)
    }
}
