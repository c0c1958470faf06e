//! The inbound connections of other stores, by their store.

use super::{Conn, Conns};
use crate::host::{ConnId, SharedHost};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{Now, StoreId};

impl Conns {
    /// Returns the connections of `store`, the newest first.
    pub(super) fn of_store(&self, store: StoreId) -> impl Iterator<Item = (&ConnId, &Conn)> {
        let conns = self.of_stores.range((store, ConnId(0))..=(store, ConnId(u64::MAX)));
        conns.rev().filter_map(|(_, conn)| self.open.get_key_value(conn))
    }

    /// Returns the number of connections whose remote side is a store.
    pub(crate) fn peer_count(&self) -> usize {
        self.of_stores.len()
    }

    /// Returns whether `peer` has recently sent data over its bulk link.
    pub(crate) fn is_receiving_bulk(&self, now: Now, peer: StoreId) -> bool {
        self.of_store(peer).any(|(_, open)| open.link == Link::Bulk && open.is_receiving(now))
    }

    /// Returns the append and bulk links from `peer` that have delivered bytes after the boot time `since_ns`.
    pub(crate) fn active_links(&self, peer: StoreId, since_ns: u64) -> impl Iterator<Item = Link> {
        let active = self.of_store(peer).filter(move |(_, open)| open.received_ns > since_ns);
        active.map(|(_, open)| open.link).filter(|&link| link != Link::Control)
    }

    /// Sends a short meta message back over the connection on which those of `store` arrive. Returns `false` if there
    /// is none.
    pub(crate) fn send_meta_back(&mut self, store: StoreId, body: &[u8]) -> bool {
        let conn = self.of_store(store).find(|(_, open)| open.has_carried_meta).map(|(&conn, _)| conn);
        let Some(out) = conn.and_then(|conn| self.reply_buffer(conn)) else { return false };
        frame::encode(Kind::Meta, 0, body, out);
        true
    }

    /// Closes the connections of the stores for which `should_close` is true.
    pub(crate) fn close_peers(&self, host: &SharedHost, should_close: impl Fn(StoreId) -> bool) {
        self.of_stores.iter().filter(|(store, _)| should_close(*store)).for_each(|&(_, conn)| host.close(conn));
    }
}
