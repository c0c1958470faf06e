//! The handles of eventual keyspaces, which accept writes at any replica (DeCandia et al., "Dynamo", 2007).

mod batch;
mod scan;
mod typed;
mod types;

pub use ringkv_session::{Context, ParseContextError, Resolve};
pub use typed::{TypedLww, TypedSet, TypedSiblings};
pub use types::{Counter, Lww, Set, Siblings};

#[cfg(doc)]
use crate::ErrorKind;
use crate::bytes::detach;
use crate::client::results;
use crate::driver::call_queue::Reply;
use crate::request::sealed::Operation;
use crate::request::{Mode, Plain, Request, Task};
use crate::{Bytes, Client, IntoBytes, Result};
use ringkv_session::{
    Call, Command, Error as Detail, EventualCall, EventualOp, EventualReply, GetCall, GetMode, KeyspaceId, NodeId,
    Object, ReadKey, Update,
};
use ringkv_wire::value::ttl_to_ms;
use std::time::Duration;

/// The siblings of a key or the elements of a set, with the context that a later write needs to replace them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versioned<V = Bytes> {
    /// The distinct values, in the order of their bytes. The list is empty if the key is absent or deleted.
    pub values: Vec<V>,
    /// What the read has seen.
    pub context: Context,
}

/// The acknowledgment of a write to an eventual keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The number of nodes on which the write was durable when the coordinator replied. It is at least W.
    pub copies: u8,
}

/// The operation of a [`Request`] to an eventual keyspace.
#[derive(Debug)]
pub struct Eventual(Form);

#[derive(Debug)]
enum Form {
    General(Box<EventualCall>),
    /// The get of a last-writer-wins value, which needs no allocation.
    LastWrite {
        key: ReadKey,
        quorum: Option<u8>,
    },
}

impl Eventual {
    pub(crate) fn new(call: Box<EventualCall>) -> Eventual {
        Eventual(Form::General(call))
    }
}

impl Operation for Eventual {
    fn into_call(self, keyspace: KeyspaceId) -> Call {
        Call::new(Command::Eventual(match self.0 {
            Form::General(mut call) => {
                call.keyspace = keyspace;
                call
            }
            Form::LastWrite { key, quorum } => EventualCall::last_write(keyspace, &key, quorum),
        }))
    }

    #[inline]
    fn into_get(self, keyspace: KeyspaceId) -> Result<GetCall, Eventual> {
        let Form::LastWrite { key, quorum } = self.0 else { return Err(self) };
        Ok(GetCall { keyspace, key, mode: GetMode::LastWrite { quorum }, timeout_ms: None })
    }
}

/// The operation of [`Lww::put`], which is the only eventual write that can have a TTL.
#[derive(Debug)]
pub struct Assign {
    call: Box<EventualCall>,
    ttl: Option<Duration>,
}

impl Operation for Assign {
    fn into_call(mut self, keyspace: KeyspaceId) -> Call {
        self.call.keyspace = keyspace;
        if let Some((ttl, value)) = self.ttl.zip(self.call.update().and_then(Update::value)) {
            self.call.op = EventualOp::Update(Update::AssignWithTtl(value.clone(), ttl_to_ms(ttl)));
        }
        Call::new(Command::Eventual(self.call))
    }
}

impl<M: Mode> Request<'_, Stored, Assign, M> {
    /// Lets the value expire after `ttl`, which is 1 ms to 100 years and is rounded up to milliseconds. A put with the
    /// default, `None`, removes the key's TTL. See [`Lww::ttl`] for an example.
    ///
    /// The expired value counts as a delete at the time of the put, so it never uncovers an older value. The
    /// coordinators of the put and of each read use their own clocks, so the expiry is as exact as those agree.
    pub fn ttl(self, ttl: impl Into<Option<Duration>>) -> Self {
        self.edit(|assign| assign.ttl = ttl.into())
    }
}

/// The client and the settings of a handle.
#[derive(Clone, Debug)]
pub(crate) struct Handle<M> {
    pub client: Client<M>,
    read_quorum: Option<u8>,
    write_quorum: Option<u8>,
    is_strict: bool,
    via: Option<NodeId>,
}

/// Defines the methods that return a handle with one setting changed.
macro_rules! settings_methods {
    ($($handle:ident),*) => {$(
        impl<M: Mode> $handle<M> {
            /// Returns a handle whose reads merge the objects of `replicas` replicas (R), from 1 to the keyspace's
            /// replica count. The default is the keyspace's setting, or else a majority.
            pub fn r(&self, replicas: u8) -> Self {
                $handle(Handle { read_quorum: Some(replicas), ..self.0.clone() })
            }

            /// Returns a handle whose writes succeed once they are durable on `nodes` nodes (W), from 1 to the
            /// keyspace's replica count. The default is the keyspace's setting, or else a majority.
            pub fn w(&self, nodes: u8) -> Self {
                $handle(Handle { write_quorum: Some(nodes), ..self.0.clone() })
            }

            /// Returns a handle for whose writes only replicas count toward W. By default a node that stores a hint
            /// for an unreachable replica counts too, although reads do not see the hint.
            pub fn strict(&self) -> Self {
                $handle(Handle { is_strict: true, ..self.0.clone() })
            }

            /// Returns a handle whose calls only the replica on the node with the ID `node` coordinates. They do not
            /// fail over, and fail with [`ErrorKind::InvalidInput`] for a key of which the node has no replica.
            pub fn via(&self, node: u32) -> Self {
                $handle(Handle { via: Some(NodeId(node)), ..self.0.clone() })
            }
        }
    )*};
}

settings_methods!(Siblings, Lww, Set, Counter);

impl<M: Mode> Handle<M> {
    pub(crate) fn new(client: Client<M>) -> Self {
        Handle { client, read_quorum: None, write_quorum: None, is_strict: false, via: None }
    }

    fn call<T>(
        &self,
        key: impl IntoBytes,
        op: EventualOp,
        finish: fn(Reply) -> Result<T>,
    ) -> Request<'_, T, Eventual, M> {
        Request::new(&self.client, Eventual::new(self.describe(key, op)), finish)
    }

    fn describe(&self, key: impl IntoBytes, op: EventualOp) -> Box<EventualCall> {
        let quorum = if matches!(op, EventualOp::Update(_)) { self.write_quorum } else { self.read_quorum };
        // `into_call` sets the keyspace, which a lazy client does not know yet.
        let keyspace = KeyspaceId::default();
        let key = key.into_bytes();
        Box::new(EventualCall { keyspace, key, op, quorum, is_strict: self.is_strict, via: self.via })
    }

    #[inline]
    fn read_last_write<T>(&self, key: impl IntoBytes, finish: fn(Reply) -> Result<T>) -> Request<'_, T, Eventual, M> {
        if self.via.is_some() {
            return self.call(key, EventualOp::LastWrite, finish);
        }
        let key = key.borrowed_bytes().and_then(ReadKey::inline).unwrap_or_else(|| key.into_bytes().into());
        Request::new(&self.client, Eventual(Form::LastWrite { key, quorum: self.read_quorum }), finish)
    }

    fn read_values(&self, key: impl IntoBytes) -> Request<'_, Versioned, Eventual, M> {
        self.call(key, EventualOp::Get, versioned)
    }

    fn write(&self, key: impl IntoBytes, update: Update) -> Request<'_, Stored, Eventual, M> {
        self.call(key, EventualOp::Update(update), stored)
    }
}

fn versioned(reply: Reply) -> Result<Versioned> {
    let EventualReply { object, context, .. } = *results::eventual(reply, false)?;
    Ok(Versioned { values: object.iter().flat_map(Object::values).map(detach).collect(), context })
}

fn stored(reply: Reply) -> Result<Stored> {
    let EventualReply { copies, quorum: wanted, .. } = *results::eventual(reply, true)?;
    if copies < wanted { Err(Detail::Underreplicated { copies, wanted }.into()) } else { Ok(Stored { copies }) }
}

/// Returns the last writer's value and its TTL, unless the key is absent, deleted or expired.
#[inline]
fn last_write(reply: Reply) -> Result<Option<(Bytes, Option<Duration>)>> {
    Ok(results::get(reply)?.map(|found| (found.value, found.ttl)))
}

impl<M: Mode> Client<M> {
    /// Returns a handle for the eventual keyspace `name` of the type [`Resolve::Siblings`]. See [`Siblings`] for an
    /// example.
    ///
    /// The call contacts the cluster only if the cached map has no such keyspace. The handle shares this client's
    /// connections, and stays bound to the keyspace that it found, like [`Client::keyspace`].
    ///
    /// # Errors
    /// - [`ErrorKind::NoKeyspace`] if the cluster has no keyspace with this name.
    /// - [`ErrorKind::InvalidInput`] if the keyspace is strong or has another type.
    /// - [`ErrorKind::Timeout`] if no store replies.
    pub fn siblings(&self, name: &str) -> Task<'static, Siblings<M>, Plain, M> {
        self.handle(name, Resolve::Siblings, Siblings)
    }

    /// Like [`Client::siblings`], for a keyspace of the type [`Resolve::Lww`].
    pub fn lww(&self, name: &str) -> Task<'static, Lww<M>, Plain, M> {
        self.handle(name, Resolve::Lww, Lww)
    }

    /// Like [`Client::siblings`], for a keyspace of the type [`Resolve::Set`].
    pub fn set(&self, name: &str) -> Task<'static, Set<M>, Plain, M> {
        self.handle(name, Resolve::Set, Set)
    }

    /// Like [`Client::siblings`], for a keyspace of the type [`Resolve::Counter`].
    pub fn counter(&self, name: &str) -> Task<'static, Counter<M>, Plain, M> {
        self.handle(name, Resolve::Counter, Counter)
    }

    fn handle<H: Send + 'static>(
        &self,
        name: &str,
        resolve: Resolve,
        wrap: fn(Handle<M>) -> H,
    ) -> Task<'static, H, Plain, M> {
        self.open_keyspace(name, Some(resolve)).convert(move |client| Ok(wrap(Handle::new(client))))
    }
}
