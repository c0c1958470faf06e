//! The handles of eventual keyspaces, which accept writes at any replica (DeCandia et al., "Dynamo", 2007).

mod types;

pub use types::{Counter, Lww, Set, Siblings};

use crate::client::results;
use crate::{Bytes, CallOptions, Client, Context, Error, IntoBytes, NodeId, Object, ReplicaRole, Resolve, StoreId};
use futures_util::future::join_all;
use ringkv_session::{Command, EventualCall, EventualOp, EventualReply, Update};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use std::sync::Arc;
use std::time::Duration;

/// The siblings of a key or the elements of a set, with the context that a later write needs to replace them.
///
/// The values share the buffer of a reply. Copy them to keep a few small values for a long time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versioned {
    /// The distinct values, in ascending order. The list is empty if the key is absent or deleted.
    pub values: Vec<Bytes>,
    /// What the read has seen.
    pub context: Context,
}

/// The acknowledgment of a write to an eventual keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The number of nodes on which the write was durable when the coordinator replied. It is at least W.
    pub copies: u8,
}

/// What one replica holds for a key. See [`Client::inspect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaObject {
    /// The store of the replica.
    pub store: StoreId,
    /// The replica's part in a move.
    pub role: ReplicaRole,
    /// The object, which may be a tombstone; `None` if the replica has none; or the reason that it did not tell.
    pub object: Result<Option<Object>, Error>,
}

/// The settings of a handle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    pub read_quorum: Option<u8>,
    pub write_quorum: Option<u8>,
    pub is_strict: bool,
    pub via: Option<NodeId>,
    pub timeout: Option<Duration>,
}

/// Defines the methods that return a handle with one setting changed. The handle has `client` and `settings` fields.
macro_rules! settings_methods {
    ($($handle:ident),*) => {$(
        impl $handle {
            /// Returns a handle whose reads merge the objects of `replicas` replicas (R), from 1 to the keyspace's
            /// replica count. The default is the keyspace's setting, or else a majority.
            pub fn r(&self, replicas: u8) -> $handle {
                self.with(Settings { read_quorum: Some(replicas), ..self.settings })
            }

            /// Returns a handle whose writes succeed once they are durable on `nodes` nodes (W), from 1 to the
            /// keyspace's replica count. The default is the keyspace's setting, or else a majority.
            pub fn w(&self, nodes: u8) -> $handle {
                self.with(Settings { write_quorum: Some(nodes), ..self.settings })
            }

            /// Returns a handle for whose writes only replicas count toward W. By default a node that stores a hint
            /// for an unreachable replica counts too, although reads do not see the hint.
            pub fn strict(&self) -> $handle {
                self.with(Settings { is_strict: true, ..self.settings })
            }

            /// Returns a handle whose calls only the replica on `node` coordinates. They do not fail over, and fail
            /// with [`Error::NoReplica`] for a key of which the node has no replica.
            pub fn via(&self, node: NodeId) -> $handle {
                self.with(Settings { via: Some(node), ..self.settings })
            }

            /// Returns a handle whose calls time out after `timeout`, including retries. The default is
            /// [`Builder::call_timeout`](crate::Builder::call_timeout).
            pub fn timeout(&self, timeout: std::time::Duration) -> $handle {
                self.with(Settings { timeout: Some(timeout), ..self.settings })
            }

            fn with(&self, settings: Settings) -> $handle {
                $handle { client: self.client.clone(), settings }
            }
        }
    )*};
}
pub(crate) use settings_methods;

impl Settings {
    async fn call(&self, client: &Client, key: Bytes, op: EventualOp) -> Result<Box<EventualReply>, Error> {
        let is_write = matches!(op, EventualOp::Update(_));
        let quorum = if is_write { self.write_quorum } else { self.read_quorum };
        let call =
            EventualCall { keyspace: client.keyspace, key, op, quorum, is_strict: self.is_strict, via: self.via };
        let options = CallOptions { timeout: self.timeout, ..CallOptions::DEFAULT };
        results::eventual(client.submit(Command::Eventual(Box::new(call)), &options).await, is_write)
    }

    async fn read_object(&self, client: &Client, key: Bytes) -> Result<Option<Object>, Error> {
        Ok(self.call(client, key, EventualOp::Get).await?.object)
    }

    async fn read_values(&self, client: &Client, key: Bytes) -> Result<Versioned, Error> {
        let reply = self.call(client, key, EventualOp::Get).await?;
        Ok(Versioned { values: reply.object.as_ref().map(Object::values).unwrap_or_default(), context: reply.context })
    }

    async fn write(&self, client: &Client, key: Bytes, update: Update) -> Result<Stored, Error> {
        let EventualReply { copies, quorum, .. } = *self.call(client, key, EventualOp::Update(update)).await?;
        if copies < quorum { Err(Error::Underreplicated { copies, wanted: quorum }) } else { Ok(Stored { copies }) }
    }
}

impl Client {
    /// Returns a handle for the eventual keyspace `name` of the type [`Resolve::Siblings`]. See [`Siblings`] for an
    /// example.
    ///
    /// The call contacts the cluster only if the cached map has no such keyspace. The handle shares this client's
    /// connections, and stays bound to the keyspace that it found, like [`Client::keyspace`].
    ///
    /// # Errors
    /// - [`Error::NoKeyspace`] if the cluster has no keyspace with this name.
    /// - [`Error::WrongMode`] if the keyspace is strong or has another type.
    /// - The errors of [`Client::refresh_map`].
    pub async fn siblings(&self, name: &str) -> Result<Siblings, Error> {
        Ok(Siblings { client: self.typed(name, Resolve::Siblings).await?, settings: Settings::default() })
    }

    /// Like [`Client::siblings`], for a keyspace of the type [`Resolve::Lww`].
    pub async fn lww(&self, name: &str) -> Result<Lww, Error> {
        Ok(Lww { client: self.typed(name, Resolve::Lww).await?, settings: Settings::default() })
    }

    /// Like [`Client::siblings`], for a keyspace of the type [`Resolve::Set`].
    pub async fn set(&self, name: &str) -> Result<Set, Error> {
        Ok(Set { client: self.typed(name, Resolve::Set).await?, settings: Settings::default() })
    }

    /// Like [`Client::siblings`], for a keyspace of the type [`Resolve::Counter`].
    pub async fn counter(&self, name: &str) -> Result<Counter, Error> {
        Ok(Counter { client: self.typed(name, Resolve::Counter).await?, settings: Settings::default() })
    }

    /// Returns what each replica holds for `key` in the eventual keyspace `keyspace`, in the order of the cluster map.
    ///
    /// The call merges and repairs nothing. A replica that does not answer has an error of its own, within about two
    /// attempt timeouts.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_eventual_keyspace("carts", ringkv::Resolve::Siblings).await?;
    /// client.siblings("carts").await?.put("alice", "milk", &ringkv::Context::none()).await?;
    /// for replica in client.inspect("carts", "alice").await? {
    ///     match replica.object {
    ///         Ok(Some(object)) => assert_eq!(object.values(), ["milk"]),
    ///         Ok(None) => println!("{}: the write has not arrived yet", replica.store),
    ///         Err(error) => println!("{}: {error}", replica.store),
    ///     }
    /// }
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::EventualKeySize`] unless the key is 1 to 65,527 bytes long, and the errors of [`Client::siblings`].
    pub async fn inspect(&self, keyspace: &str, key: impl IntoBytes) -> Result<Vec<ReplicaObject>, Error> {
        let key = key.into_bytes();
        // A cached map could list replicas that have moved. If no store answers, each replica's error tells why.
        let attempt = CallOptions::new().timeout(Duration::from_millis(self.calls.config().attempt_timeout_ms));
        let _ = self.submit(Command::RefreshMap { min_epoch: 0 }, &attempt).await;
        let (client, map) = self.find_eventual(keyspace, |info| info.eventual.is_some()).await?;
        let replicas = map.shard_of(client.keyspace, &key).map_or(&[][..], |shard| &shard.replicas);
        let (settings, mut objects) = (Settings::default(), Vec::new());
        let asked =
            replicas.iter().map(|replica| settings.call(&client, key.clone(), EventualOp::Inspect(replica.store)));
        for (replica, reply) in replicas.iter().zip(join_all(asked).await) {
            if let Err(error @ (Error::EventualKeySize { .. } | Error::KeyspaceDropped { .. })) = reply {
                return Err(error);
            }
            objects.push(ReplicaObject { store: replica.store, role: replica.role, object: reply.map(|r| r.object) });
        }
        Ok(objects)
    }

    /// Returns a client for the eventual keyspace `name`, which must have the type `resolve`.
    pub(crate) async fn typed(&self, name: &str, resolve: Resolve) -> Result<Client, Error> {
        Ok(self.find_eventual(name, |info| info.eventual.is_some_and(|setting| setting.resolve == resolve)).await?.0)
    }

    /// Returns a client for the keyspace `name` if that `fits`, and the map that lists the keyspace.
    async fn find_eventual(
        &self,
        name: &str,
        fits: impl Fn(&KeyspaceInfo) -> bool,
    ) -> Result<(Client, Arc<ClusterMap>), Error> {
        let mut map = self.map().await?;
        // The name may also belong to a new keyspace of another type by now.
        if !map.keyspace(name).is_some_and(&fits) {
            map = self.refresh_map().await?;
        }
        match map.keyspace(name) {
            Some(info) if fits(info) => Ok((Client { keyspace: info.id, ..self.clone() }, map)),
            Some(info) => Err(Error::wrong_mode(info)),
            None => Err(Error::NoKeyspace(name.into())),
        }
    }
}
