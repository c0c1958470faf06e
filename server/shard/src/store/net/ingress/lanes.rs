//! The queue of deferred input. The tenants alternate, and so do the connections of each tenant.

use super::QUANTUM_BYTES;
use crate::host::{ConnId, IdMap};
use ringkv_core::share::{FairQueue, Shares, Tenant};
use std::collections::VecDeque;

/// The input of one connection, in stream order. Each item has a size of at least 1 byte.
struct Lane<T> {
    tenant: Tenant,
    items: VecDeque<(usize, T)>,
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Quantum {
    conn: ConnId,
    tenant: Tenant,
    taken_bytes: usize,
}

/// One FIFO queue for each connection. The caller bounds their size.
pub(super) struct Lanes<T> {
    /// No lane is empty. Each is either in `waiting` or has the `quantum`.
    lanes: IdMap<ConnId, Lane<T>>,
    waiting: FairQueue<ConnId, QUANTUM_BYTES>,
    quantum: Option<Quantum>,
    bytes: Shares,
}

impl<T> Default for Lanes<T> {
    fn default() -> Self {
        Lanes { lanes: IdMap::default(), waiting: FairQueue::default(), quantum: None, bytes: Shares::default() }
    }
}

impl<T> Lanes<T> {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(super) fn bytes(&self) -> &Shares {
        &self.bytes
    }

    pub(super) fn bytes_of(&self, conn: ConnId) -> usize {
        self.lanes.get(&conn).map_or(0, |lane| lane.bytes)
    }

    fn grow(&mut self, conn: ConnId, tenant: Tenant, bytes: usize) -> &mut VecDeque<(usize, T)> {
        let lane = self.lanes.entry(conn).or_insert_with(|| Lane { tenant, items: VecDeque::new(), bytes: 0 });
        self.bytes.add(lane.tenant, bytes);
        lane.bytes += bytes;
        &mut lane.items
    }

    pub(super) fn push(&mut self, conn: ConnId, tenant: Tenant, bytes: usize, item: T) {
        if !self.lanes.contains_key(&conn) {
            self.waiting.push(tenant, bytes, conn);
        }
        self.grow(conn, tenant, bytes).push_back((bytes, item));
    }

    /// Puts back the rest of the item in progress, and ends its quantum. The connection lines up again only at the next
    /// [`Lanes::pop_among`], and so behind those whose input has arrived meanwhile.
    pub(super) fn put_back(&mut self, conn: ConnId, tenant: Tenant, bytes: usize, rest: T) {
        debug_assert_eq!(self.quantum.map(|quantum| quantum.conn), self.lanes.contains_key(&conn).then_some(conn));
        self.grow(conn, tenant, bytes).push_front((bytes, rest));
        self.quantum = Some(Quantum { conn, tenant, taken_bytes: QUANTUM_BYTES });
    }

    /// Removes the next item of the `eligible` tenants, and returns it with its connection.
    pub(super) fn pop_among(&mut self, eligible: impl Fn(Tenant) -> bool) -> Option<(ConnId, T)> {
        if let Some(ended) =
            self.quantum.take_if(|quantum| quantum.taken_bytes >= QUANTUM_BYTES || !eligible(quantum.tenant))
        {
            self.waiting.push(ended.tenant, QUANTUM_BYTES, ended.conn);
        }
        let quantum = self.quantum.take();
        let conn = quantum.map(|quantum| quantum.conn).or_else(|| self.waiting.pop_among(eligible))?;
        let lane = self.lanes.get_mut(&conn)?;
        let (bytes, item) = lane.items.pop_front()?;
        lane.bytes -= bytes;
        self.bytes.remove(lane.tenant, bytes);
        if lane.items.is_empty() {
            self.lanes.remove(&conn);
        } else {
            let taken_bytes = quantum.map_or(0, |quantum| quantum.taken_bytes) + bytes;
            self.quantum = Some(Quantum { conn, tenant: lane.tenant, taken_bytes });
        }
        Some((conn, item))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(lanes: &mut Lanes<char>, eligible: impl Fn(Tenant) -> bool) -> String {
        std::iter::from_fn(|| lanes.pop_among(&eligible)).map(|(_, item)| item).collect()
    }

    #[test]
    fn lone_request_passes_an_interrupted_burst_which_keeps_its_order() {
        let mut lanes = Lanes::default();
        "abc".chars().for_each(|item| lanes.push(ConnId(1), Tenant::CLUSTER, 10, item));
        assert_eq!(lanes.pop_among(|_| true), Some((ConnId(1), 'a')));
        lanes.put_back(ConnId(1), Tenant::CLUSTER, 5, 'A');
        lanes.push(ConnId(2), Tenant::CLUSTER, 10, 'x');
        assert_eq!(drain(&mut lanes, |_| true), "xAbc");
        assert!(lanes.is_empty() && lanes.bytes().total() == 0);
    }

    #[test]
    fn many_connections_give_a_tenant_no_larger_share() {
        let mut lanes = Lanes::default();
        (1..=3).for_each(|conn| lanes.push(ConnId(conn), Tenant::UNKNOWN, QUANTUM_BYTES, 'h'));
        "abcd".chars().for_each(|item| lanes.push(ConnId(4), Tenant::CLUSTER, QUANTUM_BYTES / 2, item));
        assert_eq!(drain(&mut lanes, |_| false), "");
        assert_eq!(drain(&mut lanes, |_| true), "habhcdh");
    }
}
