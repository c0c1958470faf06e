//! A simulated client, which drives the production [`Session`] over the virtual network.
//!
//! The module also generates the workload's self-verifying values.

use crate::checker::Checker;
use crate::world::host::VirtualHost;
use crate::world::net::EventSink;
use bytes::Bytes;
use ringkv_session::{
    Actions, Address, Call, CallId, ClientId, Command, Completion, ConnKey, QueueDepths, ReadLevel, Session,
    SessionConfig, SessionStats,
};
use ringkv_shard::host::{ConnId, Host, HostExt, NetEvent};
use ringkv_wire::ids::KeyspaceId;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Choices for the time after which a session retries on another store. With a short timeout, a client reaches the new
/// leader while a partitioned leader may still hold its lease, which exposes stale reads.
const ATTEMPT_TIMEOUTS_MS: [u64; 4] = [LONG_ATTEMPT_TIMEOUT_MS, LONG_ATTEMPT_TIMEOUT_MS, 300, 150];
/// An attempt timeout, in milliseconds, that is long enough for a slow but correct store to reply.
pub const LONG_ATTEMPT_TIMEOUT_MS: u64 = 1_000;

#[derive(Default)]
struct ConnMap {
    by_key: BTreeMap<ConnKey, ConnId>,
    by_conn: BTreeMap<ConnId, ConnKey>,
}

enum CallState {
    Waiting(Option<Waker>),
    Done(Completion),
}

struct Inner {
    host: VirtualHost,
    session: RefCell<Session>,
    calls: RefCell<BTreeMap<CallId, CallState>>,
    checker: OnceCell<Rc<Checker>>,
    /// The number of times that the process was paused.
    pauses: Cell<u64>,
    /// The number of eventual updates of each key that are pending, and that the promise does not cover.
    unpromised: RefCell<BTreeMap<(KeyspaceId, Bytes), i64>>,
}

/// The request window of 25% of the clients. Even a light workload fills it, which makes the session open extra
/// connections.
const SMALL_WINDOW_BYTES: usize = 4 << 10;

/// A handle to a simulated client. Cloning is cheap.
#[derive(Clone)]
pub struct Client(Rc<Inner>);

impl Client {
    /// Creates a client with a new session, which runs on `host` until the host's task group is killed. If
    /// `attempt_timeout_ms` is `None`, the timeout and the request window are chosen at random.
    pub fn new(host: VirtualHost, seeds: Vec<Address>, attempt_timeout_ms: Option<u64>) -> Client {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&host.random().to_le_bytes());
        id[8..].copy_from_slice(&host.random().to_le_bytes());
        let mut config = SessionConfig::new(seeds, ClientId(id));
        let random_timeout_ms = ATTEMPT_TIMEOUTS_MS[(host.random() % ATTEMPT_TIMEOUTS_MS.len() as u64) as usize];
        config.attempt_timeout_ms = attempt_timeout_ms.unwrap_or(random_timeout_ms);
        if attempt_timeout_ms.is_none() && id[0].is_multiple_of(4) {
            config.window_bytes = SMALL_WINDOW_BYTES;
        }
        // No node is in rack 0.
        config.rack = format!("rack{}", id[1] % 4);
        Client::with_config(host, config)
    }

    /// Like [`Client::new`], with the given settings and client ID.
    pub fn with_config(host: VirtualHost, config: SessionConfig) -> Client {
        let session = Session::new(config, host.now(), host.random());
        let inner = Inner {
            host,
            session: RefCell::new(session),
            calls: RefCell::default(),
            checker: OnceCell::new(),
            pauses: Cell::new(0),
            unpromised: RefCell::default(),
        };
        let client = Client(Rc::new(inner));
        let driver = client.clone();
        client.0.host.spawn(async move { driver.drive().await });
        client
    }

    /// Returns the session's counters.
    pub fn stats(&self) -> SessionStats {
        self.0.session.borrow().stats()
    }

    /// Returns the session's queue depths and the number of calls that callers are waiting for.
    pub fn queue_depths(&self) -> (QueueDepths, usize) {
        (self.0.session.borrow().queue_depths(), self.0.calls.borrow().len())
    }

    /// Returns the client's host.
    pub fn host(&self) -> &VirtualHost {
        &self.0.host
    }

    /// Makes `checker` compare the results of all later calls with the model.
    pub(crate) fn check_calls(&self, checker: &Rc<Checker>) {
        self.0.checker.get_or_init(|| checker.clone());
    }

    /// Pauses (SIGSTOP) or resumes the client's process. Its calls in flight may then miss their deadlines.
    pub fn pause(&self, is_paused: bool) {
        let host = &self.0.host;
        tracing::debug!(target: "kvsim", "the client on {:?} is paused: {is_paused}", host.machine());
        host.exec().pause(host.group(), is_paused);
        self.0.pauses.update(|pauses| pauses + u64::from(is_paused));
    }

    /// Like [`Client::submit`], with default values for the call's other options.
    pub async fn call(&self, command: Command, timeout_ms: u64, level: Option<ReadLevel>) -> Completion {
        self.submit(Call { timeout_ms: Some(timeout_ms), level, ..Call::new(command) }).await
    }

    /// Submits a call and waits for its completion.
    pub async fn submit(&self, mut call: Call) -> Completion {
        let Some(checker) = self.0.checker.get() else { return self.run(call).await };
        let updated = match &call.command {
            Command::Eventual(call) if call.update().is_some() => Some((call.keyspace, call.key.clone())),
            _ => None,
        };
        // The updates of a key keep their order, so one that needs a faulty node delays the later ones.
        let is_blocked = |key| self.0.unpromised.borrow().get(key).is_some_and(|calls| *calls > 0);
        let promised = if updated.as_ref().is_some_and(is_blocked) { None } else { checker.promise_call(&mut call) };
        let unpromised = updated.filter(|_| promised.is_none());
        let count = |change| {
            unpromised.iter().for_each(|key| *self.0.unpromised.borrow_mut().entry(key.clone()).or_default() += change)
        };
        count(1);
        let pauses = self.0.pauses.get();
        let pending = checker.begin_call(&call);
        let put_bytes = if let Command::Put { value, .. } = &call.command { value.len() } else { 0 };
        let followers =
            checker.newest_map().pools.iter().map(|pool| usize::from(pool.replicas)).fold(3, usize::max) - 1;
        let completion = self.run(call).await;
        match &completion {
            Completion::Write(Ok(_)) => checker.promise().count_demand(put_bytes, followers),
            Completion::Get(Ok(Some(found))) => checker.promise().count_demand(found.value.len(), 1),
            Completion::Query(Ok(reply)) => checker.promise().count_demand(reply.payload.len(), 1),
            _ => {}
        }
        count(-1);
        checker.end_call(pending, &completion);
        if let Some(promised) = promised.filter(|_| self.0.pauses.get() == pauses) {
            checker.judge_call(promised, self.0.host.machine(), &completion);
        }
        completion
    }

    async fn run(&self, call: Call) -> Completion {
        let inner = &self.0;
        let id = inner.session.borrow_mut().submit(inner.host.now(), call);
        inner.calls.borrow_mut().insert(id, CallState::Waiting(None));
        inner.host.wake();
        std::future::poll_fn(|context| {
            let mut calls = inner.calls.borrow_mut();
            match calls.get_mut(&id) {
                Some(CallState::Waiting(waker)) => {
                    *waker = Some(context.waker().clone());
                    Poll::Pending
                }
                _ => match calls.remove(&id) {
                    Some(CallState::Done(completion)) => Poll::Ready(completion),
                    _ => Poll::Pending,
                },
            }
        })
        .await
    }

    async fn drive(&self) {
        let host = &self.0.host;
        let session = &self.0.session;
        let mut conns = ConnMap::default();
        let mut events = Vec::new();
        let mut actions = Actions::default();
        loop {
            let until = session.borrow().next_deadline_ns();
            host.wait(until).await;
            host.take_events(&mut events);
            let mut session = session.borrow_mut();
            for event in events.drain(..) {
                on_net_event(&mut session, &mut conns, host, event);
            }
            session.poll(host.now(), host.random(), &mut actions);
            drop(session);
            self.apply_actions(&mut conns, &mut actions);
        }
    }

    fn apply_actions(&self, conns: &mut ConnMap, actions: &mut Actions) {
        let host = &self.0.host;
        for (key, to, hello) in actions.connect.drain(..) {
            let conn = host.connect(&to, hello);
            conns.by_key.insert(key, conn);
            conns.by_conn.insert(conn, key);
        }
        for (key, bytes) in actions.send.drain(..) {
            if let Some(&conn) = conns.by_key.get(&key) {
                host.send(conn, bytes);
            }
        }
        for key in actions.close.drain(..) {
            if let Some(conn) = conns.by_key.remove(&key) {
                conns.by_conn.remove(&conn);
                host.close(conn);
            }
        }
        let mut calls = self.0.calls.borrow_mut();
        for (id, completion) in actions.done.drain(..) {
            if let Some(CallState::Waiting(Some(waker))) = calls.insert(id, CallState::Done(completion)) {
                waker.wake();
            }
        }
    }
}

fn on_net_event(session: &mut Session, conns: &mut ConnMap, host: &VirtualHost, event: NetEvent) {
    let now = host.now();
    match event {
        NetEvent::Opened { conn, hello, .. } => {
            if let Some(&key) = conns.by_conn.get(&conn) {
                session.opened(now, key, &hello);
            }
        }
        NetEvent::Received { conn, bytes } => {
            if let Some(&key) = conns.by_conn.get(&conn) {
                session.received(now, key, bytes);
            }
        }
        NetEvent::Closed { conn } => {
            if let Some(key) = conns.by_conn.remove(&conn) {
                conns.by_key.remove(&key);
                session.closed(now, key);
            }
        }
    }
}

/// Builds a self-verifying value: the header `name:bytes:`, followed by `bytes` bytes that repeat the header's CRC.
pub fn value(name: &str, bytes: usize) -> Bytes {
    let (mut value, fill) = value_header(name, bytes);
    value.extend_from_slice(&fill.repeat(bytes.div_ceil(fill.len()))[..bytes]);
    Bytes::from(value)
}

fn value_header(name: &str, bytes: usize) -> (Vec<u8>, [u8; 4]) {
    let header = format!("{name}:{bytes}:").into_bytes();
    let fill = crc32c::crc32c(&header).to_le_bytes();
    (header, fill)
}

/// Returns the name in a value built by [`value`], or `None` if the value is corrupt.
pub fn verified_name(found: &[u8]) -> Option<String> {
    let mut parts = found.splitn(3, |b| *b == b':');
    let name = std::str::from_utf8(parts.next()?).ok()?;
    let bytes: usize = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    let (header, fill) = value_header(name, bytes);
    let rest = found.strip_prefix(&header[..])?;
    // The padding must start with the CRC and repeat every 4 bytes.
    let period = fill.len().min(rest.len());
    let intact = rest.len() == bytes && rest[..period] == fill[..period] && rest[period..] == rest[..bytes - period];
    intact.then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_value_fails_verification() {
        for bytes in [0, 1, 100] {
            let intact = value("c1.7", bytes);
            assert_eq!(verified_name(&intact).as_deref(), Some("c1.7"));
            for at in 0..intact.len() {
                let mut corrupt = intact.to_vec();
                corrupt[at] ^= 1;
                assert_ne!(verified_name(&corrupt).as_deref(), Some("c1.7"), "byte {at} of {bytes}");
            }
            assert_eq!(verified_name(&intact[..intact.len() - 1]), None);
        }
    }
}
