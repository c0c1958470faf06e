//! Connection establishment. The SYN is retried until it is accepted, refused or times out; then the peer's hello
//! follows.

use super::Machine;
use super::conn::{Conn, Endpoint, EventSink, Net, State, conn_id};
use bytes::BytesMut;
use ringkv_shard::host::{ConnId, NetEvent};
use ringkv_wire::address::Address;
use ringkv_wire::hello::{ANY_STORE, HELLO_BYTES, Hello};
use std::rc::Rc;

/// Timeout for the whole handshake, from the first SYN until the peer's hello arrives.
const CONNECT_TIMEOUT_NS: u64 = 4_000_000_000;
/// Interval between SYN retries.
const SYN_INTERVAL_NS: u64 = 1_000_000_000;

impl Net {
    /// Opens a connection whose events go to `port` (see [`ringkv_shard::host::Host::connect`]).
    pub fn connect(&self, port: Rc<dyn EventSink>, to: &Address, hello: Hello) -> ConnId {
        let from = port.machine();
        let (id, server) = {
            let mut state = self.0.state.borrow_mut();
            let id = state.next_id;
            state.next_id += 1;
            let end = Endpoint::new(port, Some(BytesMut::new()));
            let to = state.dns.resolve(to);
            state.conns.insert(id, Conn { ends: [Some(end), None], to: to.ok(), hello });
            (id, to.map(|to| state.machine_by_addr.get(&to).copied()))
        };
        let server = match server {
            Ok(server) => server,
            Err(after_ns) => {
                self.run_after(after_ns, move |net| net.abort(id, 0));
                return conn_id(id, 0);
            }
        };
        let delay = server.map_or(SYN_INTERVAL_NS, |server| self.delay_ns(from, server, HELLO_BYTES));
        self.run_after(delay, move |net| net.on_syn(id));
        self.run_after(CONNECT_TIMEOUT_NS, move |net| net.on_connect_timeout(id));
        conn_id(id, 0)
    }

    /// Delivers a SYN together with the connecting side's hello, or retries later if the server is unreachable.
    fn on_syn(&self, id: u64) {
        let mut state = self.0.state.borrow_mut();
        let Some(conn) = state.conns.get(&id) else { return };
        let Some(from) = conn.ends[0].as_ref().filter(|end| end.sink.is_some()).map(|end| end.machine) else { return };
        let Some(to) = conn.to else { return };
        let server = state.machine_by_addr.get(&to).copied().filter(|server| state.is_reachable(from, *server));
        let Some(server) = server else {
            drop(state);
            return self.run_after(SYN_INTERVAL_NS, move |net| net.on_syn(id));
        };
        let State { conns, listeners, dirty, .. } = &mut *state;
        let Some(conn) = conns.get_mut(&id) else { return };
        let wanted = conn.hello.target.store;
        let port = listeners.get(&to).and_then(|listener| {
            if wanted == ANY_STORE { listener.stores.values().next() } else { listener.stores.get(&wanted) }
        });
        let Some(port) = port.cloned() else {
            drop(state);
            let delay = self.delay_ns(server, from, 0);
            return self.run_after(delay, move |net| net.on_refused(id, server, from));
        };
        conn.ends[1] = Some(Endpoint::new(port.clone(), None));
        dirty.extend([(id, 0), (id, 1)]);
        let hello = conn.hello;
        drop(state);
        self.0.exec.add_to_trace(id);
        port.event(NetEvent::Opened { conn: conn_id(id, 1), hello, inbound: true });
    }

    /// Delivers a "connection refused" reply. If the reverse path is cut, the SYN is retried instead.
    fn on_refused(&self, id: u64, server: Machine, from: Machine) {
        if !self.0.state.borrow().is_reachable(server, from) {
            return self.run_after(SYN_INTERVAL_NS, move |net| net.on_syn(id));
        }
        self.notify_closed(id, 0);
    }

    fn on_connect_timeout(&self, id: u64) {
        let (waiting, accepted) = {
            let state = self.0.state.borrow();
            let Some([Some(end), other]) = state.conns.get(&id).map(|conn| &conn.ends) else { return };
            (end.hello.is_some() && end.sink.is_some(), other.is_some())
        };
        if !accepted {
            self.abort(id, 0);
        } else if waiting {
            self.notify_closed(id, 0);
            self.queue_fin(id, 0);
        }
    }
}
