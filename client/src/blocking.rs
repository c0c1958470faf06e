//! A blocking client for programs that do not use async code.
//!
//! The client needs no I/O thread. A calling thread does the network I/O while it waits, which avoids two thread
//! wake-ups per call.
//!
//! ```
//! # let cluster = ringkv_testing::TestCluster::start(1)?;
//! # let seeds = cluster.seeds();
//! let client = ringkv::blocking::Client::connect(ringkv::Client::builder().seeds(seeds))?;
//! client.put("key", "10")?;
//! assert_eq!(client.get("key")?.as_deref(), Some(&b"10"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod atomic;
mod connection;
mod eventual;
mod lock;
mod scan;
mod watch;

pub use atomic::Atomic;
pub use eventual::{Counter, Lww, Set, Siblings};
pub use lock::Lock;
pub use scan::Scan;
pub use watch::Watch;

use crate::client::batch;
use crate::fork::PerProcess;
use crate::{
    AdminError, Builder, CallOptions, ClusterMap, Error, IntoBytes, KeyspaceId, MultiGetResults, NodeId, ReadSource,
    SessionStats, StoreId, Value, WriteAck, client,
};
use connection::{Connection, Waiter};
use ringkv_session::SessionConfig;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Defines methods from their signatures. Each one passes the async method of the same name to `self.$run`.
///
/// The `@call` rules take one parameter at a time. They convert each `impl IntoBytes` before the call, as
/// [`Client::run`] requires, and collect the names in brackets.
macro_rules! forward {
    (via $run:ident; $($(#[$doc:meta])* pub fn $name:ident(&self $($params:tt)*) -> $output:ty;)*) => {$(
        $(#[$doc])*
        pub fn $name(&self $($params)*) -> $output {
            forward!(@call self.$run $name [] $($params)*)
        }
    )*};
    (@call $this:ident.$run:ident $name:ident [$($args:ident)*], $arg:ident: impl IntoBytes $($rest:tt)*) => {{
        let $arg = $arg.into_bytes();
        forward!(@call $this.$run $name [$($args)* $arg] $($rest)*)
    }};
    (@call $this:ident.$run:ident $name:ident [$($args:ident)*], $arg:ident: $type:ty $(, $($rest:tt)*)?) => {
        forward!(@call $this.$run $name [$($args)* $arg] $(, $($rest)*)?)
    };
    (@call $this:ident.$run:ident $name:ident [$($args:ident)*] $(,)?) => {
        $this.$run(async |inner| inner.$name($($args),*).await)
    };
}
use forward;

/// A blocking client for one keyspace. Its methods have the same semantics and errors as those of [`crate::Client`].
///
/// Clones are cheap and share their connections. Concurrent calls from several threads are batched, and one of the
/// waiting threads does the I/O for all of them. No I/O happens between calls, so the client notices a closed
/// connection only during the next call. Reading a [`Watch`] starts an I/O thread, which changes that.
///
/// In a child process after `fork`, the first call opens new connections under a new client ID. The parent is not
/// affected. The child keeps the inherited descriptors open until it exits or calls `exec`.
///
/// A call from a thread of a tokio runtime blocks that thread, and starts an I/O thread for the client. Prefer
/// [`crate::Client`] there.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    keyspace: KeyspaceId,
}

struct Shared {
    connection: PerProcess<Connection>,
    /// The settings with which a forked child connects.
    config: SessionConfig,
    io: crate::driver::IoSettings,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("keyspace", &self.keyspace).finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to the cluster with the settings of `builder`.
    ///
    /// # Errors
    /// The errors of [`Builder::connect`]. [`Error::Runtime`] means that the internal tokio runtime cannot be created.
    pub fn connect(builder: Builder) -> Result<Client, Error> {
        let (mut config, io, connection) = (builder.config()?, builder.io.clone(), PerProcess::new());
        let first = connection.get_or_try_init(|| Connection::start(config.clone(), io.clone()))?;
        let (client, map) = first.waiter()?.block_on(builder.open(first.calls.clone()))?;
        // A forked child must reach the same cluster, in which its keyspace ID is valid, even if the seeds are gone.
        config.cluster = map.cluster;
        config.seeds.extend(map.nodes.iter().map(|node| node.client_address.as_ref().unwrap_or(&node.address).clone()));
        Ok(Client { shared: Arc::new(Shared { connection, config, io }), keyspace: client.keyspace })
    }

    /// Returns the connection of this process.
    fn connection(&self) -> Result<&Connection, Error> {
        let Shared { connection, config, io } = &*self.shared;
        connection.get_or_try_init(|| Connection::start(config.clone(), io.clone()))
    }

    /// Returns the async client of this process, and the means to wait for one of its calls.
    fn prepare(&self) -> Result<(client::Client, Waiter<'_>), Error> {
        let connection = self.connection()?;
        Ok((client::Client::new(connection.calls.clone(), self.keyspace), connection.waiter()?))
    }

    /// Runs a call. The arguments must be converted before: the driver does not run while this thread runs the
    /// application's iterator or [`IntoBytes`] code inside the runtime.
    fn run<T>(&self, call: impl AsyncFnOnce(&client::Client) -> Result<T, Error>) -> Result<T, Error> {
        let (client, waiter) = self.prepare()?;
        waiter.block_on(call(&client))
    }

    fn administer(&self, call: impl AsyncFnOnce(&client::Client) -> Result<(), AdminError>) -> Result<(), AdminError> {
        let (client, waiter) = self.prepare().map_err(|e| AdminError::Unreachable(format!("the cluster: {e}")))?;
        waiter.block_on(call(&client))
    }

    /// Returns a client for another keyspace. See [`crate::Client::keyspace`].
    pub fn keyspace(&self, name: &str) -> Result<Client, Error> {
        let keyspace = self.run(async |client| client.keyspace(name).await)?.keyspace;
        Ok(Client { keyspace, ..self.clone() })
    }

    forward! { via administer;
        /// Creates an empty keyspace. See [`crate::Client::create_keyspace`].
        pub fn create_keyspace(&self, name: &str) -> Result<(), AdminError>;
        /// Creates an empty eventual keyspace. See [`crate::Client::create_eventual_keyspace`].
        pub fn create_eventual_keyspace(&self, name: &str, resolve: crate::Resolve) -> Result<(), AdminError>;
        /// Turns the recording of a keyspace's changes on or off. See [`crate::Client::set_watch_retention`].
        pub fn set_watch_retention(&self, name: &str, retention: Option<Duration>) -> Result<(), AdminError>;
        /// Drops a keyspace and its data. See [`crate::Client::drop_keyspace`].
        pub fn drop_keyspace(&self, name: &str) -> Result<(), AdminError>;
    }

    forward! { via run;
        /// Reads a key. See [`crate::Client::get`].
        pub fn get(&self, key: impl IntoBytes) -> Result<Option<Value>, Error>;
        /// Reads a key with per-call options. See [`crate::Client::get_with`].
        pub fn get_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<Option<Value>, Error>;
        /// Reads a key, and tells which store served it and how old it may be. See [`crate::Client::get_with_source`].
        pub fn get_with_source(&self, key: impl IntoBytes, options: &CallOptions)
            -> Result<(Option<Value>, ReadSource), Error>;
        /// Sets a key. See [`crate::Client::put`].
        pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<WriteAck, Error>;
        /// Sets a key with per-call options. See [`crate::Client::put_with`].
        pub fn put_with(&self, key: impl IntoBytes, value: impl IntoBytes, options: &CallOptions)
            -> Result<WriteAck, Error>;
        /// Deletes a key. See [`crate::Client::delete`].
        pub fn delete(&self, key: impl IntoBytes) -> Result<WriteAck, Error>;
        /// Deletes a key with per-call options. See [`crate::Client::delete_with`].
        pub fn delete_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<WriteAck, Error>;
    }

    /// Reads several keys. See [`crate::Client::get_many`].
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGetResults {
        self.get_many_with(keys, &CallOptions::DEFAULT)
    }

    /// Reads several keys with per-call options. See [`crate::Client::get_many_with`].
    pub fn get_many_with<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &CallOptions,
    ) -> MultiGetResults {
        let keys = batch::keys(keys);
        match self.prepare() {
            Ok((client, waiter)) => waiter.block_on(client.get_batch(keys, options)),
            Err(error) => MultiGetResults::failed(keys.map_or_else(|count| count, |keys| keys.len()), &error),
        }
    }

    /// Sets several keys, not atomically. See [`crate::Client::put_many`].
    pub fn put_many<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<WriteAck, Error>> {
        self.put_many_with(pairs, &CallOptions::DEFAULT)
    }

    /// Sets several keys with per-call options. See [`crate::Client::put_many_with`].
    pub fn put_many_with<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
        options: &CallOptions,
    ) -> Vec<Result<WriteAck, Error>> {
        let pairs = batch::pairs(pairs);
        match self.prepare() {
            Ok((client, waiter)) => waiter.block_on(client.put_batch(pairs, options)),
            Err(error) => vec![Err(error); pairs.map_or_else(|count| count, |pairs| pairs.len())],
        }
    }

    forward! { via run;
        /// Returns the cached cluster map. See [`crate::Client::map`].
        pub fn map(&self) -> Result<Arc<ClusterMap>, Error>;
        /// Asks a store for a newer cluster map. See [`crate::Client::refresh_map`].
        pub fn refresh_map(&self) -> Result<Arc<ClusterMap>, Error>;
        /// Returns the client's statistics. See [`crate::Client::stats`].
        pub fn stats(&self) -> Result<SessionStats, Error>;
        /// Fetches the status report of a node's first store. See [`crate::Client::status`].
        pub fn status(&self, node: NodeId) -> Result<String, Error>;
        /// Fetches a store's status report. See [`crate::Client::store_status`].
        pub fn store_status(&self, store: StoreId) -> Result<String, Error>;
    }
}
