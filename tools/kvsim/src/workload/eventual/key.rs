//! Calls on one key of an eventual keyspace, for the random workload and for scripted tests.

use crate::workload::Caller;
use bytes::Bytes;
use ringkv_session::{Command, Completion, Error, EventualCall, EventualOp, EventualReply};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{KeyspaceId, NodeId};

/// The default timeout of a call, in virtual milliseconds.
const TIMEOUT_MS: u64 = 10_000;

/// One key, with the options of its calls. The checker sees every call.
#[derive(Clone)]
pub struct EventualKey {
    pub(super) caller: Caller,
    pub(super) keyspace: KeyspaceId,
    key: Bytes,
    pub(super) read_quorum: Option<u8>,
    write_quorum: Option<u8>,
    is_strict: bool,
    via: Option<NodeId>,
    timeout_ms: u64,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct Read {
    /// The merged object. It is empty if the key is absent.
    pub object: Object,
    /// The context for a write that replaces what was read.
    pub context: Context,
}

/// The result of a write, which may have fewer than W copies.
#[derive(Clone, Copy, Debug)]
pub struct Written {
    /// The dot of the last attempt.
    pub dot: Dot,
    /// The number of nodes that have stored it.
    pub copies: u8,
    /// W, as the coordinator has applied it.
    pub quorum: u8,
}

impl Caller {
    /// Returns a handle for calls on `key`, with the keyspace's quorums and a timeout of 10 s.
    pub fn eventual(&self, keyspace: KeyspaceId, key: &str) -> EventualKey {
        let caller = self.clone();
        let key = Bytes::copy_from_slice(key.as_bytes());
        let (read_quorum, write_quorum, is_strict, via) = Default::default();
        EventualKey { caller, keyspace, key, read_quorum, write_quorum, is_strict, via, timeout_ms: TIMEOUT_MS }
    }
}

impl EventualKey {
    /// Returns a handle whose reads ask `quorum` replicas.
    pub fn r(&self, quorum: u8) -> EventualKey {
        EventualKey { read_quorum: Some(quorum), ..self.clone() }
    }

    /// Returns a handle whose writes wait for `quorum` copies.
    pub fn w(&self, quorum: u8) -> EventualKey {
        EventualKey { write_quorum: Some(quorum), ..self.clone() }
    }

    /// Returns a handle for whose writes hints do not count.
    pub fn strict(&self) -> EventualKey {
        EventualKey { is_strict: true, ..self.clone() }
    }

    /// Returns a handle whose calls only the replica on `node` coordinates.
    pub fn via(&self, node: NodeId) -> EventualKey {
        EventualKey { via: Some(node), ..self.clone() }
    }

    /// Returns a handle with another timeout, in virtual milliseconds.
    pub fn timeout_ms(&self, timeout_ms: u64) -> EventualKey {
        EventualKey { timeout_ms, ..self.clone() }
    }

    /// Reads the key.
    pub async fn get(&self) -> Result<Read, Error> {
        let checker = self.caller.history.checker();
        let reply = self.call(EventualOp::Get, self.read_quorum).await?;
        let object = reply.object.unwrap_or_else(|| {
            let setting =
                checker.newest_map().keyspaces.iter().find(|it| it.id == self.keyspace).and_then(|it| it.eventual);
            Object::new(setting.map_or(Resolve::Siblings, |setting| setting.resolve))
        });
        Ok(Read { object, context: reply.context })
    }

    /// Applies `update` to the key.
    pub async fn update(&self, update: Update) -> Result<Written, Error> {
        let reply = self.call(EventualOp::Update(update), self.write_quorum).await?;
        Ok(Written {
            dot: reply.dot.expect("an acknowledged update has a dot"),
            copies: reply.copies,
            quorum: reply.quorum,
        })
    }

    pub(super) async fn call(&self, op: EventualOp, quorum: Option<u8>) -> Result<EventualReply, Error> {
        let history = &self.caller.history;
        let &EventualKey { keyspace, is_strict, via, .. } = self;
        let call = EventualCall { keyspace, key: self.key.clone(), op, quorum, is_strict, via };
        let op_index = history.begin_other();
        let Completion::Eventual(result) =
            self.caller.client.call(Command::Eventual(Box::new(call)), self.timeout_ms, None).await
        else {
            unreachable!("an eventual call must complete with an eventual result")
        };
        history.end_other(op_index, result.is_ok());
        result.map(|reply| *reply)
    }
}
